"""One simulation run, in four phases.

In the warm-up, the nodes elect a leader. In the "storm", faults are injected. In the calm, all faults are healed and
writes must succeed again. In the drain, the clients stop, the nodes must converge, and the final checks run.
"""

from __future__ import annotations

import gc
import zlib
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import cache
from random import Random
from typing import Any, Final, Protocol
from unittest import mock

from chaos.sim.checkers.history import check_history
from chaos.sim.checkers.invariants import Violation
from chaos.sim.cluster.member import SimMember
from chaos.sim.cluster.scheduler import START_S
from chaos.sim.cluster.sim_cluster import SimCluster, Timeline
from chaos.sim.cluster.trace import Trace
from chaos.sim.explore import coverage
from chaos.sim.faults.apply_failures import buggy_command
from chaos.sim.faults.basic import InjectedFault
from chaos.sim.faults.nemesis import FAULTS
from chaos.sim.profiles import CHUNK_BYTES, PROFILES, Profile, ScheduledFault
from chaos.sim.workloads.acl import Administrators
from chaos.sim.workloads.blocking import blocking_workload
from chaos.sim.workloads.branches import BranchWorkload
from chaos.sim.workloads.clients import Client
from chaos.sim.workloads.documents import DocumentWorkload
from chaos.sim.workloads.expiry import expiring_clients
from chaos.sim.workloads.history import HistoryWorkload
from chaos.sim.workloads.hooks import HookWorkload
from chaos.sim.workloads.memory import MemoryChecks
from chaos.sim.workloads.pipelines import Pipeliner
from chaos.sim.workloads.pubsub import PubSubWorkload
from chaos.sim.workloads.sequential import SequentialClient
from chaos.sim.workloads.series import SeriesWorkload
from chaos.sim.workloads.sketches import SketchWorkload
from chaos.sim.workloads.upgrades import MixedMember, upgrade_clients
from persistence import snapshot_codecs
from raftkv.consensus import engine, journal, seams
from raftkv.consensus.snapshots import receiver, sender

WARM_UP_S: Final = 2.0
PROGRESS_S: Final = 5.0
"""After the last fault, a write must be acknowledged within this time."""
AMBUSH_S: Final = 1.5
"""How long a deferred fault waits for a snapshot transfer to begin."""
AMBUSH_STEP_S: Final = 0.001
SETTLED_POLL_S: Final = 0.25
VIOLATION_LINES: Final = 400
"""The number of trace lines kept with each violation."""
FILE_CHUNK_BYTES: Final = 512
"""The checksummed chunk size of snapshot files. Like SLICE_BYTES, it is scaled down because the files are small."""
SLICE_BYTES: Final = 2048
LOG_SLICES: Final = (journal.SLICE_BYTES_MAX, journal.SLICE_BYTES_MAX, 0, 300)
"""Byte limits for a slice of entries, one per run. Small limits model real entries that are larger than a slice."""
KINDS: Final = ("session", "list", "register", "session")


@dataclass(slots=True)
class Result:
    """The statistics and the outcome of one run."""

    seed: int
    profile: str
    nodes: int
    virtual_s: float = 0.0
    steps: int = 0
    messages: int = 0
    elections: int = 0
    snapshots: int = 0
    installed: int = 0
    acknowledged: int = 0
    unknown: int = 0
    reads: int = 0
    recovery_s: float = 0.0
    """The time from the end of the faults to the next acknowledged write."""
    faults: Counter[str] = field(default_factory=Counter)
    done: dict[int, float] = field(default_factory=dict)
    """Maps each injected fault's number to its time in the fault phase. Faults that were not possible are omitted."""
    schedule: list[ScheduledFault] = field(default_factory=list)
    """The faults that were attempted. As a profile's ``schedule``, they repeat the run."""
    coverage: Counter[coverage.Cell] = field(default_factory=Counter)
    guards: Counter[str] = field(default_factory=Counter)
    trace_hash: str = ""
    violation: str = ""
    tail: list[str] = field(default_factory=list)
    """The last lines of the trace: as many as requested, and at least VIOLATION_LINES after a violation."""
    notes: list[str] = field(default_factory=list)
    """The whole trace without messages: faults, crashes, starts, elections and the violation."""

    @property
    def kind(self) -> str:
        """The kind of violation; empty if there was none."""
        return self.violation.partition(":")[0]


class Runnable(Protocol):
    """A simulation of one cluster or of several shards."""

    trace: Trace

    def run(self) -> None: ...
    def note(self, kind: str, where: str, text: str) -> None: ...
    def result(self, violation: str, lines: int) -> Result: ...


