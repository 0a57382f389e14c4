"""Runs unmodified pysyncobj in raftkv's cluster simulation, to show why raftkv adds safety mechanisms to pysyncobj.

The engine (pysyncobj) uses its own log, snapshots, queue, request forwarding and election timer, with default settings.
The simulation supplies only what the engine has interfaces or globals for: the transport, the clock, the random
generator, and our state machine as a consumer. A process kill loses no written data. A power cut loses up to
:data:`WRITE_BACK_S` of the latest writes. That limit is generous: the engine never syncs, and Linux may take 30 s to
write a page back.

The run checks the client guarantees (:mod:`chaos.sim.workloads.clients`), one leader per term, one entry per index,
progress, and equal final states. It omits low-level disk faults and anything worse than TCP (lost, duplicated or
reordered messages), which the engine does not claim to tolerate. Reads go through the log, the engine's only
linearizable option.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final, cast

from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf, SyncObjConsumer, replicated
from pysyncobj.node import Node
from pysyncobj.transport import Transport

from chaos.sim.checkers.invariants import InvariantChecker, Violation
from chaos.sim.cluster.member import SimMember, SimReplica
from chaos.sim.cluster.node import Done
from chaos.sim.cluster.node import Node as SimNode
from chaos.sim.cluster.storage import TimedLog
from chaos.sim.cluster.trace import Trace
from chaos.sim.faults.membership import CHANGES
from chaos.sim.faults.tier import TIER_FAULTS
from chaos.sim.profiles import Profile
from chaos.sim.simulation import Result, Simulation, run_checked
from raftkv.consensus.transport.messages import Message
from raftkv.errors import BusyError, NoLeaderError, RaftKVError, UnknownOutcomeError
from raftkv.machine.batch import PLAIN, Group, encode_group, header
from raftkv.machine.machine import StateMachine
from raftkv.protocol.encoder import encode_command
from raftkv.server.client_state import LINEARIZABLE, Consistency

WRITE_BACK_S: Final = 1.0
CLOCK_STEP_S: Final = 0.0001
"""Each clock read advances time by this much, because the engine has loops that end only when time has passed."""
LEFT_OUT: Final = frozenset({"power_at_operation", "disk_full", "rot", "slow_disk", *CHANGES, *TIER_FAULTS})
"""Unsupported faults: these nodes use real files, and membership changes are implemented only in our guards."""

_ERRORS: Final[dict[int, Callable[[], RaftKVError]]] = {
    FAIL_REASON.QUEUE_FULL: lambda: BusyError("the engine's queue is full"),
    FAIL_REASON.MISSING_LEADER: lambda: NoLeaderError("the engine knows no leader"),
    FAIL_REASON.DISCARDED: lambda: NoLeaderError("another command took its place"),
    FAIL_REASON.NOT_LEADER: lambda: NoLeaderError("forwarded to a node that is not the leader"),
    FAIL_REASON.REQUEST_DENIED: lambda: NoLeaderError("denied"),
}
"""Failure reasons that mean the command was definitely not applied. Any other reason is an unknown outcome."""


class State(SyncObjConsumer):  # type: ignore[misc]  # the engine's classes are untyped
    """Wraps raftkv's state machine as a pysyncobj consumer (a replicated object), so that unmodified pysyncobj can
    drive it.
    """

    def __init__(self, member: StockMember) -> None:
        super().__init__()
        self.member = member

    @replicated  # type: ignore[untyped-decorator]  # as above
    def order(self, entry: bytes) -> Any:
        """Apply one log entry to the raftkv state machine. pysyncobj calls this once the entry is committed."""
        index = self.member.view.applied + 1
        self.member.stock_checks.applies(self.member, index, entry)
        return self.member.machine.apply(index, entry)

    def _serialize(self) -> dict[str, list[bytes]]:
        self.member.snapshots += 1
        return {"chunks": [bytes(chunk) for chunk in self.member.machine.dump()]}

    def _deserialize(self, data: dict[str, list[bytes]]) -> None:
        self.member.machine.load(data["chunks"])
        self.member.view.installed_total += 1


class StockTransport(Transport):  # type: ignore[misc]  # as above
    """Carries pysyncobj's messages over the simulated network."""

    def __init__(self, member: StockMember) -> None:
        super().__init__(None, None, None)
        self._member = member

    def send(self, node: Node, message: dict[str, Any]) -> bool:
        return self._member.world.network.send(self._member.id, node.id, cast("Message", message))

    def arrived(self, peer: str, message: dict[str, Any]) -> None:
        """Deliver a message from ``peer`` to pysyncobj."""
        self._onMessageReceived(self._member.nodes[peer], message)

    def reaches(self, peer: str, *, up: bool) -> None:
        """Notify pysyncobj that the connection to ``peer`` opened or closed."""
        (self._onNodeConnected if up else self._onNodeDisconnected)(self._member.nodes[peer])

    def destroy(self) -> None:
        pass


