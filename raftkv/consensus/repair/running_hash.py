"""Finds within a fraction of a second that a script or a hook wrote different things on two members.

The state machine hashes the computed writes of each entry. A member keeps the running sum of those hashes for the
entries that its process has applied, so it can state the hash of any range of them. Nothing is stored or replicated: a
restart, or a snapshot from another member, only shortens the ranges that the member can vouch for. Each member asks each
of the others for the range that the two have not compared yet. Without computed writes, nothing is sent between the
comparisons of full digests. Any message may be lost, because a range is asked for until the answer agrees.

Two members compare their ranges in order and never pass a difference, so both stop at the same one. Then:

* If one of them was the leader that proposed those entries, clients have received its results. The other stops serving and copies
  its state, even if a majority differs from it.
* Otherwise, or if the former leader cannot supply its state, full digests decide by majority
  (:mod:`raftkv.consensus.repair.verification`).

Caveat. The hash shows that two results differ, but not why. If a script reads a value that faulty memory has changed on
the leader, the leader's state is copied with that value.
"""

from __future__ import annotations

import math
from array import array
from bisect import bisect_right
from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from raftkv.consensus.core import Core
from raftkv.consensus.repair.state_repair import StateRepair
from raftkv.consensus.transport.messages import HashReport, HashRequest
from raftkv.util.callbacks import ignore

INTERVAL_S: Final = 0.1
"""The minimum interval between requests to one member."""
PATIENCE_S: Final = 5.0
"""How long a replica waits for a silent or unwilling former leader to repair it, before it serves its own state again."""
ENTRIES_KEPT: Final = 32_768
"""At least this many of the last entries with computed writes can be compared. Each takes 16 bytes."""
TERMS_KEPT: Final = 16
_SPAN: Final = 1 << 64


class HashHistory:
    """The hashes of the applied entries after ``start``. Only those with computed writes take time or room."""

    def __init__(self, start: int) -> None:
        self._indexes, self._sums = array("Q", [start]), array("Q", [0])

    @property
    def start(self) -> int:
        return self._indexes[0]

    @property
    def last_written(self) -> int:
        """The last entry with computed writes, or ``start``."""
        return self._indexes[-1]

    def add(self, index: int, value: int) -> None:
        self._indexes.append(index)
        self._sums.append((self._sums[-1] + value * (2 * index + 1)) % _SPAN)
        if len(self._sums) > 2 * ENTRIES_KEPT:
            del self._indexes[:ENTRIES_KEPT], self._sums[:ENTRIES_KEPT]

    def hash_of(self, after: int, last: int) -> int:
        """Return the hash of the entries after ``after``, which must not be below ``start``, up to ``last``."""
        before, total = (self._sums[bisect_right(self._indexes, index) - 1] for index in (after, last))
        return (total - before) % _SPAN


@dataclass(slots=True)
class _Peer:
    compared: int = 0
    """The entry up to which nothing is left to compare with this peer."""
    differs: bool = False
    """Whether the next range is known to differ."""
    is_disputed: bool = False
    """Whether only a majority can settle that difference."""
    disputes: bool = False
    """Whether the peer said the same in its last request."""


