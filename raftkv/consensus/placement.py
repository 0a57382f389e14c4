"""Exchanges the members' health, and moves leadership to the healthy voter with the highest ``leader_priority``.

Zones and priorities are settings, not replicated state. Members send each other a :class:`PlacementReport` every
second, and whenever their most serious problem (:mod:`raftkv.health`) changes. Elections ignore priorities, so that a
preferred member can never delay one. Instead, whoever was elected later transfers leadership
(:mod:`raftkv.consensus.leadership`), and safety depends on nothing in this module.

These rules keep leadership from flapping:

* It moves only to a strictly higher priority. :mod:`raftkv.server.shards.spreading` moves it only between equal ones.
* The target must have been *ready* for the whole stable period, within this leader's term: reachable, healthy by its
  own report, and applying entries within about a second of their commit.
* That period doubles with each failure of the target: a transfer that it does not complete, or the early loss of
  leadership to a lower priority, except in a graceful shutdown. Every member counts the latter, because the target may
  forget it in a crash.
* A leader that an operator chose is *pinned* until its term ends or a priority changes.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from raftkv.consensus.core import Core
from raftkv.consensus.election import ElectionGuard
from raftkv.consensus.leadership import LeadershipTransfer
from raftkv.consensus.membership.manager import Membership
from raftkv.consensus.replication import Replication
from raftkv.consensus.stall import StallGuard
from raftkv.consensus.transport.messages import PlacementReport
from raftkv.errors import RaftKVError
from raftkv.health import KINDS, is_healthy, most_serious

REPORT_S: Final = 1.0
STABLE_S: Final = 10.0
"""How long a member without failures must have been ready, unless four maximum election timeouts are longer."""
FAILURES_MAX: Final = 6
"""How often the stable period can double."""
PROBATION_S: Final = 600.0
"""Losing leadership within this time is a failure. Leading for longer clears a member's failures."""
AFTER_STALL_S: Final = 60.0
"""How long a member counts as unhealthy after its disk has stalled or been slow. A follower's idle disk proves little."""
MISSES_MAX: Final = 3
"""A member is reported as lagging once it has been behind in this many reports in a row."""

HEALTHY, STALLED, CUT_OFF = 0, 3, 5
"""The values of :attr:`PlacementReport.health` that are not the code of a problem."""
ALSO_STALLED: Final = 128
"""The bit that replaces :data:`STALLED` if there is a problem to report as well."""
DRAINING: Final = KINDS["stopping"].code
_CANNOT_LEAD: Final = {STALLED: "its disk has stalled recently", CUT_OFF: "it cannot reach the leader or a majority"}
_KIND_OF: Final = dict.fromkeys([HEALTHY, *_CANNOT_LEAD], "") | {kind.code: name for name, kind in KINDS.items()}


@dataclass(slots=True)
class Peer:
    """What this node knows about another member. It is kept while that member is down."""

    zone: str = ""
    priority: int = 0
    health: int = HEALTHY
    hears_us: bool = False
    reported_at: float = -math.inf
    keeps_up: bool = False
    """Whether it had applied ``due_index`` in time, at the last check."""
    misses: int = 0
    """The number of checks in a row at which it had not, or did not hear this node."""
    due_index: int = 0
    """This node's commit index at ``checked_at``."""
    checked_at: float = -math.inf
    ready_since: float = math.inf
    """Maintained only on the leader."""
    failures: int = 0

    @property
    def problem(self) -> str:
        return _KIND_OF.get(self.health & ~ALSO_STALLED, "unknown")

    def why_not_ready(self) -> str:
        """Return why it should not lead according to its last report, or an empty string."""
        if not is_healthy(self.problem):
            return KINDS[self.problem].summary
        health = STALLED if self.health & ALSO_STALLED else self.health
        return _CANNOT_LEAD.get(health) or ("" if self.keeps_up else KINDS["lagging"].summary)


_UNKNOWN: Final = Peer()


