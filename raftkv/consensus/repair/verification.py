"""Compares state digests across replicas and repairs the replicas in the minority.

The leader starts a comparison (a *round*) by announcing its last log index. When a member has applied exactly that
entry, it computes a digest of its whole state off the event loop and broadcasts it. Each member then tallies the
digests itself. A digest shared by a majority of the voters is taken as correct, even if the leader's digest differs. A
member with a different digest replaces its state with a snapshot from a member of that majority
(:mod:`raftkv.consensus.repair.state_repair`). Rounds write nothing to the log, so they work on an idle cluster and are
not repeated on replay.

Without a majority no replica is known to be right, so none is overwritten and none serves
(:mod:`raftkv.consensus.repair.dispute`). Rounds repeat until a missing voter or an operator resolves it. A replica that has
loaded a peer's snapshot is no independent evidence until a round confirms it, as that peer may have diverged. Such replicas cannot
tip a comparison, or they could outvote the last good replica. Neither can one that contradicts what a leader may have
acknowledged.

What scripts and hooks write is compared continuously (:mod:`raftkv.consensus.repair.running_hash`). A member holds its
digest back until that comparison has reached the round's entry, so that a majority does not undo results that a leader
has acknowledged.

A digest and a snapshot each run in a fork, which may come to hold a copy of the state. A member without RAM for both lets
them take turns, unless digests differ.

Any message may be lost. That leaves a round undecided at some members, and the leader opens another.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Final, Literal, Protocol, TypeAlias

from msgspec.structs import replace

from raftkv.consensus.core import Core
from raftkv.consensus.repair.dispute import Dispute
from raftkv.consensus.repair.running_hash import RunningHash
from raftkv.consensus.repair.state_repair import StateRepair
from raftkv.consensus.snapshots.manager import Snapshots
from raftkv.consensus.transport.messages import DigestReport, DigestRequest, HashRequest

PERIOD_S: Final = 480.0
"""The maximum interval between comparisons of the replicas' state digests. It leaves two minutes for a comparison to
finish, so that one completes every ten minutes.
"""
RETRY_S: Final = 10.0
"""The minimum delay before the first digest comparison after startup, and before repeating a comparison in which not
all members agreed.
"""
INTERVAL_MIN_S: Final = 1.0
INTERVAL_AFTER_FAILURE_S: Final = 120.0
"""The minimum delay before the next comparison after the leader failed to compute its own state digest.

The delay is long because the cost of a digest is then unknown, and memory may be short.
"""
CPU_SHARE: Final = 0.005
"""The largest share of a core that state digests may use. Comparisons are spaced out to respect it, but by no more than
PERIOD_S.
"""
DISPUTED_CPU_SHARE: Final = 0.1
"""The same share on a replica that serves nothing until a comparison succeeds."""
HOLD_S: Final = 2.0
"""The longest time for which a digest waits for a member that does not answer with its running hash."""
ROUNDS_KEPT: Final = 8
"""The number of recent digest comparisons that are remembered, so that a slow member's late digest still counts."""

Outcome: TypeAlias = Literal["agreed", "other_diverged", "diverged", "no_majority"]


class Digester(Protocol):
    """Computes digests of the state machine without stopping the node (a forked process; inline in a simulation)."""

    def start(self) -> None:
        """Begin a digest of the state as it is now. Never raises."""
        ...

    def poll(self) -> int | None:
        """Return the digest if it has been computed and has not been returned before. Otherwise, or if the computation
        failed, return None.
        """
        ...

    @property
    def running(self) -> bool: ...
    @property
    def cpu_s(self) -> float:
        """The CPU time of the last digest."""
        ...


@dataclass(slots=True)
class _Round:
    index: int
    digests: dict[str, int] = field(default_factory=dict)
    """The digests by node id."""
    copies: set[str] = field(default_factory=set)
    """The members whose digests are not independent evidence (``DigestReport.copied``)."""
    outcome: Outcome | None = None


