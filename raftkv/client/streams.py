"""asyncio I/O: the same connection and pool as :mod:`raftkv.client.sockets`, for any number of tasks."""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from ssl import SSLContext
from typing import Any, Final

from raftkv.client.batching import Batch, Batcher, Caller
from raftkv.client.effects import Exchange, Outcome
from raftkv.client.errors import ClosedError, ConnectionLostError, NoAnswerError
from raftkv.client.policy import Policy, note_assumption
from raftkv.client.pool import Slots
from raftkv.client.sockets import READ_BYTES, connection_error, excuse_short_timeout, split_address, surplus_outcome
from raftkv.errors import BusyError, ProtocolError, RaftKVError
from raftkv.protocol.decoder import ReplyParser
from raftkv.protocol.replies import Push
from raftkv.tls.errors import is_tls_failure

WAKE_MIN: Final = 8
"""Smaller batches would cost more than their overlap gains."""


class _Inbox(asyncio.BufferedProtocol):
    """Collects a connection's incoming bytes until they are taken. It stops reading while a slow consumer is behind."""

    transport: asyncio.Transport

    def __init__(self) -> None:
        self.data = bytearray()
        self.error: Exception | None = None
        """Why the connection has ended."""
        self.waiter: asyncio.Future[None] | None = None
        self._buffer = memoryview(bytearray(READ_BYTES))
        self._paused = False

    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def get_buffer(self, _sizehint: int) -> memoryview:
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        self.data += self._buffer[:nbytes]
        if len(self.data) > 2 * READ_BYTES and not self._paused:
            self._paused = True
            self.transport.pause_reading()
        self.wake()

    def eof_received(self) -> None:
        self.connection_lost(None)  # the transport's own call waits until all output has been sent

    def connection_lost(self, exc: Exception | None) -> None:
        self.error = exc or self.error or ConnectionError("closed by the server")
        self.wake()

    def wake(self) -> None:
        if self.waiter is not None and not self.waiter.done():
            self.waiter.set_result(None)

    def take(self) -> bytes:
        """Return the collected bytes. Without any, raise the error that ended the connection, or TimeoutError."""
        if not self.data:
            raise self.error or TimeoutError
        data = bytes(self.data)
        self.data.clear()
        if self._paused and self.error is None:
            self._paused = False
            self.transport.resume_reading()
        return data


class Connection:
    """A stream to one node. It is unusable after any failure, since a late reply would match the wrong request."""

    def __init__(self, address: str, inbox: _Inbox) -> None:
        self._inbox = inbox
        self._transport = inbox.transport
        self._loop = asyncio.get_running_loop()
        self._plain = self._transport.get_extra_info("sslcontext") is None
        self._parser = ReplyParser()
        self._address = address
        self.assumes_unsharded = self.is_ordered = self.is_stopped = False

    @classmethod
    async def open(cls, address: str, until: float, tls: SSLContext | None = None) -> Connection:
        """Connect before ``until`` (loop time). Raises ConnectionLostError."""
        host, port = split_address(address)
        try:
            async with asyncio.timeout_at(until):
                _, inbox = await asyncio.get_running_loop().create_connection(_Inbox, host, port, ssl=tls)
                return cls(address, inbox)
        except (OSError, UnicodeError) as error:
            if is_tls_failure(error):
                raise connection_error(address, error) from error
            raise ConnectionLostError(f"cannot connect to {address}: {str(error) or 'no answer in time'}") from error

    async def exchange(self, payload: bytes, count: int, until: float) -> Outcome:
        """Send ``payload``, read ``count`` replies before ``until`` (loop time)."""
        replies: list[Any] = []
        try:
            if payload:
                self.send(payload)
            while len(replies) < count:
                for reply in await self.receive(until):
                    if type(reply) is not Push:
                        replies.append(reply)  # noqa: PERF401 -- a comprehension is a call in Python 3.11
        except ConnectionLostError as error:
            return Outcome(replies, error)
        return Outcome(replies) if len(replies) == count else surplus_outcome(replies, count, self._address)

    def send(self, payload: bytes) -> None:
        """Start sending ``payload``. A failure is reported by :meth:`receive`."""
        if not self._transport.is_closing():
            self._transport.write(payload)

    async def receive(self, until: float) -> list[Any]:
        """Return the replies and pushes that have arrived, after waiting for any data. Raises ConnectionLostError."""
        inbox = self._inbox
        if not inbox.data and inbox.error is None:
            inbox.waiter = self._loop.create_future()
            timer = self._loop.call_at(until, inbox.wake)
            try:
                await inbox.waiter
            finally:
                timer.cancel()
        try:
            return self._parser.feed(inbox.take())
        except (OSError, ProtocolError) as error:
            raise connection_error(self._address, error) from error

    @property
    def is_readable(self) -> bool:
        """Whether :meth:`receive` would not wait."""
        return bool(self._inbox.data) or self._inbox.error is not None

    def wake_on_input(self, future: asyncio.Future[None]) -> None:
        """Complete ``future`` when the connection becomes readable."""
        self._inbox.waiter = future

    def stale(self) -> bool:
        """Return whether the server has closed an idle connection."""
        return self._inbox.error is not None or self._transport.is_closing()

    def close(self) -> None:
        with contextlib.suppress(RuntimeError):  # the loop is closed, and the socket with it
            if self._plain:
                self._transport.close()
            else:  # a TLS shutdown waits for the node, and the loop may end first
                self._transport.abort()

    def __del__(self) -> None:
        if not self._transport.is_closing():  # the loop would keep the socket of a forgotten client open
            self.close()