@dataclass(slots=True)
class ReplicaView:
    """Wraps an unmodified pysyncobj node so that the simulation can inspect it like a raftkv replica. The one object
    also stands in for the replica's core, log and snapshot store.
    """

    member: StockMember
    engine_: SyncObj
    halted: str = ""
    is_pending: bool = False
    peers: tuple[str, ...] = ()
    """The peers receiving a snapshot. Always empty, because the engine does not expose them."""
    is_receiving: bool = False
    installed_total: int = 0
    elections: int = 0
    target: str = ""
    """The leadership transfer target. Always empty, because the engine does not track one."""

    @property
    def core(self) -> ReplicaView:
        return self

    engine = log = snapshots = sender = receiver = election = transfer = core

    @property
    def counters(self) -> dict[str, int]:
        return {}

    @property
    def is_leader(self) -> bool:
        return bool(self.engine_._isLeader())

    @property
    def leader_id(self) -> str:
        leader = self.engine_._getLeader()
        return "" if leader is None else str(leader.id)

    @property
    def term(self) -> int:
        return int(self.engine_.raftCurrentTerm)

    @property
    def applied(self) -> int:
        return int(self.engine_.raftLastApplied)

    @property
    def committed(self) -> int:
        return max(int(self.engine_.raftCommitIndex), self.applied)

    @property
    def last_index(self) -> int:
        return int(self.engine_._SyncObj__raftLog[-1][1])

    def role(self) -> str:
        return ("follower", "candidate", "leader")[int(self.engine_.getStatus()["state"])]

    def receive(self, peer: str, message: Message) -> None:
        """Deliver a message from ``peer``. Like pysyncobj's own thread, log any exception and continue."""
        self._ignoring_errors(self.member.wire.arrived, peer, message)

    def rest(self) -> bool:
        """Return False: pysyncobj needs every tick."""
        return False

    def advance(self) -> bool:
        """Return True: pysyncobj does all its work in a tick."""
        return True

    def tick(self) -> None:
        self._ignoring_errors(self.engine_.doTick, 0.0)

    def _ignoring_errors(self, work: Callable[..., Any], *args: object) -> None:
        try:
            work(*args)
        except Exception as error:  # noqa: BLE001 -- pysyncobj continues after any exception
            self.member.world.note("exception", self.member.id, f"{type(error).__name__}: {error}")


class StockMember(SimMember):
    """A simulated node that runs unmodified pysyncobj, without raftkv's safety mechanisms."""

    registers = False
    view: ReplicaView
    wire: StockTransport
    stock_checks: StockChecker

    def __init__(self, world: StockSimulation, node_id: str, peers: list[str]) -> None:
        super().__init__(world, node_id, peers)
        self.stock_checks = world.stock_checks
        self.nodes = {peer: Node(peer) for peer in peers if peer != node_id}
        self.directory = world.directory / node_id
        self.directory.mkdir()
        self._written_back: dict[str, bytes] = {}
        self._last_clock_read = 0.0

    def _boot(self) -> None:
        self.machine = StateMachine()
        profile = self.world.profile
        conf = SyncObjConf(
            autoTick=False,
            journalFile=str(self.directory / "journal"),
            fullDumpFile=str(self.directory / "dump"),
            useFork=False,
            logCompactionMinEntries=profile.snapshot_entries,
        )
        self.wire = StockTransport(self)
        self.state = State(self)
        others = [self.nodes[peer] for peer in sorted(self.nodes)]
        engine = SyncObj(Node(self.id), others, conf, consumers=[self.state], transport=self.wire)
        self.view = ReplicaView(self, engine)
        self.replica, self.log = cast("SimReplica", self.view), cast("TimedLog", self.view)
        self.world.checks.on_boot(self)
        self.later(WRITE_BACK_S, self._write_back)

    def _write_back(self) -> None:
        self._written_back = {path.name: path.read_bytes() for path in self.directory.iterdir()}
        self.later(WRITE_BACK_S, self._write_back)

    def crash(self, *, power: bool) -> None:
        super().crash(power=power)
        self.view.engine_.destroy()
        if power:
            for path in self.directory.iterdir():
                path.unlink()
            for name, content in self._written_back.items():
                (self.directory / name).write_bytes(content)

    def monotonic(self) -> float:
        self._last_clock_read = max(self._last_clock_read, super().monotonic()) + CLOCK_STEP_S
        return self._last_clock_read

    def _tick(self) -> None:
        self._tick_pending = False
        self.view.tick()

    def link(self, peer: str, *, up: bool) -> None:
        self.call(lambda: self.wire.reaches(peer, up=up))
        self.schedule_tick()

    def propose(self, group: bytes, done: Done) -> None:
        self._order(group, lambda result, error: done(None if error is not None else result[0], error))

    def read(self, command: list[bytes], done: Done, _consistency: Consistency = LINEARIZABLE) -> None:
        """Read through the log, which satisfies every consistency mode."""
        group = encode_group(Group(PLAIN, 0, 1, encode_command(command)))
        self._order(group, lambda result, error: done(None if error is not None else result[0][0], error))

    def _order(self, group: bytes, done: Done) -> None:
        """Replicate the request ``group`` through pysyncobj and pass its result to ``done``. If pysyncobj does not
        reply within the request timeout, the outcome is unknown.
        """
        reply = self._track_request(done)

        def on_result(result: object, reason: int) -> None:
            if reason == FAIL_REASON.SUCCESS:
                reply(result, None)
            else:
                make = _ERRORS.get(reason)
                reply(None, make() if make else UnknownOutcomeError(f"the engine says {reason}"))

        entry = header(max(self.wall_ms(), self.machine.stamp_ms)) + group
        self.call(lambda: self.state.order(entry, callback=on_result))
        self.later(self.world.timing.request_s, reply, None, UnknownOutcomeError("no answer in time"))
        self.schedule_tick()

    knows_time = False

    def keep_time(self) -> None:
        """Do nothing, because a node with unmodified pysyncobj does not run the server's periodic work for
        key expiry.
        """

    def transfer_leadership(self, target: str) -> None:
        self.later(0.0, self.view.engine_.transferLeadership, self.nodes[target])


