"""The cluster that golden scripts drive: its network, disks and clocks advance only on command.

The nodes are the simulation's (:class:`chaos.sim.cluster.member.SimMember`), with the production replica, state
machine, log and snapshot store, but nothing around them is random. A sent message stays in
:attr:`ManualNetwork.flights` until it is delivered or dropped. Each node has its own clock. A sync completes
immediately unless the disk is stalled, and a power cut loses everything unsynced. The invariant checks record
violations instead of ending the run, so a script can show the consequences of disabling a safety mechanism
(:mod:`chaos.sim.faults.guards`).
"""

from __future__ import annotations

import heapq
import math
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Any, Final, TypeVar, cast

from msgspec import structs

from chaos.disk import Disk
from chaos.sim.checkers.invariants import InvariantChecker, Violation
from chaos.sim.cluster.member import WALL_EPOCH_MS, Environment, SimMember
from chaos.sim.cluster.network import not_admitted
from chaos.sim.cluster.node import Node
from chaos.sim.cluster.scheduler import START_S
from chaos.sim.profiles import Profile
from raftkv.consensus.core import Timing
from raftkv.consensus.membership.configuration import CONFIGURATION, Configuration
from raftkv.consensus.snapshots import sender
from raftkv.consensus.transport.messages import AppendEntries, AppendReply, Message, SnapshotAck, SnapshotChunk
from raftkv.errors import RaftKVError
from raftkv.machine.batch import OPEN, PLAIN, Group, SessionRequest, encode_group, groups
from raftkv.protocol.encoder import encode_command
from raftkv.replicator import Add, Promote, Remove

INSTANT_S: Final = 0.0005
"""Work due within this time of an event, such as a tick or a sync, runs as part of that event."""
INSTANT_CALLS_MAX: Final = 200
"""The limit on callbacks per instant, because a node waiting for a stalled disk may tick indefinitely."""
STALLED: Final = math.inf
CLIENT_S: Final = 1.0
"""The time within which replies reach clients, on a clock separate from the nodes' clocks."""
SESSION_TTL_MS: Final = 100_000_000_000
PROFILE: Final = Profile("script", "no random faults", snapshot_entries=1 << 30, retain_bytes=0)
HIDDEN_FIELDS: Final = frozenset({"sequence", "round", "request", "now_ms", "data", "offset", "total_bytes", "seal"})
"""Message fields hidden from script output: they only match replies to requests, or depend on the compressor
version.
"""

_Item = TypeVar("_Item")


class LoseUnsynced(Random):
    """A random generator that makes :meth:`chaos.disk.Disk.power_cut` lose all unsynced data."""

    def choice(self, seq: Sequence[_Item]) -> _Item:  # type: ignore[override]  # the base class accepts a wider type
        return seq[0]

    def randrange(self, start: int, _stop: int | None = None, _step: int = 1) -> int:
        return min(start, 0)


class ManualClock:
    """A manually advanced clock with a queue of timers."""

    def __init__(self) -> None:
        self.now = START_S
        self._order = 0
        self._queue: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []

    def after(self, delay_s: float, work: Callable[..., None], *args: object) -> None:
        """Call ``work(*args)`` in ``delay_s`` seconds."""
        self._order += 1
        heapq.heappush(self._queue, (self.now + delay_s, self._order, work, args))

    def settle(self) -> None:
        """Run the timers that are due now or almost now (within ``INSTANT_S``), without advancing the clock. This
        includes timers that are scheduled during the call. At most ``INSTANT_CALLS_MAX`` timers run.
        """
        for _ in range(INSTANT_CALLS_MAX):
            if not self._queue or self._queue[0][0] > self.now + INSTANT_S:
                return
            _, _, work, args = heapq.heappop(self._queue)
            work(*args)

    def run(self, seconds: float) -> None:
        """Advance the clock by ``seconds``, running due timers."""
        end = self.now + seconds
        while self._queue and self._queue[0][0] <= end:
            due, _, work, args = heapq.heappop(self._queue)
            self.now = max(self.now, due)
            work(*args)
        self.now = end


@dataclass(eq=False, slots=True)
class InFlight:
    """A message in flight."""

    source: str
    target: str
    message: Message
    held: bool = False
    """Whether the message is delivered only when a script selects it with ``held``."""
    lost: bool = False

    @property
    def kind(self) -> str:
        return kind_of(self.message)

    def __str__(self) -> str:
        return f"{self.source} -> {self.target} {describe(self.message)}" + " (lost)" * self.lost


