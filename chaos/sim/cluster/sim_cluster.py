"""A simulated cluster and its environment, on which clients, operators and faults act."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import Final

from chaos.sim.checkers.history import History
from chaos.sim.checkers.invariants import InvariantChecker
from chaos.sim.cluster.member import SimMember
from chaos.sim.cluster.network import Network
from chaos.sim.cluster.node import Node
from chaos.sim.cluster.scheduler import Scheduler
from chaos.sim.cluster.trace import Trace, line
from chaos.sim.faults.operator import Operator
from chaos.sim.profiles import Profile
from raftkv.consensus.core import Timing

SPARE_DELAY_S: Final = 0.02
"""Twice the default of a real node, because simulated clients write less often."""


@dataclass(frozen=True, slots=True)
class Timeline:
    """The virtual time and the trace of a run, which all its clusters share."""

    scheduler: Scheduler = field(default_factory=Scheduler)
    trace: Trace = field(default_factory=Trace)
    notes: list[str] = field(default_factory=list)

    def note(self, kind: str, where: str, text: str) -> None:
        """Add an event to the trace."""
        self.trace.note(self.scheduler.now, kind, where, text)
        self.notes.append(line(self.scheduler.now, where, kind, text))


class SimCluster:
    """The nodes, network, scheduler, checkers and history of one run."""

    allows_late_writes = False
    """Whether a write of unknown outcome may take effect after later writes. Linearizability allows that, but raftkv
    never does it. If set, clients switch to a new key after such a write, which keeps the checks simple.
    """

    def __init__(
        self, seed: int, profile: Profile, nodes: int, timeline: Timeline | None = None, prefix: str = ""
    ) -> None:
        """Several clusters can share a ``timeline``, if each has its own ``prefix`` for its node ids."""
        self.seed = seed
        self.profile = profile
        self.label = f"{seed}/{profile.name}/{nodes}{prefix}"
        least_s, most_s = profile.election_s
        self.timing = Timing(
            election_min_s=least_s,
            election_max_s=most_s,
            request_s=profile.request_s,
            read_lease=profile.read_lease,
            spare_delay_s=SPARE_DELAY_S,
            restart_wait_s=least_s + most_s,
        )
        self._timeline = timeline = timeline or Timeline()
        self.scheduler, self.trace, self.notes = timeline.scheduler, timeline.trace, timeline.notes
        self.checks = self.make_checks()
        self.history = History()
        self.ids = [f"{prefix}n{number}" for number in range(1, nodes + 1)]
        """The ids of the nodes in use."""
        reserve = [f"{prefix}n{number}" for number in range(nodes + 1, nodes + 1 + profile.reserve)]
        everybody = [*self.ids, *reserve]
        self.members: dict[str, SimMember] = {}
        rng = Random(f"{self.label}/network")  # noqa: S311 -- seeded on purpose
        self.network = Network(self.scheduler, profile, self.members, everybody, self.ids, rng)
        for node_id in everybody:
            self.members[node_id] = self.make_member(node_id)
        self.operator = Operator(self, reserve)
        self.final_checks: list[Callable[[SimMember], None]] = []
        """Checks added by faults. Each is called with the leader once the cluster has settled, and may raise
        Violation.
        """
        self.guards: Counter[str] = Counter()
        self.read_only_until = 0.0
        """Clients only read until this time."""
        self.clock_reset_s = 0.0
        """When a freshly restarted leader last fell back to its own wall clock, which may make keys expire early."""
        self.time_is_known = True
        """Whether the most recent leader knew the cluster time."""
        self.storming = False
        self.healed_s = float("inf")
        self.draining = False

    # -- factories
    def make_checks(self) -> InvariantChecker:
        """Create the checker that runs after each step."""
        return InvariantChecker(self.on_leader, everysec=self.profile.everysec)

    def make_member(self, node_id: str) -> SimMember:
        """Create a node without starting it."""
        return SimMember(self, node_id, self.ids)

    # -- the trace
    def on_leader(self, member: Node, term: int) -> None:
        """Record a newly elected leader."""
        if not (member.knows_time and self.time_is_known):
            self.clock_reset_s = self.scheduler.now
        self.time_is_known = member.knows_time
        self.note("leads", member.id, f"term {term}")

    def note(self, kind: str, where: str, text: str) -> None:
        """Add an event to the trace."""
        self._timeline.note(kind, where, text)

    # -- what faults use
    def members_in_use(self) -> list[SimMember]:
        return [self.members[node_id] for node_id in self.ids]

    def leader(self) -> SimMember | None:
        """Return the leader with the highest term, or None."""
        leading = [member for member in self.members.values() if member.up and member.replica.core.is_leader]
        return max(leading, key=lambda member: member.replica.core.term, default=None)

    def crash(self, member: SimMember, *, power: bool) -> None:
        """Crash a node. It restarts after six seconds, unless an earlier restart is planned."""
        self.collect(member)
        member.crash(power=power)
        self.note("crash", member.id, "power" if power else "kill")
        self.scheduler.after(6.0, self.restart, member, member.incarnation)

    def plan_crash(self, member: SimMember, delay_s: float) -> None:
        """Schedule a kill and restart of a node in ``delay_s`` seconds. Nothing happens if the node crashes for another
        reason first.
        """
        incarnation = member.incarnation

        def strike() -> None:
            if member.up and member.incarnation == incarnation:
                self.crash(member, power=False)
                self.plan_restart(member, 0.2)

        self.scheduler.after(delay_s, strike)

    def shut_down(self, member: SimMember) -> None:
        """Stop a node permanently."""
        if member.up:
            self.collect(member)
            member.crash(power=False)
        member.incarnation += 1
        self.note("end", member.id, f"disk {member.disk_id}")

    def power_cut(self, member: SimMember) -> None:
        """Handle a power cut inside a file operation (see the fault ``power_at_operation``)."""
        self.note("power", member.id, "cut inside a file operation")
        self.crash(member, power=True)

    def plan_restart(self, member: SimMember, delay_s: float) -> None:
        self.scheduler.after(delay_s, self.restart, member, member.incarnation)

    def restart(self, member: SimMember, incarnation: int) -> None:
        if not member.up and member.incarnation == incarnation and not member.is_lost:
            self.note("start", member.id, "")
            member.start()

    def collect(self, member: SimMember) -> None:
        if hasattr(member, "replica"):
            self.guards.update({k: v for k, v in member.replica.core.counters.items() if isinstance(v, int)})
            self.guards["snapshots_installed"] += member.replica.snapshots.receiver.installed_total
            self.guards["elections_started"] += member.replica.election.elections
