"""A simulated node's end of a client connection: RESP commands in, RESP replies out.

It stands in for :mod:`raftkv.server.connections`, which needs an event loop, and knows only the commands that the
workloads make the client send. The production redirector decides what replaces a refusal.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from types import SimpleNamespace
from typing import Any, Final, cast

from chaos.sim.cluster.member import SimMember
from chaos.sim.cluster.node import Done
from chaos.sim.shards.group import ShardNode, client_address
from chaos.sim.workloads.clients import SESSION_TTL_MS
from raftkv.client.key_slots import slots_of
from raftkv.commands.registry import Argv, lookup
from raftkv.errors import BusyError, RaftKVError
from raftkv.machine.batch import OPEN, PLAIN, TXN, WATCH, Group, SessionRequest, WatchedKey, commands_in, encode_group
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.protocol.parser import parse_commands
from raftkv.server.blocking import BlockedRequest, EncodedReply, Recipient
from raftkv.server.client_state import is_stored, slot_of_reply
from raftkv.server.commands.slots import raft_slots
from raftkv.server.connections import MovedError
from raftkv.server.context import ServerContext
from raftkv.server.telemetry import Where

LATE_MAX_S: Final = 1.5
"""The longest delay of a request on its way to the log."""
_OK: Final = b"+OK\r\n"
_DISK_FULL: Final = (b"-NOSPACE", b"-EXECABORT Transaction discarded because of: NOSPACE")

Respond = Callable[[bytes | None], bool]
"""Receives the replies to a payload, or None if the connection broke. Returns whether the client has read them."""
_Reply = Callable[[bytes], bool]
_Submit = Callable[[Callable[[Any, RaftKVError | None], bool]], None]


class Connection:
    """Runs the commands of one connection, one at a time.

    ``lag`` is subtracted from the acknowledged sequence numbers, as if the client had other requests in flight.
    """

    redirects = True
    recipient, lock = Recipient.CLIENT, b""

    def __init__(self, node: ShardNode, lag: int) -> None:
        self.node = node
        self._lag = lag
        self._incarnation = node.incarnation
        self._id = next(node.connection_ids)
        self.database = 0
        self._queued: list[Argv] | None = None
        self._watches: tuple[WatchedKey, ...] = ()
        self._has_blocked = self._is_closed = False

    @property
    def is_alive(self) -> bool:
        """Whether the process that accepted the connection still serves."""
        return self.node.incarnation == self._incarnation and self.node.is_serving

    def close(self) -> None:
        """Close the client's end. Commands that are on their way still run."""
        self._is_closed = True
        if self._has_blocked and self.node.up and self.node.incarnation == self._incarnation:
            self.node.later(0.0, self.node.server.blocked_clients.release, self._id)

    def abandon(self, _where: Where, error: Exception) -> None:
        raise error

    def receive(self, payload: bytes, respond: Respond) -> None:
        """Run the commands in ``payload``, and call ``respond`` once with all replies."""
        commands, replies = deque(parse_commands(payload)), list[bytes]()

        def advance(reply: bytes) -> bool:
            replies.append(reply)
            while self.is_alive and commands:
                if (immediate := self._run(commands.popleft(), advance)) is None:
                    return True
                replies.append(immediate)
            return respond(b"".join(replies) if self.is_alive else None)

        advance(b"")

    # -- commands
    def _run(self, argv: Argv, reply: _Reply) -> bytes | None:
        """Return the command's reply, or return None and pass it to ``reply`` later."""
        run = None
        match argv:
            case [b"RAFT.SESSION", b"RUN", session, sequence, acknowledged, *argv]:
                run = SessionRequest(
                    bytes.fromhex(session.decode()), int(sequence), max(0, int(acknowledged) - self._lag)
                )
        match argv:
            case [b"HELLO", *_]:
                return encode({}, 3)
            case [b"SELECT", database]:
                self.database = int(database)
                return _OK
            case [b"RAFT.STATUS", *_]:
                return encode(self._status(), 3)
            case [b"RAFT.SLOTS", *_]:
                return encode(raft_slots(self._context(), argv), 3)
            case [b"MULTI"]:
                self._queued = []
                return _OK
            case [b"EXEC"]:
                queued, watches, self._queued, self._watches = self._queued or [], self._watches, None, ()
                self._log(Group(TXN, self.database, len(queued), encode_commands(queued), watches, run), reply)
            case _ if self._queued is not None:
                self._queued.append(argv)
                return b"+QUEUED\r\n"
            case [b"RAFT.SESSION", b"OPEN"]:
                self._log(Group(OPEN, 0, 0, b"", numbers=(SESSION_TTL_MS,)), reply)
            case [b"WATCH", *keys]:
                self._log(Group(WATCH, self.database, 1, encode_commands([keys])), partial(self._watched, keys, reply))
            case [b"BLPOP", *_]:
                self._route([argv], partial(self._block, argv, run), run, reply)
            case _ if run is None and not lookup(argv).write:
                self._route([argv], partial(self._read, argv), None, reply)
            case _:
                self._log(Group(PLAIN, self.database, 1, encode_commands([argv]), run=run), reply)
        return None

    def _status(self) -> dict[bytes, Any]:
        replica, shards = self.node.replica, self.node.machine.shards
        status: dict[bytes, Any] = {
            b"role": b"leader" if replica.core.is_leader else b"follower",
            b"leader": client_address(replica.leader_id).encode() if replica.leader_id else b"",
            b"client_addresses": [client_address(peer.node_id).encode() for peer in replica.membership.latest.members],
        }
        if shards.directory_number is not None:
            status |= {b"shard": shards.directory_number, b"sharded_cluster": shards.directory.id.encode()}
        return status

    def _context(self) -> ServerContext:
        """Return as much of a server as RAFT.SLOTS uses."""
        return cast("ServerContext", SimpleNamespace(node=self.node, client=SimpleNamespace(db=self.database)))

    def _watched(self, keys: Argv, reply: _Reply, index: bytes) -> bool:
        if not index.startswith(b":"):
            return reply(index)
        self._watches += tuple(WatchedKey(self.database, key, int(index[1:])) for key in keys)
        return reply(_OK)

    def _read(self, argv: Argv, done: Callable[[Any, RaftKVError | None], Any]) -> None:
        assert not self.database, "simulated nodes read only database 0"
        self.node.read(argv, done)

    def _block(
        self, argv: Argv, run: SessionRequest | None, done: Callable[[EncodedReply | None, RaftKVError | None], bool]
    ) -> None:
        if not self._is_closed:
            self._has_blocked = True
            request = BlockedRequest(argv, self.database, round(1000 * float(argv[-1])), done, lambda: None, run)
            request.recipient, request.lock = self.recipient, self.lock
            self.node.call(self.node.server.blocked_clients.block, self._id, request)

    def _log(self, group: Group, reply: _Reply) -> None:
        node = self.node

        def submit(done: Callable[[Any, RaftKVError | None], Any]) -> None:
            def applied(result: Any, error: RaftKVError | None) -> None:
                done(result[0] if group.kind == PLAIN and isinstance(result, list) else result, error)

            self._forward(group, applied)

        def on_reply(encoded: bytes) -> bool:
            if group.run is not None and encoded.startswith((b"-MOVED", b"-TRYAGAIN")) and node.group.storming:
                # An earlier attempt at a refused request is the most dangerous late message, so there always is one.
                node.later(LATE_MAX_S * node.rng.random(), self._forward, group, lambda _result, _error: None)
            return reply(encoded)

        self._route(commands_in(group), submit, group.run, on_reply)

    def _forward(self, group: Group, done: Done) -> None:
        """Propose at the leader. A follower that cannot reach one refuses the request itself."""
        node = self.node
        leader = node.others.get(node.replica.leader_id, node)
        is_reachable = leader is not node and leader.up and node.group.network.reaches(node.id, leader.id)
        node.scheduler.after(0.0, _propose, leader if is_reachable else node, group, done)

    # -- refusals
    def _route(self, commands: Sequence[Argv], submit: _Submit, run: SessionRequest | None, reply: _Reply) -> None:
        """Submit a request. If the shard refuses its slot, redirect the client or submit the request again."""
        redirector = self.node.redirector
        deadline = redirector.deadline()
        for key in (key for argv in commands for key in argv[1:2]):  # stands in for the sampler
            self.node.control.load.record(self.database, key, 1)

        def done(result: Any, error: RaftKVError | None) -> bool:
            encoded = result[0] if error is None and isinstance(result, tuple) else encode(error or result, 2)
            if not self.is_alive:
                return reply(encoded)
            if encoded.startswith(_DISK_FULL):
                # The workloads need definite outcomes, so make the client retry until there is space. A session has
                # stored this reply, and only a redirect makes the client take a new sequence number.
                retry = (
                    BusyError("a disk is full")
                    if run is None
                    else MovedError(f"{min(slots_of(commands), default=0)} {client_address(self.node.id)}")
                )
                return reply(encode(retry, 2))
            if (slot := slot_of_reply(encoded)) is None:
                return reply(encoded)
            redirector.resolve(self, [slot], deadline, partial(decided, slot, is_stored(encoded)), commands)
            return True

        def decided(slot: int, stored: bool, verdicts: dict[int, RaftKVError | None]) -> None:
            verdict = (
                verdicts[slot] if run is None else redirector.for_session(self, slot, verdicts[slot], stored=stored)
            )
            if verdict is not None:
                reply(encode(verdict, 2))
            elif not self._is_closed:
                submit(done)

        submit(done)


def _propose(node: SimMember, group: Group, done: Done) -> None:
    if node.up:
        node.propose(encode_group(group), done)