class RunningHash:
    """Compares one member's running hash with those of the others."""

    def __init__(self, core: Core, repair: StateRepair, has_conflict: Callable[[], bool]) -> None:
        """``has_conflict`` returns whether the states are known to differ already, and an operator has to choose."""
        self._core = core
        self._repair = repair
        self._has_conflict = has_conflict
        self.takes_part: Callable[[str], bool] = lambda _peer: False
        """Returns whether a member is connected, and its release has a running hash."""
        self._history = HashHistory(0)
        self._peers: defaultdict[str, _Peer] = defaultdict(_Peer)
        self._wanted = 0
        self._ask_at = -math.inf
        self._led_terms: deque[int] = deque(maxlen=TERMS_KEPT)
        self._terms: deque[tuple[int, int]] = deque(maxlen=TERMS_KEPT)
        """The recent terms, each after the index of the entry that precedes it."""
        self.needs_majority = False
        """Set when a difference appears that full digests have to settle. Whoever starts that comparison clears it."""
        self.on_diverged: Callable[[str, int, int], None] = ignore
        """Called with a leader whose acknowledged results differ from this replica's, and the first and last entry."""

    # ------------------------------------------------------------ this member's hash
    def on_written(self, index: int, value: int) -> None:
        """Add the hash of an entry that has made computed writes."""
        self._history.add(index, value)

    def on_elected(self) -> None:
        """Note that clients get this process's results for the entries of the current term."""
        self._led_terms.append(self._core.term)

    def on_term(self, index: int, term: int) -> None:
        """Note the first entry of a term that this process applies."""
        self._terms.append((index - 1, term))

    def restart(self, index: int) -> None:
        """Vouch only for the entries after ``index``, the last applied one."""
        self._history = HashHistory(index)
        self._peers.clear()

    def _report(self, after: int, last: int) -> HashReport:
        """Describe the first part of a range that is known here and lies within one term."""
        after, has_led = max(after, self._history.start), False
        for before, term in self._terms:
            if before > after:
                last = min(last, before)
                break
            has_led = term in self._led_terms
        last = max(after, min(last, self._core.applied))
        return HashReport(after, last, self._history.hash_of(after, last), has_led)

    # ------------------------------------------------------------ comparing
    def want(self, index: int) -> None:
        """Compare the entries up to ``index`` even if they wrote nothing here, since they may have elsewhere."""
        self._wanted = max(self._wanted, index)

    def _next_ranges(self, last: int) -> dict[str, int]:
        """Return the members with which entries up to ``last`` remain to be compared, each with the entry before those."""
        start, peers = self._history.start, filter(self.takes_part, self._core.other_members)
        return {peer: after for peer in peers if (after := max(self._peers[peer].compared, start)) < last}

    def is_compared(self, index: int) -> bool:
        """Return whether no reachable member can still make this replica copy its state because of entries up to ``index``."""
        return all(self._peers[peer].differs for peer in self._next_ranges(index))

    def tick(self) -> None:
        """Ask the other members for the ranges that remain to be compared."""
        core = self._core
        if core.monotonic() < self._ask_at or core.apply_paused:
            return
        last = min(core.applied, max(self._wanted, self._history.last_written))
        for peer, after in self._next_ranges(last).items():
            self._ask_at = core.monotonic() + INTERVAL_S
            core.wire.send(peer, HashRequest(after, last, self._peers[peer].is_disputed))

    def on_request(self, name: str, request: HashRequest) -> None:
        peer = self._peers[name]
        self.needs_majority |= request.is_disputed and not peer.disputes
        peer.disputes = request.is_disputed
        self.want(request.last)
        if not self._core.apply_paused:
            self._core.wire.send(name, self._report(request.after, request.last))
            self.tick()  # a follower that has rested may sleep for half an election timeout

    def on_report(self, name: str, report: HashReport) -> None:
        core, history, peer = self._core, self._history, self._peers[name]
        if core.apply_paused or report.after < max(peer.compared, history.start):
            return  # the answer to an outdated request
        if report.after == report.last:
            self.confirm(name, report.last)
        elif report.last > core.applied:
            return  # the request came from an earlier process
        elif report.value == history.hash_of(report.after, report.last):
            core.count("running_hashes_agreed")
            self.confirm(name, report.last)
        elif not peer.is_disputed:
            self._on_difference(name, report)

    def confirm(self, name: str, index: int) -> None:
        """Record that the entries up to ``index`` need no further comparison with a member."""
        peer = self._peers[name]
        if index > max(peer.compared, self._history.start):
            peer.compared, peer.differs, peer.is_disputed = index, False, False

    def _on_difference(self, name: str, report: HashReport) -> None:
        core, peer = self._core, self._peers[name]
        is_new, peer.differs = not peer.differs, True
        core.count("running_hashes_differed")
        if report.is_acknowledged and is_new and not self._has_conflict():
            core.count("digests_diverged")
            reason = f"its results differ from those that {name} acknowledged by entry {report.last}"
            self._repair.start([name], report.last, reason, patience_s=PATIENCE_S)
            self.on_diverged(name, report.after + 1, report.last)
        elif not self._report(report.after, report.last).is_acknowledged:
            peer.is_disputed = self.needs_majority = True