class Placement:
    """Exchanges zones, priorities and health with the other members, and transfers leadership to a preferred one."""

    def __init__(
        self,
        core: Core,
        election: ElectionGuard,
        replication: Replication,
        membership: Membership,
        transfer: LeadershipTransfer,
        stall: StallGuard,
    ) -> None:
        self._core = core
        self._election = election
        self._replication = replication
        self._membership = membership
        self._transfer = transfer
        self._stall = stall
        self.zone, self.priority = "", 0
        self.stable_s = max(STABLE_S, 4 * core.timing.election_max_s)
        self.understands: Callable[[str], bool] = lambda _peer: True
        """Returns whether a peer's release can decode a :class:`PlacementReport`."""
        self.on_transfer: Callable[[str], object] = lambda _target: None
        self.is_active = False
        """Whether any member has had a zone, a priority or its health to report. Until then, nothing is sent."""
        self._peers: dict[str, Peer] = {}
        # A resting member ticks once per second, or twice per election timeout if that is less often.
        self._fresh_s = 3 * REPORT_S + core.timing.election_min_s
        self._health = HEALTHY
        self._own_problem = ""
        self._is_draining = False
        self._report_due = self._stalled_until = -math.inf
        self._leader, self._leader_since = "", 0.0
        self._pinned_term = self._unpinned_term = 0

    # ------------------------------------------------------------ inputs
    def configure(self, zone: str, priority: int) -> None:
        """Set this node's zone and leader priority."""
        if priority != self.priority:
            self._on_priority_changed()
        if (zone, priority) != (self.zone, self.priority):
            self.zone, self.priority, self.is_active = zone, priority, True
            self.announce()

    def set_problem(self, kind: str) -> None:
        """Set the kind of this node's most serious problem, which is empty if it has none."""
        if kind != self._own_problem or not self.is_active:
            self._own_problem, self.is_active = kind, True
            self.announce()

    def link_down(self, name: str) -> None:
        """Stop trusting a peer's last report, because the peer may return as a new process with less data."""
        if (peer := self._peers.get(name)) is not None:
            peer.reported_at = peer.checked_at = -math.inf
            peer.misses = 0

    def announce(self) -> None:
        """Send reports at the next tick."""
        if self.is_active:
            self._report_due, self._core.changed = -math.inf, True

    def drain(self) -> None:
        """Tell the other members that this node is shutting down, so that none makes it the leader."""
        self._is_draining = True
        self.announce()

    def pin(self) -> None:
        """Let the current term's leader stay, because an operator has just chosen it."""
        if self.is_active:
            self._unpinned_term = 0
            self._pin(self._core.term)
            self.announce()

    def forget(self, peer: str) -> None:
        """Discard the last report of ``peer``, which now runs a release that sends none."""
        self._peers.pop(peer, None)

    def on_report(self, name: str, report: PlacementReport) -> None:
        core = self._core
        if name not in core.other_members:
            return
        now, self.is_active = core.monotonic(), True
        peer = self._peers.setdefault(name, Peer(priority=report.priority))
        if not self._is_fresh(peer):
            self.announce()
        if report.priority != peer.priority:
            self._on_priority_changed()
        if report.pinned_term > self._pinned_term:
            self._pin(report.pinned_term)
        peer.zone, peer.priority = report.zone.rstrip(b"\0").decode("ascii", "replace"), report.priority
        peer.health, peer.hears_us, peer.reported_at = report.health, report.hears_receiver, now
        if now - peer.checked_at >= REPORT_S / 2:  # reports that arrive together left it no time to apply
            is_recent = now - peer.checked_at < self._fresh_s
            peer.keeps_up = report.applied >= (peer.due_index if is_recent else core.committed)
            peer.misses = 0 if peer.keeps_up and peer.hears_us else peer.misses + 1
            peer.due_index, peer.checked_at = core.committed, now
        if peer.why_not_ready():
            peer.ready_since = math.inf

    def _pin(self, term: int) -> None:
        self._pinned_term = term
        self._track_leader()  # the previous leader did not fail
        self._clear_failures()

    def _on_priority_changed(self) -> None:
        self._unpinned_term = self._core.term
        self._clear_failures()

    def _clear_failures(self) -> None:
        for peer in self._peers.values():
            peer.failures = 0

    # ------------------------------------------------------------ queries
    def zone_of(self, name: str) -> str:
        """Return a member's zone; empty if it has none or has not reported to this process."""
        return self.zone if name == self._core.node_id else self._peers.get(name, _UNKNOWN).zone

    def priority_of(self, name: str) -> int:
        return self.priority if name == self._core.node_id else self._peers.get(name, _UNKNOWN).priority

    def problem_of(self, name: str, *, strict: bool = False) -> str:
        """Return the kind of a member's most serious known problem, or an empty string.

        With ``strict``, a peer is lagging unless a recent report shows that it keeps up.
        """
        if name == self._core.node_id:
            return "stopping" if self._is_draining else self._own_problem
        peer = self._peers.get(name, _UNKNOWN)
        if not self._is_fresh(peer):
            return "lagging" if strict and self.is_active and self.understands(name) else ""
        is_behind = peer.misses >= MISSES_MAX or (strict and (not peer.keeps_up or peer.health == CUT_OFF))
        return most_serious([peer.problem, "lagging"]) if is_behind else peer.problem

    def has_stalled(self, name: str) -> bool:
        """Return whether a peer reports that its disk has recently stalled or been slow."""
        health = self._peers.get(name, _UNKNOWN).health
        return health in {STALLED, KINDS["stalled"].code} or bool(health & ALSO_STALLED)

    def is_silent(self, name: str) -> bool:
        """Return whether there is no recent report from a peer whose release sends them."""
        return self.understands(name) and not self._is_fresh(self._peers.get(name, _UNKNOWN))

    def rank(self, name: str) -> int:
        """Rank a voter as the successor of this leader, which has to give up leadership now.

        The rank is the voter's priority, or -1 if it is not ready or is still waiting after a failure.
        """
        peer = self._peers.get(name)
        if peer is None:
            return 0
        is_backed_off = peer.failures and self._wait_s(peer) > 0
        return -1 if is_backed_off or self._problem(name, peer) else peer.priority

    def explain(self) -> str:
        """On the leader, say why a voter with a higher priority does not lead. Return an empty string if there is none."""
        preferred = self._preferred() if self._core.is_leader else []
        if not preferred:
            return ""
        name, peer = preferred[0]
        if self._is_pinned():
            reason = f"RAFT.TRANSFER chose {self._core.node_id}, which leads until the next transfer or election"
        elif not (reason := self._problem(name, peer)):
            wait_s = min(self._wait_s(peer), self._period_s(peer))
            reason = f"it must stay healthy for another {math.ceil(max(wait_s, 1))} s"
            reason += " after failing as the leader" if peer.failures else ""
        return f"{name} has a higher leader_priority, but {reason}"

    def _preferred(self) -> list[tuple[str, Peer]]:
        """Return the voters with a higher priority than this node, the highest first."""
        higher = [(name, self._peers[name]) for name in self._core.peers if self.priority_of(name) > self.priority]
        return sorted(higher, key=lambda item: -item[1].priority)

    def _is_pinned(self) -> bool:
        return self._pinned_term == self._core.term != self._unpinned_term

    def _is_fresh(self, peer: Peer) -> bool:
        return self._core.monotonic() - peer.reported_at < self._fresh_s

    def _problem(self, name: str, peer: Peer) -> str:
        """Return why a peer is not ready to lead, or an empty string."""
        if not (self._is_fresh(peer) and self._replication.is_alive(name)):
            return "it does not respond"
        return peer.why_not_ready()

    def _period_s(self, peer: Peer) -> float:
        return self.stable_s * (1 << peer.failures)

    def _wait_s(self, peer: Peer) -> float:
        return peer.ready_since + self._period_s(peer) - self._core.monotonic()

    # ------------------------------------------------------------ periodic work
    def tick(self) -> None:
        """Send the reports that are due. On the leader, start a transfer if a preferred voter has become stable."""
        core = self._core
        now = core.monotonic()
        self._track_leader()
        if self._stall.stalled or self._stall.apply_stalled or self._stall.slow_disk.is_slow:
            self._stalled_until = now + AFTER_STALL_S
        health = self._own_health(now)
        if now >= self._report_due or health != self._health:
            self._health, self._report_due = health, now + REPORT_S
            self._send_reports()
        for name, peer in self._peers.items():
            is_ready = core.is_leader and name in core.peers and not self._problem(name, peer)
            peer.ready_since = min(peer.ready_since, now) if is_ready else math.inf
        if core.is_leader and not (self._is_pinned() or self._transfer.target or self._membership.busy):
            self._transfer_if_due()

    def _own_health(self, now: float) -> int:
        core = self._core
        problem = self.problem_of(core.node_id)
        if not is_healthy(problem):
            return KINDS[problem].code
        if core.apply_paused or core.state_invalid:
            return KINDS["paused"].code  # at once, before the server has noticed
        if now < self._stalled_until:
            return KINDS[problem].code | ALSO_STALLED if problem else STALLED
        linked = sum(peer.hears_us and self._is_fresh(peer) for name, peer in self._peers.items() if name in core.peers)
        has_leader = core.is_leader or self._election.has_leader_contact
        if not (has_leader and core.is_majority(linked)):
            return CUT_OFF
        return KINDS[problem].code if problem else HEALTHY

    def _send_reports(self) -> None:
        core = self._core
        members = core.other_members
        self._peers = {name: peer for name, peer in self._peers.items() if name in members}
        for name in filter(self.understands, members):
            hears = self._is_fresh(self._peers.get(name, _UNKNOWN))
            core.wire.send(
                name,
                PlacementReport(
                    self.zone.encode(), self.priority, self._health, hears, core.applied, self._pinned_term
                ),
            )

    def _track_leader(self) -> None:
        """If the leader has changed, record whether the previous one failed."""
        leader, now = self._core.engine.leader_id, self._core.monotonic()
        if leader in {"", self._leader}:
            return
        if (previous := self._peers.get(self._leader)) is not None:
            if now - self._leader_since >= PROBATION_S:
                previous.failures = 0
            elif previous.priority > self.priority_of(leader) and previous.health != DRAINING:
                self._count_failure(previous)
        self._leader, self._leader_since = leader, now

    def _transfer_if_due(self) -> None:
        for name, peer in self._preferred():
            if self._wait_s(peer) <= 0:
                self._core.count("preferred_leader_transfers")
                self.on_transfer(name)
                self._transfer.start(name, partial(self._on_transferred, name, peer))
                return
            if self._wait_s(peer) <= self.stable_s:
                return  # waiting for it saves a second transfer

    def _on_transferred(self, name: str, peer: Peer, _error: RaftKVError | None) -> None:
        if self._core.engine.leader_id != name:
            self._count_failure(peer)

    def _count_failure(self, peer: Peer) -> None:
        self._core.count("preferred_leader_failures")
        peer.failures, peer.ready_since = min(peer.failures + 1, FAILURES_MAX), math.inf
