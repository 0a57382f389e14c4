"""Crash matrix scenarios for a whole node: as a single-node cluster, and as a follower that receives a snapshot."""

from __future__ import annotations

from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from typing import Any, Final

from chaos.disk import Disk
from chaos.matrix.cells import DataLossError, Verdict
from chaos.matrix.faults import CellDisk
from chaos.sim.checkers.invariants import Violation
from chaos.sim.profiles import Profile
from chaos.sim.script import prepared
from chaos.sim.scripted.cluster import ScriptedCluster, ScriptedMember
from chaos.sim.scripted.verbs import VERBS, Arguments, ScriptError
from persistence.errors import CorruptionError, DirectoryError
from raftkv.consensus.repair.integrity import UnsoundError
from raftkv.errors import RaftKVError
from raftkv.machine.batch import PLAIN, Group, encode_group
from raftkv.protocol.encoder import encode_command

LIST: Final = b"list"
VALUE_BYTES: Final = 400
PROFILE: Final = Profile(
    "matrix",
    "no random faults",
    snapshot_entries=1 << 30,
    retain_bytes=0,
    segment_bytes=8192,
    cache_bytes=4096,
    preallocate=True,
)
ELECTION_S: Final = 1.0
SNAPSHOT_S: Final = 0.12
CATCH_UP_S: Final = 0.5
ATTEMPTS: Final = 12


class NodeUnderTest(ScriptedMember):
    """The node whose disk fails. It may refuse to start."""

    refusal = ""

    def _start(self) -> None:
        try:
            super()._start()
            self.corrupted = True  # halting is allowed: it ends the run, and the files are then verified
        except (OSError, DirectoryError) as error:
            self.up, self.refusal = False, str(error)
        except Violation as violation:
            if not isinstance(violation.__cause__, CorruptionError | UnsoundError):
                raise
            self.up, self.refusal = False, str(violation.__cause__)


@dataclass(slots=True)
class MatrixStage(ScriptedCluster):
    """A simulated cluster for the crash matrix. Its last node runs on ``disk``, into which the fault is injected."""

    disk: Disk = field(default_factory=Disk)

    def make_member(self, node_id: str, peers: list[str]) -> ScriptedMember:
        if node_id != peers[-1]:
            return ScriptedMember(self, node_id, peers)
        subject = NodeUnderTest(self, node_id, peers)
        subject.disk = self.disk
        return subject


class NodeStoppedEarlyError(RaftKVError):
    """The node under test stopped or halted, which ends the run."""