class ManualNetwork:
    """Replaces :class:`chaos.sim.cluster.network.Network`. Messages arrive only when a script delivers them."""

    def __init__(self, stage: ScriptedCluster) -> None:
        self._stage = stage
        self.flights: list[InFlight] = []
        self.cuts: set[tuple[str, str]] = set()
        self._closed: set[tuple[str, str]] = set()
        """The directions in which the handshake failed, so that nothing can be sent."""

    def send(self, source: str, target: str, message: Message) -> bool:
        """Put a message in flight. It is silently lost if a partition separates the nodes."""
        if not self._stage.members[target].up or (source, target) in self._closed:
            return False
        flight = InFlight(source, target, message, lost=(source, target) in self.cuts)
        if not flight.lost:
            self.flights.append(flight)
        self._stage.sent.append(flight)
        return True

    def partition(self, sides: list[list[str]]) -> None:
        """Partition the nodes into ``sides``. Messages in flight between sides are lost unless the script has delayed
        them with ``hold``.

        A node on two sides is connected to both. This replaces any earlier partition, and healed connections are
        reopened.
        """
        before, named = self.cuts, {item for side in sides for item in side}
        self.cuts = {(a, b) for a in named for b in named if a != b and not any({a, b} <= {*side} for side in sides)}
        self.flights = [
            flight for flight in self.flights if flight.held or (flight.source, flight.target) not in self.cuts
        ]
        for source, target in sorted(before - self.cuts):
            if source < target:
                self._link(source, target, up=False)
                self._link(target, source, up=False)
                self.redial(source, target)

    def dial_all(self, source: str) -> None:
        """Open the connections to and from a newly started node."""
        for peer in self._stage.members:
            if peer != source:
                self.redial(source, peer)

    def redial(self, source: str, target: str) -> None:
        """Open the connections in both directions between two nodes. Both nodes must be running, and at least one must
        be trying to connect to the other. Otherwise the connections stay closed.
        """
        member, other = self._stage.members[source], self._stage.members[target]
        pairs = {(source, target), (target, source)}
        if member.up and other.up and (member.dials(target) or other.dials(source)):
            for pair in sorted(pairs):
                self._link(*pair, up=True)
        else:
            self._closed |= pairs

    def try_again(self, node_id: str) -> None:
        """Retry the failed peer handshakes that involve ``node_id``. A real node also keeps retrying until it is
        admitted or learns that it was removed.
        """
        for pair in sorted(pair for pair in self._closed if node_id in pair):
            self.redial(*pair)

    def process_ended(self, node_id: str) -> None:
        """Drop the messages in flight to a crashed node. Messages that it sent may still arrive."""
        self.flights = [flight for flight in self.flights if flight.target != node_id]
        for peer in self._stage.members:
            if peer != node_id:
                self._link(peer, node_id, up=False)

    def _link(self, source: str, target: str, *, up: bool) -> None:
        member, other = self._stage.members[source], self._stage.members[target]
        if not member.up or (up and (not other.up or (source, target) in self.cuts)):
            return
        self._closed.discard((source, target))
        if up and not_admitted(member, other):
            self._closed.add((source, target))
        else:
            member.link(target, up=up)


