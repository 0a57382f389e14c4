"""A simulated shard's end of an upstream connection. It stands in for :mod:`raftkv.server.proxy.receiver`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any, cast

from chaos.sim.cluster.node import Done
from chaos.sim.shards.connection import Connection
from chaos.sim.shards.group import ShardNode
from raftkv.commands.registry import Argv
from raftkv.errors import RaftKVError, UnknownOutcomeError
from raftkv.fast import split_replies
from raftkv.machine.batch import IN_ORDER, OPEN, PLAIN, TXN, Group, SessionRequest
from raftkv.machine.components import control_group
from raftkv.machine.sessions import CLOSE, RENEW, SESSIONS, SessionError
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.protocol.parser import parse_commands
from raftkv.protocol.replies import Raw
from raftkv.server.client_state import error_of, is_stored, slot_of_reply
from raftkv.server.connections import MovedError
from raftkv.server.proxy import Pool, ProxyId, context


class Receiver(Connection, asyncio.Protocol):
    """Runs a proxy's exchanges, each of which arrives whole. ``on_pop`` gets the reply to each blocking pop."""

    redirects = False
    database = 0
    _transport: asyncio.Transport
    _announced: context.Context

    def __init__(self, node: ShardNode, pool: Pool, proxy: ProxyId, on_pop: Callable[[bytes], None]) -> None:
        super().__init__(node, lag=0)
        self._pool, self._proxy, self._on_pop = pool, proxy, on_pop
        self._heartbeats, self._run_id = pool.heartbeats, proxy.run_id
        self._is_popping = self._is_withdrawn = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def connection_lost(self, _exc: Exception | None) -> None:
        self.node.later(0.0, self._heartbeats.unwatch, self._run_id, self._withdraw)
        self.node.later(0.0, self.close)
        self.node.later(0.0, self._note_missing_receipt)

    def _note_missing_receipt(self) -> None:
        if self._has_blocked:  # a profile without blocking commands has no server layer
            self._pool.missing_receipts.on_closed(self._proxy, self.node.server.blocked_clients, self._id)

    def data_received(self, data: bytes) -> None:
        if data == context.RECEIPT:
            self.node.server.blocked_clients.settle(self._id, is_delivered=True)
        else:
            self.node.later(0.0, self._unblock if data == context.UNBLOCK else partial(self._start, data))

    def _start(self, data: bytes) -> None:
        run = None
        if data[0] == context.FRAME_MARK and (frame := context.decode_frame(data)):
            self._announced, data = frame
            self.recipient, self.lock = self._proxy.recipient(self._announced), self._announced.lock
        if data[0] == context.SESSION_MARK and (head := context.decode_session_head(data)):
            run, data = head
        commands = parse_commands(data)
        self._is_popping, self._is_withdrawn = commands[0][0] == b"BLPOP", False
        if self._is_popping and self._run_id:
            self._heartbeats.watch(self._run_id, self._withdraw)
        if self._announced.upkeep is not None:
            self._do_upkeep(self._announced.upkeep)
        elif run is not None:
            self._run_in_session(run, commands, self.node.redirector.deadline())
        else:
            self._queued = [] if self._announced.multi else None
            self.receive(data, self._respond)

    def _unblock(self) -> None:
        self.node.server.blocked_clients.unblock(self._id, lambda _result, _error: None)

    def _withdraw(self) -> None:
        self._is_withdrawn = True
        self.node.later(0.0, self._unblock)

    def _respond(self, replies: bytes | None) -> bool:
        self._heartbeats.unwatch(self._run_id, self._withdraw)
        if replies is None or not self.is_alive or self._transport.is_closing():
            self._transport.close()
            return False
        if self._is_popping:
            self._on_pop(replies)
        self._transport.write(context.WITHDRAWN if self._is_withdrawn and replies in context.NILS else replies)
        return True

    def _forward(self, group: Group, done: Done) -> None:
        """Add the forwarder's timeout, because a proxy has none for its own shard."""
        waiting = [done]

        def end(result: Any, error: RaftKVError | None) -> None:
            if waiting:
                waiting.pop()(result, error)

        self.node.later(self.node.timing.request_s, end, None, UnknownOutcomeError("the leader did not answer"))
        super()._forward(group, end)

    # -- sessions
    def _do_upkeep(self, upkeep: context.Upkeep) -> None:
        def done(reply: Any, error: RaftKVError | None) -> None:
            self._respond(encode(reply, 2) if error is None else context.encode_failure(error))

        if upkeep.open_ttl_ms:
            self._forward(Group(OPEN, 0, 0, b"", numbers=(upkeep.open_ttl_ms,)), done)
        else:
            self._forward(control_group(SESSIONS, CLOSE if upkeep.close else RENEW, *upkeep.close, *upkeep.renew), done)

    def _run_in_session(self, run: SessionRequest, commands: list[Argv], deadline: float) -> None:
        is_multi, redirector = self._announced.multi, self.node.redirector
        logged = commands[:-1] if is_multi else commands

        def done(result: Any, error: RaftKVError | None) -> Any:
            failure = error or error_of(Raw(result[0]) if isinstance(result, tuple) else result)
            if failure is not None and (not isinstance(result, tuple) or failure.code == SessionError.code):
                return self._respond(context.encode_failure(failure))
            encoded = b"+QUEUED\r\n" * (is_multi * len(logged)) + result[0]
            replies = split_replies(encoded, [1] * len(commands)) or []
            refused = {at: slot for at, reply in enumerate(replies) if (slot := slot_of_reply(reply)) is not None}
            if not refused:
                return self._respond(encoded)
            until = redirector.deadline() if self._is_popping else deadline
            redirector.resolve(self, [*refused.values()], until, partial(decided, replies, refused), logged)
            return True

        def decided(replies: list[bytes], refused: dict[int, int], verdicts: dict[int, RaftKVError | None]) -> None:
            for at, slot in refused.items():
                error = redirector.for_session(self, slot, verdicts[slot], stored=is_stored(replies[at]))
                if error is None:
                    if not self._is_closed:
                        self._run_in_session(run, commands, deadline)
                    return
                if (is_multi or self._is_popping) and not isinstance(error, MovedError):
                    self._respond(context.encode_failure(error))
                    return
                replies[at] = encode(error, 2)
            self._respond(b"".join(replies))

        if self._is_popping:
            self._block(commands[0], run, done)
        else:
            kind, protos = (TXN, ()) if is_multi else (PLAIN, (2, IN_ORDER) if self._announced.in_order else (2,))
            self._forward(Group(kind, 0, len(logged), encode_commands(logged), (), run, protos), done)