class StockChecker(InvariantChecker):
    """Checks Raft invariants of unmodified pysyncobj nodes, limited to the invariants that can be observed without
    inspecting messages.
    """

    def applies(self, member: StockMember, index: int, entry: bytes) -> None:
        """Check an entry that is about to be applied."""
        value = (0, zlib.crc32(entry))
        if self._committed.setdefault(index, value) != value:
            raise Violation(
                "state machine safety",
                f"{member.id} applies an entry {index} that differs from the one already applied",
            )
        self.highest = max(self.highest, index)

    def after_step(self, member: SimNode) -> None:
        view = cast("StockMember", member).view
        if not view.is_leader or self._leading.get(member.id) == view.term:
            return
        self._leading[member.id] = view.term
        self.elections += 1
        self.on_leader(member, view.term)
        other = self.leaders.setdefault(view.term, member.id)
        if other != member.id:
            raise Violation("two leaders", f"{other} and {member.id} in term {view.term}")


class StockSimulation(Simulation):
    """A simulation of nodes that run unmodified pysyncobj. Only faults that pysyncobj is designed to tolerate are
    injected.
    """

    allows_late_writes = True  # the engine keeps commands in a queue until there is a leader
    stock_checks: StockChecker

    def __init__(
        self, seed: int, profile: Profile, nodes: int, only_faults: frozenset[int] | None, directory: Path
    ) -> None:
        self.directory = directory
        kept = {kind: weight for kind, weight in profile.faults.items() if kind not in LEFT_OUT}
        adapted = replace(profile, faults=kept, reserve=0, loss=0.0, duplicates=0.0, reorder=0.0)
        super().__init__(seed, adapted, nodes, only_faults)
        self.trace = StockTrace()

    def make_checks(self) -> InvariantChecker:
        self.stock_checks = StockChecker(self.on_leader)
        return self.stock_checks

    def make_member(self, node_id: str) -> SimMember:
        return StockMember(self, node_id, self.ids)


class StockTrace(Trace):
    """The event trace of a simulation of unmodified pysyncobj, whose messages are dictionaries."""

    def message(self, now_s: float, source: str, target: str, message: Message) -> None:
        fields = cast("dict[str, Any]", message)
        text = " ".join(f"{name}={_short(value)}" for name, value in fields.items() if name != "type")
        self.note(now_s, str(fields["type"]), f"{source} > {target}", text)


def _short(value: object) -> str:
    """Format a field of a pysyncobj message for the trace.

    Lists and bytes are shown only by their length, because snapshot data contains a timestamp that would make traces
    differ between runs.
    """
    if isinstance(value, list | tuple | bytes):
        return f"[{len(value)}]"
    return str(value)


def simulate_stock(
    seed: int, profile: Profile, nodes: int, only_faults: frozenset[int] | None = None, *, lines: int = 0
) -> Result:
    """Run one simulation of unmodified pysyncobj, like :func:`chaos.sim.simulation.simulate`."""
    with TemporaryDirectory() as directory:
        return run_checked(lambda: StockSimulation(seed, profile, nodes, only_faults, Path(directory)), lines)
