"""Warns when a timeout is too short for the measured round-trip time to the voters, and names a value that suits it.

A full link raises the round-trip time for as long as a member catches up, so the check uses the shortest one of the last
minutes. A warning begins and ends only after :data:`STEADY_S`. It is logged once, and again only if the value that it
recommended has become too short as well.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from raftkv.consensus.core import Core
from raftkv.consensus.reads.lease import DRIFT, RENEW_FRACTION

CHECK_S: Final = 1.0
STEADY_S: Final = 20.0
WINDOW_S: Final = 300.0
"""A measurement counts for one to two times this long."""
MARGIN: Final = 1.1
"""A warning ends only once the timeout is this much longer than necessary."""
ELECTION_ROUND_TRIPS: Final = 2.0
"""An election takes a round trip for the pre-vote and one for the vote."""
LEASE_ROUND_TRIPS: Final = 1 / ((1 - DRIFT) * (1 - RENEW_FRACTION))
"""With a shorter election timeout, a lease ends before its renewal is acknowledged."""
REQUEST_ROUND_TRIPS: Final = 4.0
"""A write at a follower takes two round trips, and may first wait as long for the writes before it."""
HEADROOM: Final = 2.5
"""The recommended value as a multiple of the shortest one, which leaves room for queues and lost packets."""
ROUNDING_MS: Final = 100


@dataclass(slots=True)
class _Setting:
    name: str
    consequence: str
    warning: str = ""
    value_s: float = 0.0
    recommended_ms: int = 0
    changing_since: float | None = None
    """Since when the measurements have contradicted ``warning``."""


class TimeoutCheck:
    """Compares this node's timeouts with the round-trip time to the farthest voter."""

    def __init__(self, core: Core, log: Callable[..., object]) -> None:
        self._core = core
        self._log = log
        self._due = self._window_ends = 0.0
        self._shortest: dict[str, float] = {}
        self._shortest_before: dict[str, float] = {}
        self._election = _Setting("election_timeout_ms", "elections and promotions may fail")
        self._request = _Setting("request_timeout_ms", "requests may time out")
        if core.timing.read_lease:
            self._election.consequence = f"read leases lapse, and {self._election.consequence}"

    @property
    def warning(self) -> str:
        """Which settings to change, or an empty string."""
        return "; ".join(filter(None, (self._election.warning, self._request.warning)))

    def tick(self) -> None:
        core, now = self._core, self._core.monotonic()
        if now < self._due:
            return
        self._due = now + CHECK_S
        if now >= self._window_ends:
            self._shortest_before, self._shortest, self._window_ends = self._shortest, {}, now + WINDOW_S
        shortest, before = self._shortest, self._shortest_before
        for peer, seconds in core.round_trips.items():
            shortest[peer] = min(seconds, shortest.get(peer, math.inf))
        known = [(min(shortest[peer], before.get(peer, math.inf)), peer) for peer in core.peers if peer in shortest]
        farthest, timing = max(known, default=(0.0, "")), core.timing
        round_trips = LEASE_ROUND_TRIPS if timing.read_lease else ELECTION_ROUND_TRIPS
        self._check(self._election, timing.election_min_s, round_trips, *farthest)
        self._check(self._request, timing.request_s, REQUEST_ROUND_TRIPS, *farthest)

    def _check(self, setting: _Setting, value_s: float, round_trips: float, round_trip_s: float, peer: str) -> None:
        now, needed_s = self._core.monotonic(), round_trips * round_trip_s
        if value_s != setting.value_s:  # the warning describes the former value
            setting.value_s, setting.warning, setting.changing_since = value_s, "", None
        is_short = value_s < needed_s * (MARGIN if setting.warning else 1.0)
        is_outdated = is_short and setting.recommended_ms < needed_s * 1000
        if is_short == bool(setting.warning) and not is_outdated:
            setting.changing_since = None
            return
        if setting.changing_since is None:
            setting.changing_since = now
        if now - setting.changing_since < STEADY_S:
            return
        setting.changing_since, setting.warning = None, ""
        if is_outdated:
            setting.recommended_ms = math.ceil(HEADROOM * needed_s * 1000 / ROUNDING_MS) * ROUNDING_MS
        if is_short:
            setting.warning = (
                f"{setting.name} is {value_s * 1000:.0f}, but a round trip to {peer} takes {round_trip_s * 1000:.0f} ms, "
                f"so {setting.consequence}: set it to {setting.recommended_ms} on every member"
            )
        if is_outdated:
            self._log("a timeout is too short for the network", advice=setting.warning)
