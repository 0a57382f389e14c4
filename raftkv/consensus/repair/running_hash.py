"""Finds within a fraction of a second that a script or a hook wrote different things on two members.

The state machine hashes the computed writes of each entry. A member keeps the running sum of those hashes for the
entries that its process has applied, so it can state the hash of any range of them. Nothing is stored or replicated: a
restart, or a snapshot from another member, only shortens the ranges that the member can vouch for. Each member asks each
of the others for the range that the two have not compared yet. Without computed writes, nothing is sent between the
comparisons of full digests. Any message may be lost, because a range is asked for until the answer agrees.

Two members compare their ranges in order and never pass a difference, so both stop at the same one. Then:

* The leader that proposed those entries has sent its results to clients. That process is a *witness* of the range, and so is
  every member that has agreed with a witness. A replica that differs from a witness stops serving until it has copied the
  witness's state, however long that takes and even if a majority differs too.
* If neither is a witness, both stop serving, and full digests decide (:mod:`raftkv.consensus.repair.verification`).
* A proposer that has restarted is no witness, because its replay may have given other results. They may also be the
  acknowledged ones, so only an operator can overrule it.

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
from raftkv.consensus.repair.dispute import Dispute
from raftkv.consensus.repair.state_repair import StateRepair
from raftkv.consensus.transport.messages import HashReport, HashRequest
from raftkv.util.callbacks import ignore

INTERVAL_S: Final = 0.1
"""The minimum interval between requests to one member."""
WITNESS_WAIT_S: Final = 0.4
"""How long a replica that differs from another goes on serving, so that a witness can tell it that it is the right one."""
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
    differs_by: int = 0
    """The end of the next range if that is known to differ, or 0."""
    dispute_at: float = math.inf
    """When that difference stops this replica, unless it is a witness by then."""


@dataclass(slots=True)
class _Term:
    before: int
    """The entry that precedes the term."""
    leader: str
    """Empty if this process did not see the term's leader."""
    witnessed: int
    """The entry up to which this replica's results in the term are known to be the acknowledged ones."""