class ScriptedMember(SimMember):
    """A node with its own clock and a disk that can be stalled."""

    def __init__(self, stage: ScriptedCluster, node_id: str, peers: list[str]) -> None:
        self.registers = stage.disks
        super().__init__(
            cast("Environment", stage), node_id, peers
        )  # the scripted cluster has every attribute that a node uses
        self.joins = not peers
        self.clock = ManualClock()
        self.stalled = False
        self._syncs: list[tuple[int, Callable[..., Any], tuple[Any, ...]]] = []

    @staticmethod
    def _new_disk(_seed: str) -> Disk:
        disk = Disk(LoseUnsynced())
        disk.make_dir("data")
        return disk

    def _on_configuration(self, configuration: Configuration) -> None:
        super()._on_configuration(configuration)
        self.later(0.0, cast("ManualNetwork", self.world.network).try_again, self.id)

    def monotonic(self) -> float:
        return self.clock.now

    def wall_ms(self) -> int:
        return WALL_EPOCH_MS + int(self.clock.now * 1000)

    def fsync_s(self) -> float:
        return STALLED if self.stalled else 0.0

    def snapshot_s(self) -> float:
        return 0.0

    def charge(self, seconds: float) -> None:
        """Do nothing. The random simulation uses this to keep a node busy for ``seconds``, as during a disk sync. In a
        scripted cluster such work takes no time.
        """

    def later(self, delay_s: float, work: Callable[..., Any], *args: object) -> None:
        if delay_s == STALLED:
            self._syncs.append((self.incarnation, work, args))
        else:
            self.clock.after(delay_s, self._run_later, self.incarnation, work, args)

    def sync(self) -> bool:
        """Complete the sync in progress. Return False if there is none."""
        syncs, self._syncs = self._syncs, []
        for incarnation, work, args in syncs:
            self._run_later(incarnation, work, args)
        return bool(syncs)

    def crash(self, *, power: bool) -> None:
        self._syncs.clear()
        self.stalled = False
        super().crash(power=power)

    def arrive(self, source: str, message: Message) -> None:
        """Deliver a message to this node."""
        self.call(self.replica.receive, source, message)
        if self.up:
            self.schedule_tick()

    def state(self) -> str:
        """Describe the node in one line: role, term, vote, last entry (index/term) and commit index."""
        if not self.up:
            return "down"
        core, log = self.replica.core, self.log
        if core.halted:
            return f"halted: {core.halted}"
        member = self.replica.membership.latest.get(self.id)
        role = "non-member" if member is None else str(core.engine.role()) if member.voter else "learner"
        leader = core.engine.leader_id
        following = f" {'following' if member is None else 'of'} {leader}" if leader not in ("", self.id) else ""
        parts = [f"{role}{following}", f"term {core.term}"]
        if log.hard_state.voted_for:
            parts.append(f"voted {log.hard_state.voted_for}")
        durable = self.durable_index()
        parts.append(f"last {log.last_index}/{log.last_term}" + (f" (durable {durable})" * (durable < log.last_index)))
        parts.append(f"commit {core.committed}" + (f" (applied {core.applied})" * (core.applied < core.committed)))
        if self.replica.membership.index:
            parts.append(f"voters {' '.join(core.voters)}")
        if self.replica.snapshots.index:
            parts.append(f"snapshot {self.replica.snapshots.index}")
        return ", ".join(parts)


class RecordingChecker(InvariantChecker):
    """Runs the invariant checks, but records each violation once and lets the script continue."""

    def __init__(self, stage: ScriptedCluster) -> None:
        super().__init__()
        self._stage = stage
        self._recorded: set[str] = set()

    def record(self, violation: Violation) -> None:
        """Record a violation, unless it has been recorded before."""
        if str(violation) not in self._recorded:
            self._recorded.add(str(violation))
            self._stage.violations.append(f"VIOLATION {violation}")

    def on_send(self, member: Node, peer: str, message: Message) -> None:
        try:
            super().on_send(member, peer, message)
        except Violation as found:
            self.record(found)

    def on_apply(self, member: Node, index: int, entry: bytes) -> None:
        try:
            super().on_apply(member, index, entry)
        except Violation as found:
            self.record(found)

    def after_step(self, member: Node) -> None:
        try:
            super().after_step(member)
        except Violation as found:
            self.record(found)


