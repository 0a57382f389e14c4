"""asyncio I/O: the same connection and pool as :mod:`raftkv.client.sockets`, for any number of tasks."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import replace
from ssl import SSLContext
from typing import Any

from raftkv.client.errors import ClosedError, ConnectionLostError, NoAnswerError
from raftkv.client.policy import Exchange, Outcome, Policy
from raftkv.client.pool import Slots, Waiter
from raftkv.client.sockets import READ_BYTES, completed_outcome, connection_error, excuse_short_timeout, split_address
from raftkv.client.tls import check_tls_required
from raftkv.errors import BusyError, NoLeaderError, ProtocolError, RaftKVError
from raftkv.protocol.decoder import ReplyParser
from raftkv.protocol.replies import Push
from raftkv.tls.errors import is_tls_failure


class Connection:
    """A stream to one node. It is unusable after any failure, since a late reply would match the wrong request."""

    def __init__(self, address: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._plain = writer.get_extra_info("sslcontext") is None
        self._parser = ReplyParser()
        self._address = address

    @classmethod
    async def open(cls, address: str, until: float, tls: SSLContext | None = None) -> Connection:
        """Connect before ``until`` (loop time). Raises ConnectionLostError."""
        host, port = split_address(address)
        try:
            async with asyncio.timeout_at(until):
                return cls(address, *await asyncio.open_connection(host, port, ssl=tls))
        except (OSError, UnicodeError) as error:
            if is_tls_failure(error):
                raise connection_error(address, error) from error
            raise ConnectionLostError(f"cannot connect to {address}: {error or 'no answer in time'}") from error

    async def exchange(self, payload: bytes, count: int, until: float) -> Outcome:
        """Send ``payload``, read ``count`` replies before ``until`` (loop time)."""
        replies: list[Any] = []
        try:
            while len(replies) < count:
                replies += [reply for reply in await self.listen(payload, until) if not isinstance(reply, Push)]
                payload = b""
        except ConnectionLostError as error:
            return Outcome(replies, error)
        return completed_outcome(replies, count, self._address)

    async def listen(self, payload: bytes, until: float) -> list[Any]:
        """Send ``payload``, if any, and return the replies and pushes from one read. Raises ConnectionLostError."""
        try:
            async with asyncio.timeout_at(until):
                if payload:
                    self._writer.write(payload)
                    await self._writer.drain()
                data = await self._reader.read(READ_BYTES)
            if not data:
                raise ConnectionError("closed by the server")
            return self._parser.feed(data)
        except (OSError, ProtocolError) as error:
            raise connection_error(self._address, error) from error

    def stale(self) -> bool:
        """Return whether the server has closed an idle connection."""
        return self._reader.at_eof() or self._writer.is_closing()

    def close(self) -> None:
        with contextlib.suppress(RuntimeError):  # the loop is closed, and the socket with it
            if self._plain:
                self._writer.close()
            else:  # a TLS shutdown waits for the node, and the loop may end first
                self._writer.transport.abort()


class Pool:
    """A bounded pool of connections that any number of tasks on one event loop can share. Each :meth:`perform` borrows
    a connection to send commands and read their replies.
    """

    def __init__(self, policy: Policy) -> None:
        self._policy = policy
        self._slots: Slots[Connection] = Slots(policy.options.max_connections)
        self._blocking_slots: Slots[Connection] = Slots(policy.options.max_blocking_connections)
        self._closed = False

    async def perform(self, effect: Exchange) -> Outcome:
        """Send the commands of ``effect`` to its node and read the replies. Network errors are returned in the outcome.
        Raises ClosedError.
        """
        now = asyncio.get_running_loop().time
        deadline = now() + effect.wait_s
        if effect.connection is not None:
            return await self._exchange(effect.connection, effect, min(deadline, now() + effect.timeout_s))
        slots = self._blocking_slots if effect.block_s else self._slots
        try:
            idle = await self._grant(slots, effect.address, deadline)
            begun = now()
            until = min(deadline, begun + effect.timeout_s)
            connection = idle or await self._open(slots, effect, until)
        except ClosedError:
            raise
        except RaftKVError as error:
            return Outcome((), error, sent=False)
        reusable = hold = False
        try:
            outcome = await self._exchange(connection, effect, until)
            outcome = excuse_short_timeout(outcome, until - begun, effect.timeout_s)
            reusable = outcome.error is None and effect.reuse
            hold = effect.hold and reusable and not any(isinstance(reply, RaftKVError) for reply in outcome.replies)
        finally:
            if not hold:
                self._release(slots, effect.address, connection, reusable=reusable)
        return replace(outcome, connection=connection) if hold else outcome

    def release(self, address: str, connection: Connection, *, reusable: bool) -> None:
        """Return a held connection to the pool, or close it if it is not reusable."""
        self._release(self._slots, address, connection, reusable=reusable)

    def _release(self, slots: Slots[Connection], address: str, connection: Connection, *, reusable: bool) -> None:
        if reusable and not self._closed:
            slots.release(address, connection)
        else:
            connection.close()
            slots.drop()

    def close(self) -> None:
        """Close the idle connections. Busy connections are closed when their exchanges end or next time out."""
        self._closed = True
        for connection in [*self._slots.drain(), *self._blocking_slots.drain()]:
            connection.close()

    async def _exchange(self, connection: Connection, effect: Exchange, until: float) -> Outcome:
        """Send and read. While a command is blocked, check at intervals that its node still works."""
        if not effect.block_s:
            return await connection.exchange(effect.payload, effect.replies, until)
        now = asyncio.get_running_loop().time
        policy, address, until = self._policy, effect.address, until + effect.block_s
        began, payload = policy.monotonic(), effect.payload
        replies: list[Any] = []
        while True:
            check_at = min(until, now() + effect.timeout_s)
            outcome = await connection.exchange(payload, effect.replies - len(replies), check_at)
            replies += outcome.replies
            if not isinstance(outcome.error, NoAnswerError) or check_at == until:
                break
            if self._closed:
                raise ClosedError("the client was closed")
            if (probe := policy.liveness_probe(address)) is not None:
                policy.record_probe(address, await self.perform(probe))
            if policy.liveness.failed_since(address, began):
                break
            payload = b""
        return replace(outcome, replies=replies)

    async def _grant(self, slots: Slots[Connection], address: str, deadline: float) -> Connection | None:
        """Acquire a pool slot. Return an idle connection, or None if the caller must open a new one."""
        while True:
            waiter = None if self._closed else await self._wait_for_slot(slots, address, deadline)
            if waiter is None or waiter.grant is None:
                raise ClosedError("the client was closed")
            grant = waiter.grant
            if grant.evict is not None:
                grant.evict.close()
            if grant.idle is None or not grant.idle.stale():
                return grant.idle
            self._release(slots, address, grant.idle, reusable=False)

    async def _wait_for_slot(self, slots: Slots[Connection], address: str, deadline: float) -> Waiter[Connection]:
        woken = asyncio.Event()
        waiter = slots.enter(address, woken.set)
        if waiter.grant is not None:
            return waiter
        try:
            async with asyncio.timeout_at(deadline):
                await woken.wait()
        except (TimeoutError, asyncio.CancelledError) as error:
            evicted = slots.leave(waiter)
            if evicted is not None:
                evicted.close()
            if isinstance(error, TimeoutError):
                raise BusyError(f"all {slots.limit} connections are in use") from None
            raise
        return waiter

    async def _open(self, slots: Slots[Connection], effect: Exchange, until: float) -> Connection:
        address = effect.address
        connection: Connection | None = None
        try:
            connection = await Connection.open(address, until, self._policy.tls.current())
            greeting = await connection.exchange(*self._policy.hello(), until)
            check_tls_required(address, greeting.replies)
            if greeting.error is not None:
                raise greeting.error
            if not self._policy.check_handshake(address, greeting.replies) and effect.needs_leader:
                raise NoLeaderError(f"{address} is not the leader")
        except BaseException:
            if connection is not None:
                connection.close()
            slots.drop()
            raise
        return connection