class Simulation(SimCluster):
    """A simulated cluster with its workloads, its nemesis and the phases of a run."""

    def __init__(
        self,
        seed: int,
        profile: Profile,
        nodes: int,
        only_faults: frozenset[int] | None = None,
        timeline: Timeline | None = None,
        prefix: str = "",
    ) -> None:
        super().__init__(seed, profile, nodes, timeline, prefix)
        self.only_faults = only_faults
        self.rng = Random(f"{self.label}/faults")  # noqa: S311 -- seeded on purpose
        self.clients: list[SequentialClient | Pipeliner] = [
            Client(self, number, KINDS[number % len(KINDS)]) for number in range(profile.clients)
        ]
        self.jobs, waiting = blocking_workload(self, profile.waiting)
        self.channels = PubSubWorkload(self)
        self.clients += expiring_clients(self, profile.expiring) + waiting + self.channels.clients()
        self.clients += [Pipeliner(self, number) for number in range(profile.pipelines)]
        self.numbered = [
            DocumentWorkload(self, profile.documents),
            SeriesWorkload(self, profile.series),
            HistoryWorkload(self, profile.history),
            BranchWorkload(self, profile.branches),
            HookWorkload(self, profile.hooks),
            SketchWorkload(self, profile.sketches),
        ]
        self.clients += [client for workload in self.numbered for client in workload.clients]
        self.administrators = Administrators(self)
        self.clients += self.administrators.clients
        self.memory = MemoryChecks(self)
        self.clients += self.memory.clients()
        self.clients += upgrade_clients(self)
        self.faults: Counter[str] = Counter()
        self.coverage: Counter[coverage.Cell] = Counter()
        self.fault_number = 0
        self.done: dict[int, float] = {}
        self.schedule: list[ScheduledFault] = []
        self._storm_began = 0.0
        self.recovery_s = 0.0

    def make_member(self, node_id: str) -> SimMember:
        return MixedMember(self, node_id, self.ids) if self.profile.mixed else super().make_member(node_id)

    def power_cut(self, member: SimMember) -> None:
        self.coverage.update(("power_at_operation", *item) for item in coverage.observe(self)[member.id])
        super().power_cut(member)

    # -- phases
    def run(self) -> None:
        """Run all phases. Raises Violation."""
        for node_id in self.ids:
            self.members[node_id].start()
        for client in self.clients:
            client.start()
        self.scheduler.run_until(START_S + WARM_UP_S)
        while self.leader() is None:
            in_time = self.scheduler.now < START_S + WARM_UP_S + PROGRESS_S
            self._require(in_time, "no progress", "no leader after the start")
            self.scheduler.run_until(self.scheduler.now + SETTLED_POLL_S)
        steady = self._leadership()
        self.begin_storm()
        self.scheduler.run_until(self.scheduler.now + self.profile.storm_s)
        self.heal()
        healed = self.healed_s
        # A node blocked on a stalled sync resumes only when that sync ends, and its clients wait too.
        calm = max(healed, *(member.busy_until for member in self.members.values() if member.up))
        while self.history.last_acknowledged_s <= healed:
            in_time = self.scheduler.now < calm + PROGRESS_S
            self._require(in_time, "no progress", f"no write within {PROGRESS_S} s after the faults ended")
            self.scheduler.run_until(self.scheduler.now + SETTLED_POLL_S)
        self.recovery_s = self.scheduler.now - healed
        self.scheduler.run_until(self.scheduler.now + self.profile.calm_s)
        if self.profile.steady_leader:
            self._require(
                self._leadership() == steady, "deposed", f"leadership went from {steady} to {self._leadership()}"
            )
        self._drain()

    def _leadership(self) -> tuple[str, int]:
        leader = self.leader()
        return (leader.id, leader.replica.core.term) if leader is not None else ("", 0)

    def _require(self, holds: bool, kind: str, text: str) -> None:
        if not holds:
            raise Violation(kind, text)

    def begin_storm(self) -> None:
        """Inject faults from now until :meth:`heal` is called."""
        self.storming = True
        self._storm_began = self.scheduler.now
        if self.profile.schedule is None:
            self.scheduler.after(0.0, self._storm)
            return
        for fault in self.profile.schedule:
            if self.owns_fault(fault.number):
                self.scheduler.after(fault.at_s, self._attempt_fault, fault)

    def owns_fault(self, _number: int, /) -> bool:
        """Return whether a scheduled fault is meant for this cluster, which may be one shard of several."""
        return True

    def next_fault_number(self) -> int:
        self.fault_number += 1
        return self.fault_number

    def inject(self, kind: str, rng: Random) -> InjectedFault | None:
        """Inject one fault. Return None if it is not possible now."""
        return FAULTS[kind](self, rng)

    def _storm(self) -> None:
        if not self.storming or not self.profile.faults:
            return
        # Draw everything before deciding whether to skip the fault, and give each fault its own generator, so that
        # skipping one fault changes no other.
        number = self.next_fault_number()
        kinds = list(self.profile.faults)
        kind = self.rng.choices(kinds, [self.profile.faults[kind] for kind in kinds])[0]
        gap_s = self.profile.fault_gap_s * self.rng.expovariate(1.0)
        waits = self.profile.ambush > 0 and self.rng.random() < self.profile.ambush
        self._attempt_fault(ScheduledFault(number, self.scheduler.now - self._storm_began, kind, waits))
        self.scheduler.after(gap_s, self._storm)

    def _attempt_fault(self, fault: ScheduledFault) -> None:
        if not self.storming or (self.only_faults is not None and fault.number not in self.only_faults):
            return
        self.schedule.append(fault)
        if fault.waits:
            self._inject_during_transfer(fault.number, fault.kind, self.scheduler.now + AMBUSH_S)
        else:
            self._inject_fault(fault.number, fault.kind)

    def _inject_during_transfer(self, number: int, kind: str, until: float) -> None:
        """Wait until some node is receiving a snapshot, then inject the fault. Randomly timed faults rarely hit a
        transfer.

        Give up at time ``until`` or when the fault phase ends.
        """
        if any(member.up and member.replica.snapshots.receiver.is_receiving for member in self.members_in_use()):
            self._inject_fault(number, kind)
        elif self.storming and self.scheduler.now < until:
            self.scheduler.after(AMBUSH_STEP_S, self._inject_during_transfer, number, kind, until)

    def _inject_fault(self, number: int, kind: str) -> None:
        rng = Random(f"{self.label}/fault/{number}")  # noqa: S311 -- seeded on purpose
        before = coverage.observe(self)
        fault = self.inject(kind, rng)
        if fault is not None:
            self.faults[kind] += 1
            self.done[number] = self.scheduler.now - self._storm_began
            self.coverage.update((kind, *item) for node_id in fault.nodes for item in before[node_id])
            self.note(f"fault {number}", kind, fault.text)

    def heal(self) -> None:
        """End all faults, and restart the nodes that are down."""
        self.storming = False
        self.healed_s = self.scheduler.now
        self.note("healed", "", "")
        self.network.heal_all()
        for member in self.members_in_use():
            member.slow_disk = 1.0
            member.disk.full = False
            member.disk.disarm()
            if member.tier is not None:
                member.tier.engine.fault = ""
            if member.up and member.replica.core.halted and not member.wiped:
                self.crash(member, power=False)
            if not member.up:
                self.restart(member, member.incarnation)

    def _drain(self) -> None:
        self.draining = True
        end = self.scheduler.now + self.profile.drain_s
        while not self.is_settled():
            if self.scheduler.now >= end:
                raise Violation("left behind", self.describe_nodes())
            self.scheduler.run_until(self.scheduler.now + SETTLED_POLL_S)
        self.check_final_state()

    def check_final_state(self) -> None:
        """Check that the replicas of the settled cluster are equal, and agree with what the clients saw."""
        digests = {
            member.id: (
                member.machine.digest(),
                member.machine.alarms.active,
                member.machine.blocked.checksum,
                member.machine.origins.checksum,
            )
            for member in self.members_in_use()
        }
        self._require(len(set(digests.values())) == 1, "digest", f"states differ: {digests}")
        for member in self.members_in_use():
            if member.tier is not None:
                member.tier.check_records()
        leader = self.leader()
        if leader is not None:
            self.check_workloads(leader)
            for check in self.final_checks:
                check(leader)

    def check_workloads(self, leader: SimMember) -> None:
        check_history(self.history, leader)
        self.jobs.final_check(leader)
        self.channels.final_check()
        for member in self.members_in_use():
            for workload in self.numbered:
                workload.check_final_state(member)
            self.administrators.check_final_state(member, leader)
        self.memory.check_final_state(leader)

    def is_settled(self) -> bool:
        """Return whether no client is waiting, and every node has applied the whole log."""
        leader = self.leader()
        if leader is None or any(client.busy for client in self.clients):
            return False
        if self.profile.reserve and not self.operator.settled:
            return False
        last = leader.log.last_index
        return all(
            member.up
            and member.replica.core.applied == last
            and not (member.registers and member.replica.membership.repairing)
            for member in self.members_in_use()
        )

    def describe_nodes(self) -> str:
        return "; ".join(self._state(self.members[item]) for item in self.ids)

    def _state(self, member: SimMember) -> str:
        if not member.up:
            return f"{member.id} down"
        core = member.replica.core
        role = "leader" if core.is_leader else "follower"
        return f"{member.id} {role} t{core.term} applied {core.applied} of {member.log.last_index} {core.halted or core.apply_paused}"

    # -- the end
    def result(self, violation: str, lines: int) -> Result:
        """Build the run's result, with ``lines`` lines of the trace."""
        for member in self.members.values():
            self.collect(member)
        history = self.history
        return Result(
            seed=self.seed,
            profile=self.profile.name,
            nodes=len(self.ids),
            virtual_s=self.scheduler.now - START_S,
            steps=self.scheduler.steps,
            messages=self.network.messages,
            elections=self.checks.elections,
            snapshots=sum(member.snapshots for member in self.members.values()),
            installed=self.guards["snapshots_installed"],
            acknowledged=history.acknowledged,
            unknown=history.unknown,
            reads=history.reads,
            recovery_s=self.recovery_s,
            faults=self.faults,
            done=self.done,
            schedule=self.schedule,
            coverage=self.coverage,
            guards=self.guards,
            trace_hash=self.trace.digest(),
            violation=violation,
            tail=self.trace.lines(max(lines, VIOLATION_LINES) if violation else lines),
            notes=self.notes,
        )


