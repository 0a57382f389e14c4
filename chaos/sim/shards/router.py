"""The cluster client of the sharded workloads, which routes each request by slot and follows the session rules.

A client has one session per shard. It retries a request in doubt at the shard that it was first sent to, whatever the
slot map says by then. Only a refusal, which that shard has stored as the request's reply, lets it send the request anew.

A client abandons an attempt that takes too long. The abandoned attempt may still arrive, long after the retry.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from random import Random
from typing import Any, Final, Protocol

from chaos.sim.checkers.invariants import Violation
from chaos.sim.cluster.node import Done
from chaos.sim.cluster.scheduler import Scheduler
from chaos.sim.shards.group import ShardGroup, ShardNode
from chaos.sim.workloads.clients import SESSION_TTL_MS, resp
from raftkv.errors import RaftKVError
from raftkv.machine.batch import OPEN, PLAIN, TXN, WATCH, Group, SessionRequest, WatchedKey, encode_group
from raftkv.protocol.decoder import ReplyParser, ResponseError
from raftkv.protocol.encoder import encode
from raftkv.server.blocking import BlockedRequest, EncodedReply
from raftkv.store.slots import key_slot

LATENCY_S: Final = 0.0005
LATE_SHARE: Final = 0.05
"""The share of attempts that are delayed while faults are injected."""
LATE_MAX_S: Final = 1.5
LOST_REPLY_SHARE: Final = 0.1
PATIENCE_S: Final = (0.03, 0.1, 0.5)
"""How long a session client waits for an attempt while faults are injected. One is picked per attempt."""
TIMEOUT_S: Final = 2.0
"""How long a client waits otherwise."""
BACKOFF_S: Final = 0.04
ACKNOWLEDGE_LAGS: Final = (0, 100)
"""How many replies a client leaves unacknowledged, as one with other requests in flight does. One is picked per client."""
UNKNOWN: Final = object()
"""The reply to a write whose outcome is unknown."""
REFUSED: Final = object()
"""The reply to a request that is bound to a shard, and that this shard refused."""
REFUSALS: Final = (b"-WRONGSHARD", b"-TRYAGAIN", b"-NOSPACE", b"-EXECABORT Transaction discarded because of: NOSPACE")


class Kind(Enum):
    """How a request is executed."""

    READ = auto()
    LOGGED = auto()
    TRANSACTION = auto()
    WATCH = auto()
    BLOCKING = auto()


@dataclass(slots=True, eq=False)
class Request:
    """One request for the slot of ``key``."""

    key: bytes
    kind: Kind
    commands: Sequence[list[bytes]]
    done: Callable[[Any], None]
    """Called once, with the decoded reply, UNKNOWN or REFUSED."""
    database: int = 0
    watches: tuple[WatchedKey, ...] = ()
    bound_to: ShardGroup | None = None
    """The only shard that may run the request."""


class Cluster(Protocol):
    """The parts of the simulation that a router uses."""

    scheduler: Scheduler
    groups: list[ShardGroup]
    storming: bool

    def group_of(self, number: int) -> ShardGroup: ...


class Router:
    """Sends one request at a time, until it has a reply. Without ``has_sessions``, a write in doubt ends as UNKNOWN."""

    def __init__(self, world: Cluster, rng: Random, *, has_sessions: bool) -> None:
        self._world = world
        self._rng = rng
        self._has_sessions = has_sessions
        self._lag = rng.choice(ACKNOWLEDGE_LAGS)
        self._owners: dict[int, ShardGroup] = {}
        self._leaders: dict[ShardGroup, str] = {}
        self._sessions: dict[ShardGroup, bytes] = {}
        self._sequences: dict[ShardGroup, int] = {}
        self._attempt = 0
        """Counts attempts. Only the newest one's reply is read."""
        self._connection: tuple[ShardNode, int, int] | None = None
        """The connection for blocking commands: node, node incarnation and connection id."""
        self.node = world.groups[0].nodes[0]
        """The node of the newest attempt."""

    # -- routing
    def send(self, request: Request) -> None:
        """Send ``request`` as a new one, to the shard that is believed to own its slot."""
        group = request.bound_to or self._owner(request)
        if not self._has_sessions or request.kind in {Kind.READ, Kind.WATCH}:
            self._try(request, group, None)
        elif group in self._sessions:
            sequence = self._sequences[group] = self._sequences.get(group, 0) + 1
            self._try(request, group, SessionRequest(self._sessions[group], sequence, max(0, sequence - 1 - self._lag)))
        else:
            self._open_session(request, group)

    def retry_in_doubt(self, request: Request, group: ShardGroup, run: SessionRequest) -> None:
        """Repeat a session request that ``group`` may have applied. No other shard would recognize it."""
        self._try(request, group, run)

    def _owner(self, request: Request) -> ShardGroup:
        return self._owners.get(key_slot(request.key), self._world.groups[0])

    def _refresh(self, request: Request, node: ShardNode) -> None:
        """Ask ``node`` which shard owns the slot."""
        slot = key_slot(request.key)
        if node.is_serving and (owner := node.owner(slot)) is not None:
            self._owners[slot] = self._world.group_of(owner)

    def _pick(self, group: ShardGroup, *, leader: bool) -> ShardNode:
        nodes = group.nodes
        hinted = [node for node in nodes if leader and node.id == self._leaders.get(group)]
        return self._rng.choice(hinted or nodes)

    def _forget_leader(self, node: ShardNode) -> None:
        leader = node.replica.leader_id if node.is_serving else ""
        self._leaders[node.group] = "" if leader == node.id else leader

    def _back_off(self, work: Callable[..., None], *args: object) -> None:
        self._world.scheduler.after(BACKOFF_S * (0.1 + self._rng.random()), work, *args)

    def _open_session(self, request: Request, group: ShardGroup) -> None:
        node = self._pick(group, leader=True)

        def opened(identity: Any, _error: RaftKVError | None) -> None:
            if isinstance(identity, bytes):
                self._sessions[group] = bytes.fromhex(identity.decode())
            else:
                self._forget_leader(node)
            self._back_off(self.send, request)

        if node.is_serving:
            node.propose(encode_group(Group(OPEN, 0, 0, b"", numbers=(SESSION_TTL_MS,))), opened)
        else:
            opened(None, None)

    # -- attempts
    def _try(self, request: Request, group: ShardGroup, run: SessionRequest | None) -> None:
        world, rng = self._world, self._rng
        self.node = node = self._pick(group, leader=request.kind not in {Kind.READ, Kind.BLOCKING})
        self._attempt += 1
        attempt = self._attempt
        is_hasty = world.storming and run is not None
        end = partial(self._end, attempt, request, node, run)
        world.scheduler.after(rng.choice(PATIENCE_S) if is_hasty else TIMEOUT_S, partial(end, None, in_doubt=True))
        connection = self._connect(node) if request.kind is Kind.BLOCKING else 0
        is_late = is_hasty and not connection and rng.random() < LATE_SHARE
        delay_s = rng.random() * (LATE_MAX_S if is_late else LATENCY_S)
        if is_hasty and not connection and rng.random() < LOST_REPLY_SHARE:
            end = partial(end, is_lost=True)
        world.scheduler.after(delay_s, self._arrive, request, node, run, connection, end)

    def _arrive(
        self, request: Request, node: ShardNode, run: SessionRequest | None, connection: int, end: Callable[..., bool]
    ) -> None:
        if not node.is_serving:
            end(None, in_doubt=False)
            return

        def on_encoded(reply: EncodedReply | None, error: RaftKVError | None) -> bool:
            return end(reply and reply[0], in_doubt=error is not None and not error.definite)

        def on_result(result: Any, error: RaftKVError | None) -> None:
            if error is None and not isinstance(result, tuple):
                is_pipeline = request.kind is Kind.LOGGED and isinstance(result, list)
                result = (encode(result[0] if is_pipeline else result, 2), b"")
            on_encoded(result, error)

        if request.kind is Kind.BLOCKING:
            (argv,) = request.commands
            blocked = BlockedRequest(argv, request.database, round(1000 * float(argv[-1])), on_encoded, _nothing, run)
            node.call(node.server.blocked_clients.block, connection, blocked)
        else:
            _submit(request, node, run, on_result)

    def _end(
        self,
        attempt: int,
        request: Request,
        node: ShardNode,
        run: SessionRequest | None,
        reply: bytes | None,
        *,
        in_doubt: bool,
        is_lost: bool = False,
    ) -> bool:
        """End an attempt with a RESP2 reply, or without one. Return False if the client had already abandoned it."""
        if is_lost or attempt != self._attempt:
            return False
        self._attempt += 1
        if reply is None:
            self._failed(request, node, run, in_doubt=in_doubt)
        elif not reply.startswith(REFUSALS):
            self._leaders[node.group] = node.replica.leader_id
            request.done(_decode(request, node, reply))
        elif request.bound_to is not None:
            request.done(REFUSED)
        else:
            if run is not None and request.kind is not Kind.BLOCKING and self._world.storming:
                # An earlier attempt at a refused request is the most dangerous late message, so there always is one.
                self._world.scheduler.after(LATE_MAX_S * self._rng.random(), _submit_late, request, node, run)
            self._refresh(request, node)
            self._back_off(self.send, request)
        return True

    def _failed(self, request: Request, node: ShardNode, run: SessionRequest | None, *, in_doubt: bool) -> None:
        self._world.scheduler.after(0.0, self._disconnect)
        self._forget_leader(node)
        self._refresh(request, self._pick(self._rng.choice(self._world.groups), leader=False))
        if run is not None:
            self._back_off(self.retry_in_doubt, request, node.group, run)
        elif in_doubt and request.kind in {Kind.LOGGED, Kind.TRANSACTION}:
            request.done(UNKNOWN)
        else:
            self._back_off(self.send, request)

    # -- connections, which only blocking commands notice
    def _connect(self, node: ShardNode) -> int:
        if self._connection is None or self._connection[:2] != (node, node.incarnation):
            self._disconnect()
            self._connection = (node, node.incarnation, next(node.connection_ids))
        return self._connection[2]

    def _disconnect(self) -> None:
        if self._connection is not None:
            (node, incarnation, number), self._connection = self._connection, None
            if node.up and node.incarnation == incarnation:
                node.later(0.0, node.server.blocked_clients.release, number)


def _submit(request: Request, node: ShardNode, run: SessionRequest | None, done: Done) -> None:
    if request.kind is Kind.READ:
        node.read(request.commands[0], done)
        return
    kind = {Kind.LOGGED: PLAIN, Kind.TRANSACTION: TXN, Kind.WATCH: WATCH}[request.kind]
    data = b"".join(resp(*argv) for argv in request.commands)
    node.propose(encode_group(Group(kind, request.database, len(request.commands), data, request.watches, run)), done)


def _submit_late(request: Request, node: ShardNode, run: SessionRequest) -> None:
    if node.is_serving:
        _submit(request, node, run, lambda _result, _error: None)


def _decode(request: Request, node: ShardNode, reply: bytes) -> Any:
    (value,) = ReplyParser().feed(reply)
    if any(isinstance(item, ResponseError) for item in (value if isinstance(value, list) else [value])):
        raise Violation("reply", f"{request.commands[0]} at {node.id} was answered {reply!r}")
    return value


def _nothing() -> None:
    return None