@dataclass(slots=True)
class ScriptedCluster:
    """The cluster that a golden script drives, with the events since the last :meth:`report`. Use the cluster only
    inside :func:`chaos.sim.simulation.pinned`, a context manager that patches globals for determinism.
    """

    nodes: int
    disks: bool = False
    """Whether nodes register their disk ids and addresses with the cluster."""
    label: str = "script"
    timing: Timing = field(default_factory=Timing)
    profile: Profile = PROFILE
    scheduler: ManualClock = field(default_factory=ManualClock)
    members: dict[str, ScriptedMember] = field(default_factory=dict)
    violations: list[str] = field(default_factory=list)
    checks: RecordingChecker = field(init=False)
    network: ManualNetwork = field(init=False)
    sent: list[InFlight] = field(default_factory=list)
    """The messages sent since the last report."""
    _replies: list[str] = field(default_factory=list)
    _states: dict[str, str] = field(default_factory=dict)
    _sessions: dict[str, bytes] = field(default_factory=dict)
    _acknowledged: dict[str, list[str]] = field(default_factory=dict)
    """The successive acknowledged values of each key, excluding writes with a TTL."""
    _gone: set[str] = field(default_factory=set)
    """Keys that a read found missing and that have not been set since."""

    def __post_init__(self) -> None:
        self.checks, self.network = RecordingChecker(self), ManualNetwork(self)
        ids = [f"n{number}" for number in range(1, self.nodes + 1)]
        for node_id in ids:
            self.members[node_id] = self.make_member(node_id, ids)
        for member in self.members.values():
            member.start()
        self.settle()

    def make_member(self, node_id: str, peers: list[str]) -> ScriptedMember:
        """Create a node without starting it."""
        return ScriptedMember(self, node_id, peers)

    # -- events
    def note(self, kind: str, where: str, text: str) -> None:
        """Discard an event of the simulation's trace. A scripted run needs no trace, because its output shows what
        happens.
        """

    def power_cut(self, member: SimMember) -> None:
        """Crash ``member`` and lose its unsynced data. Called when a simulated power cut hits during a file
        operation.
        """
        member.crash(power=True)

    def settle(self) -> None:
        """Run the nodes' due work and deliver replies to clients, without advancing any node's clock."""
        for member in self.members.values():
            if member.up:
                member.clock.settle()
        self.scheduler.run(CLIENT_S)

    def deliver(self, flight: InFlight) -> None:
        """Deliver a message in flight."""
        self.network.flights.remove(flight)
        self.members[flight.target].arrive(flight.source, flight.message)
        self.settle()

    def report(self, *, messages: bool = True) -> list[str]:
        """Return what changed since the last call: states, messages sent, replies to clients and violations."""
        changed: dict[str, list[str]] = {}
        for node_id, member in self.members.items():
            state = member.state()
            if self._states.get(node_id) != state:
                self._states[node_id] = state
                changed.setdefault(state, []).append(node_id)
        lines = [f"{','.join(nodes)} {state}" for state, nodes in changed.items()]
        if messages:
            lines += counted(map(str, self.sent))
        lines += self._replies + self.violations
        self.sent, self._replies, self.violations = [], [], []
        return lines

    # -- clients
    def open_session(self, node_id: str, name: str) -> None:
        """Open a client session, which later requests refer to by ``name``."""

        def done(result: Any, error: RaftKVError | None) -> None:
            if error is None:
                self._sessions[name] = bytes.fromhex(bytes(result).decode())
            self._replies.append(f"{node_id} replies to open {name}: {'OK' if error is None else outcome(error)}")

        self.members[node_id].propose(encode_group(Group(OPEN, 0, 0, b"", numbers=(SESSION_TTL_MS,))), done)
        self.settle()

    def propose(self, node_id: str, words: list[str], session: str, sequence: int) -> None:
        """Submit a write. In a session, ``sequence`` is its request number."""
        run = SessionRequest(self._sessions[session], sequence, sequence - 1) if session else None

        def done(result: Any, error: RaftKVError | None) -> None:
            if error is None and words[0] == "SET":
                self._gone.discard(words[1])
                if len(words) == 3:
                    self._acknowledged.setdefault(words[1], []).append(words[2])
            reply = format_reply(result[0]) if error is None else outcome(error)
            self._replies.append(f"{node_id} replies to {' '.join(words)}: {reply}")

        data = encode_command([word.encode() for word in words])
        self.members[node_id].propose(encode_group(Group(PLAIN, 0, 1, data, run=run)), done)
        self.settle()

    def join(self, node_id: str) -> None:
        """Start a node that is not yet a member, connected to all other nodes."""
        self.members[node_id] = ScriptedMember(self, node_id, [])
        self.members[node_id].start()
        self.settle()

    def change(self, node_id: str, change: Add | Promote | Remove) -> None:
        """Request a membership change on ``node_id``."""
        member = self.members[node_id]
        done = self._operator(node_id, f"{type(change).__name__.lower()} {change.node_id}")
        member.call(member.replica.membership.change, change, lambda _, error: done(error))
        self.settle()

    def transfer(self, node_id: str, target: str) -> None:
        """Request a leadership transfer on ``node_id``."""
        member = self.members[node_id]
        member.call(member.replica.transfer.start, target, self._operator(node_id, f"transfer {target}"))
        member.schedule_tick()
        self.settle()

    def _operator(self, node_id: str, request: str) -> Callable[[RaftKVError | None], None]:
        def done(error: RaftKVError | None) -> None:
            text = "done" if error is None else f"{outcome(error)}: {error.message}"
            self._replies.append(f"{node_id} replies to {request}: {text}")

        return done

    def read(self, node_id: str, words: list[str]) -> None:
        """Submit a linearizable read, and record a violation if the result is stale.

        Two results count as violations: a value older than the last acknowledged write, and a value for a key that an
        earlier read found missing.
        """
        was_gone = words[1] in self._gone
        replaced = self._acknowledged.get(words[1], [])[:]
        current = replaced.pop() if replaced else None

        def done(result: object, error: RaftKVError | None) -> None:
            reply = format_reply(result) if error is None else outcome(error)
            self._replies.append(f"{node_id} replies to {' '.join(words)}: {reply}")
            if error is None and current is not None and reply in (*replaced, "nil"):
                self.checks.record(
                    Violation("stale read", f"{node_id} returned {reply} after {current} was acknowledged")
                )
            if error is None and result is None:
                self._gone.add(words[1])
            elif error is None and was_gone:
                self.checks.record(
                    Violation("came back", f"{node_id} returned {reply} after {words[1]} was read as missing")
                )

        self.members[node_id].read([word.encode() for word in words], done)
        self.settle()

    def peek(self, node_id: str, words: list[str]) -> str:
        """Run a read directly on the node's local state, without a barrier."""
        member = self.members[node_id]
        return format_reply(member.query([word.encode() for word in words], member.machine.stamp_ms))