@contextmanager
def pinned(chunk_bytes: int = CHUNK_BYTES, log_slice: int = LOG_SLICES[0]) -> Iterator[None]:
    """Patch globals for the duration of a simulation: pysyncobj's node hash becomes deterministic, chunk sizes are
    scaled down, and the SIM.BUG command exists.

    On exit, restore these globals, and pysyncobj's clock and random generator, which simulated nodes replace.
    """
    globals_of_engine = vars(seams)["syncobj"]
    with ExitStack() as stack:
        for owner, name, value in (
            (globals_of_engine, "monotonicTime", globals_of_engine.monotonicTime),
            (globals_of_engine, "random", globals_of_engine.random),
            (vars(engine)["Node"], "__hash__", _stable_hash),
            (journal, "SLICE_BYTES_MAX", log_slice),
            (sender, "CHUNK_BYTES", chunk_bytes),
            (snapshot_codecs, "CHUNK_BYTES", FILE_CHUNK_BYTES),
            (receiver, "SLICE_BYTES", SLICE_BYTES),
        ):
            stack.enter_context(mock.patch.object(owner, name, value))
        stack.enter_context(buggy_command())
        yield


def _stable_hash(node: Any) -> int:
    """Hash a pysyncobj node deterministically. pysyncobj iterates over sets of nodes, and that order must be the same
    in every process.
    """
    return _hash_of(node._id)