class NodeScenario:
    """The base class of the node scenarios. Clients push unique elements to one list and never retry.

    Acknowledged elements must be present exactly once and in order. Unacknowledged elements may be present at most
    once.
    """

    nodes = 1

    def __init__(self) -> None:
        self._stack = ExitStack()
        self.script = prepared(self._stack)
        self.attempted: list[bytes] = []
        self.acknowledged: list[tuple[bytes, int]] = []
        """Each acknowledged element with the list length that its client received."""

    # -- actions
    @property
    def stage(self) -> ScriptedCluster:
        """The simulated cluster."""
        return self.script.stage

    @property
    def subject(self) -> NodeUnderTest:
        """The node whose disk fails."""
        member = self.stage.members[f"n{self.nodes}"]
        assert isinstance(member, NodeUnderTest)
        return member

    def do(self, line: str) -> None:
        """Run one script line (:mod:`chaos.sim.scripted.verbs`). Raises NodeStoppedEarlyError if the node under test has
        stopped.
        """
        self.check()
        name, *args = line.split()
        try:
            VERBS[name](self.script, Arguments(args))
        except ScriptError as error:
            self.check()
            raise AssertionError(f"{line}: {error}") from error
        self.check()

    def check(self) -> None:
        """Raise NodeStoppedEarlyError if the node under test is down or halted."""
        subject = self.subject
        if not subject.up or subject.replica.core.halted:
            raise NodeStoppedEarlyError(subject.refusal if not subject.up else subject.replica.core.halted)

    def push(self, node: str, count: int, *, among: str = "") -> None:
        """Push ``count`` elements in sequence, delivering messages only ``among`` the given nodes (default: all)."""
        for _ in range(count):
            self.push_one(self.stage.members[node])
            self.do(f"settle {among}")

    def push_one(self, member: ScriptedMember) -> None:
        """Push one element through ``member``. The reply may arrive later."""
        element = b"%06d" % len(self.attempted) + b"." * VALUE_BYTES
        self.attempted.append(element)

        def done(result: Any, error: RaftKVError | None) -> None:
            if error is None and isinstance(result[0], int):
                self.acknowledged.append((element, result[0]))

        member.propose(encode_group(Group(PLAIN, 0, 1, encode_command([b"RPUSH", LIST, element]))), done)
        self.stage.settle()

    def restart(self) -> None:
        """Stop the node under test cleanly and start it again."""
        subject = self.subject
        subject.call(subject.log.close)
        self.check()
        self._mark_dead()
        subject.start()
        self.stage.settle()
        self.check()

    def snapshot(self, node: str) -> None:
        """Make ``node`` take a snapshot, if it can."""
        member = self.stage.members[node]
        member.call(member.replica.take_snapshot)
        self.script.elapse([member], SNAPSHOT_S)
        self.check()

    def prepare_segment(self) -> None:
        """Preallocate a segment as the preallocator thread would, ignoring disk errors."""
        subject = self.subject
        with suppress(OSError):
            subject.call(subject.log._spares.prepare)
        self.check()

    # -- the scenario
    def prepare(self, disk: CellDisk) -> None:
        """Start with an empty disk."""

    def run(self, disk: CellDisk) -> None:
        self.script.stage = MatrixStage(self.nodes, label="matrix", profile=PROFILE, disk=disk)
        try:
            self.workload()
        except Violation as violation:
            raise NodeStoppedEarlyError(str(violation)) from violation

    def workload(self) -> None:
        """Run the scenario's workload."""
        raise NotImplementedError

    def _mark_dead(self) -> None:
        """Mark the process of the node under test as dead, without changing the data on its disk."""
        subject = self.subject
        if subject.up:
            subject.up = False
            subject.incarnation += 1
            self.stage.network.process_ended(subject.id)
        subject.disk.locks.clear()
        subject.clock.settle()

    def open(self, disk: CellDisk) -> None:  # noqa: ARG002 -- the node under test already has the disk
        self._mark_dead()
        self.subject.start()
        self._mark_dead()

    def verify(self, disk: CellDisk, *, damaged: bool) -> Verdict:
        try:
            return self._verify(disk, damaged=damaged)
        except (Violation, NodeStoppedEarlyError) as error:
            raise DataLossError(str(error)) from error
        finally:
            self._stack.close()

    def _verify(self, disk: CellDisk, *, damaged: bool) -> Verdict:
        self._mark_dead()
        subject = self.subject
        subject.start()
        if not subject.up or subject.replica.core.halted:
            if not damaged:
                self.check()
            return "refused"
        self._serve(damaged=damaged)
        self._compare(damaged=damaged)
        disk.survival = "nothing"
        subject.crash(power=True)
        subject.start()
        self._serve(damaged=damaged)
        self._compare(damaged=damaged)
        return "survived"

    def _serve(self, *, damaged: bool) -> None:
        """Run the cluster until it commits a write and all nodes apply it. Raises DataLossError if that never happens.

        ``damaged`` means that a bit was flipped on the disk of the node under test, which may therefore have lost
        entries that it acknowledged. Only a new leader resends such entries, so an election is forced if the node does
        not catch up.
        """
        members = list(self.stage.members.values())
        self.stage.network.partition([])
        before = len(self.acknowledged)
        for attempt in range(ATTEMPTS):
            self.script.flush(members)
            leader = next((member for member in members if member.up and member.replica.core.is_leader), None)
            if leader is None:
                self._elect(members[attempt % len(members)])
            elif len(self.acknowledged) == before:
                self.push_one(leader)
            elif len({member.replica.core.applied for member in members}) == 1:
                return
            elif damaged and attempt > ATTEMPTS // 2:
                self._elect(members[attempt % 2])
            else:
                self.script.elapse(members, CATCH_UP_S)
        self.check()
        raise DataLossError(f"the cluster is unavailable: {', '.join(member.state() for member in members)}")

    def _elect(self, candidate: ScriptedMember) -> None:
        if self.nodes == 1:
            self.script.elapse([candidate], ELECTION_S)
        else:
            with suppress(ScriptError):
                VERBS["elect"](self.script, Arguments([candidate.id]))

    def _compare(self, *, damaged: bool) -> None:
        """Check that all nodes have the same state, and that the Redis list that the clients pushed to agrees with the
        replies they got. Raises DataLossError.
        """
        self.check()
        digests = {member.machine.digest() for member in self.stage.members.values()}
        if len(digests) > 1:
            raise DataLossError(f"the nodes differ: {sorted(digests)}")
        found = self._elements()
        rest = iter(self.attempted)
        if not all(item in rest for item in found):
            raise DataLossError("an element is duplicated, out of order, or was never pushed")
        lost = [position for element, position in self.acknowledged if found[position - 1 : position] != [element]]
        if lost and not (damaged and self.nodes == 1 and len(lost) == 1):
            raise DataLossError(
                f"the list has {len(found)} elements; acknowledged elements are missing or changed at {lost}"
            )
        if (
            self.stage.violations and not damaged
        ):  # a bit flip in the last round may lose that round's acknowledged writes
            raise DataLossError("; ".join(self.stage.violations))

    def _elements(self) -> list[bytes]:
        subject = self.subject
        reply = subject.query([b"LRANGE", LIST, b"0", b"-1"], subject.machine.stamp_ms)
        return list(reply) if isinstance(reply, list) else []


class SingleNodeScenario(NodeScenario):
    """A single-node cluster that writes, takes snapshots, compacts its log and restarts."""

    def workload(self) -> None:
        self.check()
        self.script.elapse([self.subject], ELECTION_S)
        self.push("n1", 5)
        self.prepare_segment()
        self.push("n1", 14)
        self.snapshot("n1")
        self.push("n1", 16)
        self.snapshot("n1")
        self.push("n1", 4)
        self.snapshot("n1")
        self.restart()
        self.script.elapse([self.subject], ELECTION_S)
        self.push("n1", 3)


class FollowerScenario(NodeScenario):
    """A crash matrix scenario with three nodes. The node under test leads briefly, has its uncommitted entries
    overwritten by a new leader, receives a snapshot and restarts.
    """

    nodes = 3

    def workload(self) -> None:
        self.check()
        self.do("elect n1")
        self.push("n1", 3)
        self.do("elect n3")
        self.push("n3", 2)
        self.do("partition n3 | n1 n2")
        self.push("n3", 3, among="n3")
        self.do("elect n1 n2")
        self.push("n1", 3, among="n1 n2")
        self.do("heal")
        self.do("settle")
        self.push("n1", 2)
        self.do("partition n3 | n1 n2")
        for _ in range(2):
            self.push("n1", 4, among="n1 n2")
            self.snapshot("n1")
        self.do("heal")
        self.do("settle")
        self.push("n1", 2)
        self.snapshot("n3")
        self.restart()
        self.do("settle")
        self.push("n1", 2)