class DigestVerifier:
    """Runs digest comparison rounds on one member. Inactive until :meth:`enable` is called."""

    def __init__(self, core: Core, snapshots: Snapshots, repair: StateRepair) -> None:
        self._core = core
        self._snapshots = snapshots
        self._repair = repair
        self._digester: Digester | None = None
        self._takes_part: Callable[[str], bool] = lambda _peer: False
        self._interval = 0
        self.has_ram_for_two_forks: Callable[[], bool] = lambda: True
        self._rounds: dict[tuple[int, int], _Round] = {}
        """Recent rounds by (leader's term, round number)."""
        self._opened = 0
        self._own: tuple[int, int] | None = None
        """The round for which this replica is computing its digest."""
        self._is_unfinished = False
        """Whether the last digest was started but has not produced a result."""
        self._held: tuple[DigestReport, float] | None = None
        """This replica's digest until it is sent, and the time at which it is sent in any case."""
        self.dispute = Dispute(core)
        self._ask_at = 0.0
        self.running_hash = RunningHash(core, repair, self.dispute)
        snapshots.on_loaded = self.running_hash.restart
        self._due: tuple[int, int] | None = None
        self.due_index = 0
        """:meth:`take_digest` must be called right after this entry is applied; 0: none."""
        self._last_began = self.verified_at = core.monotonic()
        """``_last_began`` is when the last comparison began, and ``verified_at`` is when this replica last agreed with
        a majority. Both are initially its start time.
        """
        self._repairing = False
        self.on_outcome: Callable[[Outcome, int, Mapping[str, int]], None] = lambda _outcome, _index, _digests: None
        """Called with the outcome, the log index and each member's digest when a comparison is decided, and again if a
        late digest changes the outcome.
        """
        repair.on_repaired.append(lambda _source, _index: self._trust_state())

    def enable(self, digester: Digester, interval: int, takes_part: Callable[[str], bool]) -> None:
        """Start comparing state digests across replicas every ``interval`` log entries, or less often if computing the
        digests would use more than the fraction :data:`CPU_SHARE` of a core.

        ``takes_part`` returns whether a member is connected and its release supports digest comparison and repair from
        a peer's snapshot.
        """
        self._digester, self._interval, self._takes_part = digester, interval, takes_part

    def _peers(self) -> list[str]:
        return [peer for peer in self._core.other_members if self._takes_part(peer)]

    @property
    def waits_for_snapshot(self) -> bool:
        """Whether this member computes no digest until its snapshot has been written."""
        if not self._snapshots.is_pending or self._core.dispute or self.has_ram_for_two_forks():
            return False
        return all(len({*one.digests.values()}) <= 1 for one in self._rounds.values())

    @property
    def delays_snapshot(self) -> bool:
        """Whether an automatic snapshot must wait for this member's digest."""
        return self._digester is not None and self._digester.running and not self.has_ram_for_two_forks()

    # ------------------------------------------------------------ opening rounds
    def tick(self) -> None:
        """Collect this replica's state digest if it has been computed. On the leader, start a digest comparison when
        one is due.
        """
        core, digester = self._core, self._digester
        if digester is None:
            return
        self.running_hash.tick()
        if digester.running:
            digest = digester.poll()
            self._is_unfinished = digest is None
            if digest is not None and self._own in self._rounds and not core.apply_paused:
                copied = bool(self._snapshots.origin.copied_at)
                report = DigestReport(*self._own, self._rounds[self._own].index, digest, copied)
                self._release(is_forced=True)
                self._held = report, core.monotonic() + HOLD_S
        elif not (core.apply_paused or self._held):
            if self._needs_round(digester.cpu_s):
                self._ask_for_round()
            elif core.is_leader and self._is_due(digester.cpu_s) and not self.waits_for_snapshot:
                self.open_round()
        self._release(is_forced=False)

    def _needs_round(self, cpu_s: float) -> bool:
        """Return whether a dispute calls for a comparison ahead of the schedule."""
        core = self._core
        if not (core.dispute or self.dispute.wants_round):
            return False
        now = core.monotonic()
        # A former leader's round may name a truncated entry, which a log without writes never reaches again.
        is_under_way = self.due_index > core.applied and self._due is not None and self._due[0] == core.term
        if now < self._ask_at or is_under_way:
            return False
        if self._is_unfinished:
            return now - self._last_began >= INTERVAL_AFTER_FAILURE_S
        # A member that has returned, or whose digest was lost, may settle the dispute.
        rest_s = HOLD_S if None in self._last_digests() else RETRY_S
        return self.dispute.wants_round or now - self._last_began >= max(rest_s, cpu_s / DISPUTED_CPU_SHARE)

    def _last_round(self) -> _Round:
        return self._rounds[max(self._rounds)] if self._rounds else _Round(0)

    def _last_digests(self) -> set[int | None]:
        """Return the digests of the reachable members in the last round, with None for any that is missing."""
        return set(map(self._last_round().digests.get, (self._core.node_id, *self._peers())))

    def _ask_for_round(self) -> None:
        core = self._core
        self._ask_at = core.monotonic() + INTERVAL_MIN_S
        if core.is_leader:
            self.open_round()
        elif (leader := core.engine.leader_id) in core.other_members and self.running_hash.takes_part(leader):
            core.wire.send(leader, HashRequest(0, 0, wants_round=True))

    def _release(self, *, is_forced: bool) -> None:
        """Send and count this replica's digest, unless it has to wait for the running hash."""
        if self._held is None:
            return
        core, (report, deadline) = self._core, self._held
        if core.apply_paused:
            self._held = None
        elif is_forced or core.monotonic() >= deadline or self.running_hash.is_compared(report.index):
            self._held = None
            if self.dispute.awaited:
                report = replace(report, copied=True)
            for peer in self._peers():
                core.wire.send(peer, report)
            self.on_report(core.node_id, report)

    def _is_due(self, cpu_s: float) -> bool:
        core = self._core
        elapsed = core.monotonic() - self._last_began
        if elapsed >= PERIOD_S:
            return True
        rest_s = INTERVAL_AFTER_FAILURE_S if self._is_unfinished else INTERVAL_MIN_S
        if elapsed < max(rest_s, cpu_s / CPU_SHARE) or not self._peers():
            return False
        if core.applied - self._last_round().index >= self._interval:
            return True
        found = self._last_digests()
        return elapsed >= RETRY_S and (len(found) > 1 or None in found)

    def open_round(self) -> None:
        """On the leader, start a comparison of state digests: ask every member for its digest as of the leader's last
        log index.
        """
        core = self._core
        self._opened += 1
        # Ask for the digest at the leader's last index. No member can have applied beyond it, and the request reaches
        # each member before any later entry does.
        request = DigestRequest(core.term, self._opened, core.log.last_index)
        for peer in self._peers():
            core.wire.send(peer, request)
        self.on_request(core.node_id, request)

    # ------------------------------------------------------------ taking part
    def on_request(self, _peer: str, message: DigestRequest) -> None:
        """Handle the leader's DigestRequest: schedule a digest of the state for when the requested log index is
        applied.
        """
        core, name = self._core, (message.term, message.round)
        if self._digester is None or (self._due is not None and name <= self._due):
            return
        if self._due in self._rounds:
            self._decide(self._rounds[self._due], is_over=True)
        self._last_began, self.dispute.wants_round = core.monotonic(), False
        self._round(name, message.index)
        self._due, self.due_index = name, message.index
        self.running_hash.want(message.index)
        if core.applied == message.index:
            self.take_digest()

    def take_digest(self) -> None:
        """Start computing the state digest that the leader requested. The last applied entry must be exactly the
        requested one, :attr:`due_index`.
        """
        self.due_index = 0
        if self._digester is not None and not (
            self._digester.running or self._core.apply_paused or self.waits_for_snapshot
        ):
            self._own, self._is_unfinished = self._due, True
            self._digester.start()

    def on_report(self, peer: str, message: DigestReport) -> None:
        """Record a member's state digest, which may arrive before the leader's DigestRequest for the same
        comparison.
        """
        one = self._round((message.term, message.round), message.index)
        one.digests[peer] = message.digest
        if message.copied:
            one.copies.add(peer)
        for member, digest in one.digests.items():
            if digest == one.digests.get(self._core.node_id):
                self.running_hash.confirm(member, one.index)
                if member == self.dispute.awaited:
                    self._settle(one)
        self._decide(one, is_over=False)

    def _round(self, name: tuple[int, int], index: int) -> _Round:
        one = self._rounds.setdefault(name, _Round(index))
        if len(self._rounds) > ROUNDS_KEPT:
            del self._rounds[min(self._rounds)]
        return one

    # ------------------------------------------------------------ counting
    def _decide(self, one: _Round, *, is_over: bool) -> None:
        core = self._core
        votes = Counter(one.digests[voter] for voter in core.voters if voter in one.digests)
        majority_digest = next((digest for digest, count in votes.items() if 2 * count > len(core.voters)), None)
        witnesses = Counter(one.digests[voter] for voter in core.voters if voter in one.digests.keys() - one.copies)
        # A differing copy stands for its source as it was then, which may have been right.
        if majority_digest is not None and all(
            max(1, witnesses[other]) < witnesses[majority_digest] for other in votes if other != majority_digest
        ):
            is_confirmed = witnesses[majority_digest] > 1 or votes[majority_digest] == len(core.voters)
            if is_confirmed and one.digests.get(core.node_id) == majority_digest and not self.dispute.awaited:
                self._settle(one)
                if core.node_id in one.copies and one.index >= self._snapshots.origin.copied_at:
                    self._snapshots.origin.confirm()
            self._follow_majority(one, majority_digest)
            return
        awaited = [voter for voter in core.voters if voter == core.node_id or self._takes_part(voter)]
        if len(votes) > 1 and (is_over or all(voter in one.digests for voter in awaited)):
            reason = f"no majority at entry {one.index}: {describe(one.digests)}"
            if one.copies:
                reason += f"; contradicting or copied from a leader: {' '.join(sorted(one.copies))}"
            self.dispute.open(one.index, reason)
            self._conclude(one, "no_majority")

    def _settle(self, one: _Round) -> None:
        if one.index >= self.dispute.index and not self._repair.active:
            self.dispute.settle()

    def _follow_majority(self, one: _Round, majority_digest: int) -> None:
        core, own = self._core, one.digests.get(self._core.node_id)
        if own == majority_digest:
            if one.outcome in {None, "no_majority"}:
                self.verified_at = core.monotonic()
            self._conclude(one, "agreed" if len(set(one.digests.values())) == 1 else "other_diverged")
            return
        # Later rounds update the members that a running repair may copy from, since members may leave. No repair starts
        # while apply is paused for another reason.
        if self._repairing or (own is not None and not core.apply_paused):
            self._repairing = True
            sources = sorted(member for member, digest in one.digests.items() if digest == majority_digest)
            reason = core.apply_paused or f"its state differs from the majority's at entry {one.index}"
            self.dispute.open(one.index, reason)
            self._repair.start(sources, one.index, reason)
        if own is not None:
            self._conclude(one, "diverged")

    def _conclude(self, one: _Round, outcome: Outcome) -> None:
        if outcome != one.outcome:
            one.outcome = outcome
            self._core.count(f"digests_{outcome}")
            self.on_outcome(outcome, one.index, one.digests)

    def keep_state(self) -> None:
        """End a dispute in favor of this replica's state, as an operator has decided."""
        if self._repair.active:
            self._repair.cancel()
            self._repair.on_abandoned()
        self.running_hash.restart(self._core.applied)
        self._snapshots.origin.confirm()
        self._trust_state()

    def _trust_state(self) -> None:
        """Serve again after a repair or an operator's decision, and discard the comparisons that came before it."""
        # Unless a majority has decided, the other side may be waiting for an agreement.
        self.dispute.wants_round = bool(self._core.dispute) and not self._repairing
        self.dispute.settle()
        self._repairing, self._own, self._held = False, None, None
        self._rounds.clear()


def describe(digests: Mapping[str, int]) -> str:
    """Format the digests as ``n1=00ab... n2=...``, sorted by member."""
    return " ".join(f"{member}={digest:016x}" for member, digest in sorted(digests.items()))