async def wait_readable(connections: Sequence[Connection], timeout_s: float) -> list[Connection]:
    """Wait up to ``timeout_s`` until any of ``connections`` has something to receive, and return those that do."""
    if not any(connection.is_readable for connection in connections):
        woken = asyncio.get_running_loop().create_future()
        for connection in connections:
            connection.wake_on_input(woken)
        await asyncio.wait([woken], timeout=timeout_s)
    return [connection for connection in connections if connection.is_readable]


class Pool:
    """A bounded pool of connections that any number of tasks on one event loop can share. Each :meth:`perform` borrows
    a connection to send commands and read their replies.
    """

    def __init__(self, policy: Policy) -> None:
        self._policy = policy
        self._slots: Slots[Connection] = Slots(policy.options.max_connections)
        self._blocking_slots: Slots[Connection] = Slots(policy.options.max_blocking_connections)
        self._tasks: set[asyncio.Task[None]] = set()
        self._batcher = Batcher(policy.monotonic)
        self._callers = 0
        """The number of tasks in :meth:`perform_batched`."""
        self._senders: set[asyncio.Task[Outcome]] = set()
        self._answered: deque[tuple[Caller, Outcome]] = deque()
        self._closed = False

    async def perform(self, effect: Exchange) -> Outcome:
        """Send the commands of ``effect`` to its node and read the replies. Network errors are returned in the outcome.
        Raises ClosedError.
        """
        now = asyncio.get_running_loop().time
        deadline = now() + effect.wait_s
        if effect.connection is not None:
            return await self._exchange(effect.connection, effect, min(deadline, now() + effect.timeout_s))
        slots = self._blocking_slots if effect.block_s or effect.is_nested or effect.is_background else self._slots
        try:
            idle = await self._grant(slots, effect.address, deadline - effect.reserve_s)
            begun = now()
            until = min(deadline, begun + effect.timeout_s)
            connection = idle or await self._open(slots, effect, until)
        except ClosedError:
            raise
        except RaftKVError as error:
            return Outcome((), error, sent=False)
        reusable = held = False
        try:
            if effect.on_connected is not None:
                effect.on_connected()
                until = min(until, now() + effect.timeout_s)
            sent = self._policy.with_assumption(effect, connection)
            outcome = await self._exchange(connection, sent, until)
            note_assumption(outcome, connection, was_sent=sent is not effect)
            if outcome.error is not None:
                return excuse_short_timeout(outcome, until - begun, effect.timeout_s)
            reusable = effect.reuse
            if effect.hold and reusable and not any(isinstance(reply, RaftKVError) for reply in outcome.replies):
                outcome.connection, held = connection, True
            return outcome
        finally:
            if not held:
                self._release(slots, effect.address, connection, reusable=reusable)

    async def perform_batched(self, effect: Exchange) -> Outcome:
        """Like :meth:`perform`, but share the exchange with the tasks that call in this iteration of the event loop."""
        self._callers += 1
        try:
            if self._callers == 1:
                return await self.perform(effect)
            caller: asyncio.Future[Outcome] = asyncio.Future()
            batch, is_new = self._batcher.join(effect, caller)
            if batch is None:
                return await self.perform(effect)
            if is_new:
                # A task of its own outlives a caller that is cancelled. create_task() might start it before others join.
                sender = asyncio.Task(self.perform(batch.exchange), name="raftkv-batch")
                self._senders.add(sender)
                sender.add_done_callback(partial(self._finish, batch))
            return await caller
        finally:
            self._callers -= 1

    def _finish(self, batch: Batch, sender: asyncio.Task[Outcome]) -> None:
        """After an exception, such as ClosedError, each caller retries alone and gets its own."""
        self._senders.discard(sender)
        is_waking = bool(self._answered)
        self._answered.extend(batch.finish(None if sender.cancelled() or sender.exception() else sender.result()))
        if not is_waking:
            self._wake(sender.get_loop())

    def _wake(self, loop: asyncio.AbstractEventLoop) -> None:
        """Wake half of the callers in each iteration, so that the node works on their next calls while the others
        run. In a single batch, the client and the node would take turns.
        """
        left = max(WAKE_MIN, (self._callers + 1) // 2)
        while left and self._answered:
            caller, outcome = self._answered.popleft()
            if not caller.cancelled():
                caller.set_result(outcome)
                left -= 1
        if self._answered:
            loop.call_soon(self._wake, loop)

    async def perform_all(self, effects: Sequence[Exchange]) -> list[Outcome]:
        """Perform several exchanges concurrently."""
        tasks = [asyncio.ensure_future(self.perform(effect)) for effect in effects]
        try:
            return await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()

    def start(self, job: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run ``job`` in a task, which :meth:`close` cancels."""
        if not self._closed:
            task = asyncio.create_task(job(), name="raftkv-probe")
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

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
        for task in self._tasks:
            task.cancel()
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
        return Outcome(replies, outcome.error)

    async def _grant(self, slots: Slots[Connection], address: str, deadline: float) -> Connection | None:
        """Acquire a pool slot. Return an idle connection, or None if the caller must open a new one."""
        while True:
            if self._closed:
                raise ClosedError("the client was closed")
            idle = slots.take_idle(address) or await self._wait_for_slot(slots, address, deadline)
            if idle is None or not idle.stale():
                return idle
            self._release(slots, address, idle, reusable=False)

    async def _wait_for_slot(self, slots: Slots[Connection], address: str, deadline: float) -> Connection | None:
        woken = asyncio.Event()
        waiter = slots.enter(address, woken.set)
        try:
            if waiter.grant is None:
                async with asyncio.timeout_at(deadline):
                    await woken.wait()
        except (TimeoutError, asyncio.CancelledError) as error:
            evicted = slots.leave(waiter)
            if evicted is not None:
                evicted.close()
            if isinstance(error, TimeoutError):
                raise BusyError(f"all {slots.limit} connections are in use") from None
            raise
        if waiter.grant is None:
            raise ClosedError("the client was closed")
        if waiter.grant.evict is not None:
            waiter.grant.evict.close()
        return waiter.grant.idle

    async def _open(self, slots: Slots[Connection], effect: Exchange, until: float) -> Connection:
        address = effect.address
        connection: Connection | None = None
        try:
            connect_until = self._policy.options.connect_until(asyncio.get_running_loop().time(), until)
            connection = await Connection.open(address, connect_until, self._policy.tls.current())
            self._policy.check_greeting(effect, await connection.exchange(*self._policy.hello(), until))
        except BaseException:
            if connection is not None:
                connection.close()
            slots.drop()
            raise
        return connection


def reset_on_fork(_client: object) -> None:
    """Do nothing: a child process cannot use its parent's event loop, and so creates its own client."""
