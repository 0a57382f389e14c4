"""Compares the times of two shards, before keys move between them.

A shard's time never goes back, so it stays ahead long after wrong clocks have been corrected. A move then *shifts* all
deadlines by the difference, and keys keep their remaining lifetimes. While the hosts' clocks still differ, nothing moves:
correcting the target's could expire the keys early.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from raftkv.errors import CommandError
from raftkv.rules import versioned
from raftkv.server.shards.messages import Candidate
from raftkv.server.shards.replica import Replica

SKEW_MS_MAX: Final = 1000
"""Times that differ by no more than this count as equal."""


class Reading(NamedTuple):
    """A shard's time, and the clock of its leader's host."""

    now_ms: int
    host_ms: int


def read_clocks(replica: Replica) -> Reading:
    now_ms = replica.clock.wall_ms()
    return Reading(now_ms, replica.host_ms() or now_ms)


def skew_ms(before_ms: int, theirs_ms: int, after_ms: int) -> int:
    """Return how far ahead a time is that was read between two local readings, or 0 if they count as equal."""
    ahead_ms = theirs_ms - max(before_ms, min(theirs_ms, after_ms))
    return ahead_ms if abs(ahead_ms) > SKEW_MS_MAX else 0


@versioned
def can_shift(_version: int) -> bool:
    """Return whether slots can move between shards whose times differ."""
    return True


def find_shift(replica: Replica, name: str, before: Reading, theirs: Candidate) -> int:
    """Return what to add to a deadline that moves to a group which has just described itself. Raises CommandError."""
    after = read_clocks(replica)
    if not (ahead_ms := skew_ms(before.now_ms, theirs.now_ms, after.now_ms)):
        return 0
    remedy = "Synchronize the clocks of all hosts"
    if not can_shift(min(replica.machine.cluster_version, theirs.cluster_version)):
        remedy += ". If they agree, one was ahead earlier; upgrade all members to cluster version 11"
    elif not (ahead_ms := skew_ms(before.host_ms, theirs.host_ms, after.host_ms)):
        if after.now_ms - before.now_ms > SKEW_MS_MAX:
            raise CommandError(f"{name} answered too slowly to compare its time; try again", code="TRYAGAIN")
        return theirs.now_ms - before.now_ms  # the upper bound, so that keys expire late rather than early
    raise CommandError(
        f"the clock of {name} is {abs(ahead_ms) / 1000:.1f} s {'ahead' if ahead_ms > 0 else 'behind'}, above the limit "
        f"of {SKEW_MS_MAX / 1000:g} s, so keys would expire at the wrong time. {remedy}"
    )