# -- formatting
def counted(lines: Iterable[str]) -> list[str]:
    """Deduplicate lines, appending a count to repeated ones."""
    return [line if count == 1 else f"{line} ({count} times)" for line, count in Counter(lines).items()]


def kind_of(message: Message) -> str:
    """Return the message's kind as scripts spell it, such as ``append-entries``."""
    name = type(message).__name__
    return "".join(f"-{item.lower()}" if item.isupper() else item for item in name).lstrip("-")


def describe(message: Message) -> str:
    """Format a message's kind and fields, with log positions as index/term.

    An append reply shows the follower's match index, a rejection with the index to probe next (``hint``), or ``alive``
    if it only answers a heartbeat.
    """
    kind = kind_of(message)
    if isinstance(message, AppendEntries):
        entries = " ".join(f"{index}/{term}" for _, index, term in message.entries)
        after = f"after {message.prev_index}/{message.prev_term}"
        return f"{kind} term {message.term} {after}: {entries or 'no entries'}, commit {message.commit}"
    if isinstance(message, AppendReply):
        last = message.next_index - 1
        verdict = f"match {last}" if message.success else f"rejected, hint {last}" if message.reset else "alive"
        return f"{kind} term {message.term} {verdict}"
    if isinstance(message, SnapshotChunk):
        last = message.offset + len(message.data) == message.total_bytes
        end = " (last chunk)" * last
        return f"{kind} term {message.term} snapshot {message.index}/{message.last_term} offset {message.offset}{end}"
    if isinstance(message, SnapshotAck):
        whole = message.offset % sender.CHUNK_BYTES == 0
        verdict = "installed" if message.installed else "damaged" if message.damaged else "in progress"
        return f"{kind} term {message.term} index {message.index} {verdict}" + f", offset {message.offset}" * whole
    shown_fields = {name: value for name, value in structs.asdict(message).items() if name not in HIDDEN_FIELDS}
    if "last_index" in shown_fields:
        shown_fields["last"] = f"{shown_fields.pop('last_index')}/{shown_fields.pop('last_term')}"
    if "index_term" in shown_fields:
        shown_fields["index"] = f"{shown_fields['index']}/{shown_fields.pop('index_term')}"
    words = [name if value is True else f"{name} {value}" for name, value in shown_fields.items() if value is not False]
    return " ".join([kind, *words])


def entry_text(payload: bytes) -> str:
    """Format the commands of a log entry."""
    if payload[0] == CONFIGURATION:
        return f"members {Configuration.decode(payload, 0).describe_members()}"
    if payload[0]:
        return "no-op"
    found = []
    for group in groups(payload):
        words = " ".join(word.decode() for word in bytes(group.data).split(b"\r\n")[2::2])
        found.append("open a session" if group.kind == OPEN else words)
    return "; ".join(found)


def format_reply(value: Any) -> str:
    """Format a reply as a client would print it."""
    if value is None:
        return "nil"
    if isinstance(value, bytes):
        return value.decode().strip().lstrip("+:")
    return str(value)


def outcome(error: RaftKVError) -> str:
    """Format an error as its code followed by ``not applied`` or ``indeterminate``."""
    return f"{error.code}, {'not applied' if error.definite else 'indeterminate'}"