@cache
def _hash_of(node_id: str) -> int:
    return zlib.crc32(node_id.encode())


@contextmanager
def without_collection() -> Iterator[None]:
    """Disable Python's garbage collector until the end of the ``with`` block. A simulation creates too few reference
    cycles for earlier collections to be worthwhile.
    """
    enabled = gc.isenabled()
    gc.disable()
    gc.freeze()
    try:
        yield
    finally:
        gc.collect()
        gc.unfreeze()
        if enabled:
            gc.enable()


def simulate(
    seed: int,
    profile: str | Profile,
    nodes: int = 3,
    only_faults: frozenset[int] | None = None,
    *,
    lines: int = 0,
) -> Result:
    """Run and check one simulation. ``only_faults`` holds the numbers of the faults to inject, or is None for all.

    ``lines`` is the number of trace lines to return even without a violation.
    """
    chosen = PROFILES[profile] if isinstance(profile, str) else profile
    return run_checked(lambda: Simulation(seed, chosen, nodes, only_faults), lines, limits_of(seed, chosen, nodes))


def limits_of(seed: int, profile: Profile, nodes: int) -> AbstractContextManager[None]:
    """Return :func:`pinned` with the sizes that this run uses."""
    log_slice = Random(f"{seed}/{profile.name}/{nodes}/slice").choice(LOG_SLICES)  # noqa: S311 -- seeded on purpose
    return pinned(profile.chunk_bytes, log_slice)


def run_checked(make: Callable[[], Runnable], lines: int, limits: AbstractContextManager[None] | None = None) -> Result:
    """Create a simulation by calling ``make``, run it, and return its result with ``lines`` lines of the event trace.

    ``limits`` is a context manager that patches globals, such as chunk sizes, during the run. It defaults to
    :func:`pinned`.
    """
    # Order matters: the simulation is not garbage while the engine's clock is still bound to one of its nodes.
    with without_collection(), limits or pinned():
        return _simulate(make(), lines)


def _simulate(world: Runnable, lines: int) -> Result:
    violation = ""
    try:
        world.run()
    except Violation as found:
        violation = str(found)
        world.note("VIOLATION", "", violation)
    result = world.result(violation, lines)
    world.trace.forget()  # free the bulk of the run's objects, so that the collector need not traverse them
    return result