class RunningHash:
    """Compares one member's running hash with those of the others."""

    def __init__(self, core: Core, repair: StateRepair, dispute: Dispute) -> None:
        self._core = core
        self._repair = repair
        self._dispute = dispute
        self.takes_part: Callable[[str], bool] = lambda _peer: False
        """Returns whether a member is connected, and its release has a running hash."""
        self._history = HashHistory(0)
        self._peers: defaultdict[str, _Peer] = defaultdict(_Peer)
        self._wanted = 0
        self._ask_at = -math.inf
        self._led_terms: deque[int] = deque(maxlen=TERMS_KEPT)
        self._terms: deque[_Term] = deque(maxlen=TERMS_KEPT)
        self._aborted: list[tuple[int, int]] = []
        """The ranges that are not compared: the entry before each aborted one, and its abort record."""
        self.on_diverged: Callable[[str, int, int], None] = ignore
        """Called with a witness whose results differ from this replica's, and the first and last entry."""

    # ------------------------------------------------------------ this member's hash
    def on_written(self, index: int, value: int) -> None:
        """Add the hash of an entry that has made computed writes."""
        self._history.add(index, value)

    def on_elected(self) -> None:
        """Note that clients get this process's results for the entries of the current term."""
        self._led_terms.append(self._core.term)
        if self._terms and self._core.log.term_at(self._terms[-1].before + 1) == self._core.term:
            self._terms[-1].witnessed = _SPAN  # a sole voter applies its first entry in the tick that elects it

    def on_term(self, index: int, term: int) -> None:
        """Note the first entry of a term that this process applies."""
        leader = self._core.engine.leader_id if term == self._core.term else ""
        self._terms.append(_Term(index - 1, leader, _SPAN if term in self._led_terms else 0))

    def restart(self, index: int) -> None:
        """Vouch only for the entries after ``index``, the last applied one."""
        self._history = HashHistory(index)
        self._peers.clear()

    def on_abort(self, entry: int, record: int) -> None:
        """Leave out the entries from an aborted one to its record, which settles a difference whoever acknowledged it."""
        self._aborted = [*(gap for gap in self._aborted if gap[1] > self._history.start), (entry - 1, record)]
        for name, peer in self._peers.items():
            if peer.differs_by >= entry:
                self._peers[name] = _Peer(peer.compared)

    def _term_after(self, index: int) -> _Term:
        return next((term for term in reversed(self._terms) if term.before <= index), _Term(0, "", 0))

    def _report(self, after: int, last: int) -> HashReport:
        """Describe the first part of a range that is known here, lies within one term, and is witnessed wholly or not at all."""
        after = max(after, self._history.start)
        for before, record in sorted(self._aborted):
            if before <= after < record:
                after = record
        witnessed = self._term_after(after).witnessed
        borders = witnessed, *(term.before for term in self._terms), *(before for before, _ in self._aborted)
        ends = [end for end in borders if end > after]
        last = max(after, min(last, self._core.applied, *ends))
        return HashReport(after, last, self._history.hash_of(after, last), witnessed > after)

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
        return all(self._peers[peer].differs_by for peer in self._next_ranges(index))

    def tick(self) -> None:
        """Ask the other members for the ranges that remain to be compared."""
        core = self._core
        if core.monotonic() < self._ask_at or core.apply_paused:
            return
        for name, peer in self._peers.items():
            if core.monotonic() >= peer.dispute_at:
                own = self._report(peer.compared, peer.differs_by)
                peer.dispute_at = math.inf
                if not (own.is_acknowledged and own.last == peer.differs_by):
                    self._open_dispute(name, peer.differs_by)
        last = min(core.applied, max(self._wanted, self._history.last_written))
        for name, after in self._next_ranges(last).items():
            self._ask_at = core.monotonic() + INTERVAL_S
            own = self._report(after, last)
            core.wire.send(name, HashRequest(own.after, own.last, wants_round=False))

    def on_request(self, name: str, request: HashRequest) -> None:
        if request.wants_round:
            self._dispute.wants_round = self._core.changed = True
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
        elif any(report.after < record and before < report.last for before, record in self._aborted):
            return  # the request came before the abort
        elif report.value == history.hash_of(report.after, report.last):
            core.count("running_hashes_agreed")
            self.confirm(name, report.last)
            if report.is_acknowledged:
                term = self._term_after(report.after)
                term.witnessed = max(term.witnessed, report.last)
        else:
            self._on_difference(name, report)

    def confirm(self, name: str, index: int) -> None:
        """Record that the entries up to ``index`` need no further comparison with a member."""
        if index > max(self._peers[name].compared, self._history.start):
            self._peers[name] = _Peer(index)

    def _on_difference(self, name: str, report: HashReport) -> None:
        core, peer, last = self._core, self._peers[name], report.last
        own = self._report(report.after, last)
        if own.last != last:
            return  # a part has been witnessed since the request, and is compared next
        core.count("running_hashes_differed")
        if report.is_acknowledged and not (own.is_acknowledged or core.dispute):
            core.count("digests_diverged")
            self._dispute.open(last, f"its results by entry {last} differ from the acknowledged ones on {name}", name)
            self._repair.start([name], last, core.dispute, is_confirmed=False)
            self.on_diverged(name, report.after + 1, last)
        elif not peer.differs_by:
            peer.compared, peer.differs_by = report.after, last
            if report.is_acknowledged or (name == self._term_after(report.after).leader and not own.is_acknowledged):
                self._open_dispute(name, last, may_be_acknowledged=True)
            else:
                peer.dispute_at = core.monotonic() + WITNESS_WAIT_S
                core.changed = True  # a resting replica would miss that time

    def _open_dispute(self, name: str, index: int, *, may_be_acknowledged: bool = False) -> None:
        reason = f"its results by entry {index} differ from those on {name}"
        if may_be_acknowledged:
            self._dispute.open(index, f"{reason}, which clients may have received", name)
        else:
            self._dispute.open(index, reason)
        self._dispute.wants_round = True
