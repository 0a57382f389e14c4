"""Blocking I/O: a connection, and the bounded pool that threads share."""

from __future__ import annotations

import contextlib
import os
import select
import socket
import threading
import time
from collections.abc import Callable, Sequence
from ssl import SSLContext, SSLWantReadError, SSLWantWriteError
from typing import Any, Final, Protocol, TypeVar
from weakref import WeakSet

from raftkv.client.batching import Batch, Batcher
from raftkv.client.effects import Exchange, Outcome
from raftkv.client.errors import ClosedError, ConnectionLostError, NoAnswerError, TlsError
from raftkv.client.policy import Policy, note_assumption
from raftkv.client.pool import Slots, Waiter
from raftkv.errors import BusyError, ProtocolError, RaftKVError
from raftkv.protocol.decoder import ReplyParser
from raftkv.protocol.replies import Push
from raftkv.tls.errors import explain, is_tls_failure

R = TypeVar("R")

READ_BYTES: Final = 64 * 1024
"""The size of a read. It exceeds a TLS record, so OpenSSL holds back no data that ``poll`` would miss, and is below the
size for which ``malloc`` makes system calls.
"""
THREADS_ALONE: Final = 8
"""Up to this many threads that read from one node send their calls at once. Gathering so few costs more than it saves.
So does gathering writes, which share a log entry anyway.
"""
_NOT_READY: Final = (BlockingIOError, SSLWantReadError, SSLWantWriteError)


class _SelectPoller:
    """Replaces ``select.poll`` on Windows. Elsewhere ``select`` would fail for descriptors above 1,023."""

    def __init__(self) -> None:
        self._descriptors: list[int] = []

    def register(self, descriptor: int, _events: int) -> None:
        self._descriptors.append(descriptor)

    def poll(self, timeout_ms: float) -> list[tuple[int, int]]:
        if not self._descriptors:  # which Windows rejects
            time.sleep(timeout_ms / 1000)
            return []
        return [(ready, _READABLE) for ready in select.select(self._descriptors, (), (), timeout_ms / 1000)[0]]


_poller: Final = getattr(select, "poll", _SelectPoller)
_READABLE: Final = getattr(select, "POLLIN", 1)


def split_address(address: str) -> tuple[str, int]:
    """Split ``host:port`` or ``[ipv6]:port`` into host and port."""
    host, _, port = address.rpartition(":")
    return host.strip("[]"), int(port)


def excuse_short_timeout(outcome: Outcome, given_s: float, timeout_s: float) -> Outcome:
    """Turn a timeout into a plain connection error if the node had too little time to reply, so that the node is not
    marked as failed.

    ``timeout_s`` is the time that a node normally gets, and ``given_s`` is what the caller's deadline left of it. Less
    than half counts as too little.
    """
    if isinstance(outcome.error, NoAnswerError) and given_s < timeout_s / 2:
        return Outcome(outcome.replies, ConnectionLostError(outcome.error.message))
    return outcome


def connection_error(address: str, error: Exception) -> ConnectionLostError:
    """Convert a network or protocol error to the matching :class:`ConnectionLostError`."""
    if isinstance(error, TimeoutError):
        return NoAnswerError(f"{address}: no answer in time")
    if is_tls_failure(error):
        return TlsError(f"{address}: {explain(error)}")
    return ConnectionLostError(f"{address}: {error}")


def surplus_outcome(replies: list[Any], count: int, address: str) -> Outcome:
    """Return the outcome of an exchange that received more than the expected ``count`` replies: a protocol error."""
    return Outcome(replies[:count], connection_error(address, ProtocolError("more replies than requests")))


class Connection:
    """A socket to one node. It is unusable after any failure, since a late reply would match the wrong request.

    The socket is non-blocking, because a socket with a timeout needs two more system calls for each operation.
    """

    def __init__(self, address: str, until: float, tls: SSLContext | None = None) -> None:
        try:
            self._socket = socket.create_connection(split_address(address), max(0.001, until - time.monotonic()))
            if tls is not None:
                self._socket.settimeout(max(0.001, until - time.monotonic()))
                self._socket = tls.wrap_socket(self._socket, server_hostname=split_address(address)[0])
        except (OSError, UnicodeError) as error:
            if is_tls_failure(error):
                raise connection_error(address, error) from error
            raise ConnectionLostError(f"cannot connect to {address}: {error}") from error
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._socket.setblocking(False)
        self._readable = _poller()
        self._readable.register(self._socket.fileno(), _READABLE)
        self._closed = False
        self._parser = ReplyParser()
        self._address = address
        self.assumes_unsharded = self.is_ordered = self.is_stopped = False

    def exchange(self, payload: bytes, count: int, until: float) -> Outcome:
        """Send ``payload``, read ``count`` replies before ``until`` (monotonic seconds)."""
        replies: list[Any] = []
        try:
            if payload:
                self.send(payload, until)
            while len(replies) < count:
                for reply in self.receive(until):
                    if type(reply) is not Push:
                        replies.append(reply)  # noqa: PERF401 -- a comprehension is a call in Python 3.11
        except ConnectionLostError as error:
            return Outcome(replies, error)
        return Outcome(replies) if len(replies) == count else surplus_outcome(replies, count, self._address)

    def send(self, payload: bytes, until: float) -> None:
        """Send all of ``payload``. Raises ConnectionLostError."""
        try:
            try:
                sent = self._socket.send(payload)
            except _NOT_READY:
                sent = 0
            if sent < len(payload):
                self._wait_for(self._socket.sendall, memoryview(payload)[sent:], until)
        except OSError as error:
            self.close()  # after a partial send, no later read may wait for the reply
            raise connection_error(self._address, error) from error

    def receive(self, until: float) -> list[Any]:
        """Return the replies and pushes from one read. Raises ConnectionLostError."""
        try:
            if self._closed:  # the descriptor that is polled may belong to another file by now
                raise ConnectionError("closed by the client")
            if not self._readable.poll(max(1.0, (until - time.monotonic()) * 1000)):
                raise TimeoutError
            try:
                data = self._socket.recv(READ_BYTES)
            except _NOT_READY:  # part of a TLS record, or one without data
                data = self._wait_for(self._socket.recv, READ_BYTES, until)
            if not data:
                raise ConnectionError("closed by the server")
            return self._parser.feed(data)
        except (OSError, ProtocolError) as error:
            raise connection_error(self._address, error) from error

    def fileno(self) -> int:
        return self._socket.fileno()

    def stale(self) -> bool:
        """Return whether an idle connection is readable, which means end of file or an unsolicited reply."""
        return self._closed or bool(self._readable.poll(0))

    def close(self) -> None:
        self._closed = True
        with contextlib.suppress(OSError):
            self._socket.close()

    def _wait_for(self, operation: Callable[[Any], R], argument: object, until: float) -> R:
        """Call a method of the socket, and let it block until ``until``."""
        self._socket.settimeout(max(0.001, until - time.monotonic()))
        try:
            return operation(argument)
        finally:
            self._socket.setblocking(False)


def wait_readable(connections: Sequence[Connection], timeout_s: float) -> list[Connection]:
    """Wait up to ``timeout_s`` until any of ``connections`` has something to receive, and return those that do."""
    poller, by_descriptor = _poller(), {connection.fileno(): connection for connection in connections}
    if -1 in by_descriptor:  # closed, which receiving reports
        return [by_descriptor[-1]]
    for descriptor in by_descriptor:
        poller.register(descriptor, _READABLE)
    return [by_descriptor[descriptor] for descriptor, _ in poller.poll(timeout_s * 1000)]


def _until(effect: Exchange) -> float:
    return time.monotonic() + min(effect.timeout_s, effect.wait_s)


class _Caller:
    """A thread's wait for its part of a batch, at a fraction of the cost of a future."""

    def __init__(self) -> None:
        self._is_cancelled = False
        self._woken = threading.Lock()
        self._woken.acquire()

    def cancelled(self) -> bool:
        return self._is_cancelled

    def set_result(self, outcome: Outcome, /) -> None:
        self._outcome = outcome
        self._woken.release()

    def wait(self, timeout_s: float) -> Outcome | None:
        try:
            return self._outcome if self._woken.acquire(timeout=min(timeout_s, threading.TIMEOUT_MAX)) else None
        finally:
            self._is_cancelled = True  # so that a batch that is not sealed yet leaves the call out


class Pool:
    """A bounded pool of connections that any number of threads can share. Each :meth:`perform` borrows a connection to
    send commands and read their replies.
    """

    def __init__(self, policy: Policy) -> None:
        self._policy = policy
        self._slots: Slots[Connection] = Slots(policy.options.max_connections)
        self._blocking_slots: Slots[Connection] = Slots(policy.options.max_blocking_connections)
        self._batcher = Batcher(policy.monotonic)
        self._callers: dict[object, set[int]] = {}
        """The threads in :meth:`perform_batched`, by batch key."""
        self._lock = threading.Lock()
        self._closed = False

    def perform(self, effect: Exchange) -> Outcome:
        """Send the commands of ``effect`` to its node and read the replies. Network errors are returned in the outcome.
        Raises ClosedError.
        """
        deadline = time.monotonic() + effect.wait_s
        if effect.connection is not None:
            return self._exchange(effect.connection, effect, min(deadline, time.monotonic() + effect.timeout_s))
        slots = self._blocking_slots if effect.block_s or effect.is_nested or effect.is_background else self._slots
        try:
            idle = self._grant(slots, effect.address, deadline - effect.reserve_s)
            begun = time.monotonic()
            until = min(deadline, begun + effect.timeout_s)
            connection = idle or self._open(slots, effect, until)
        except ClosedError:
            raise
        except RaftKVError as error:
            return Outcome((), error, sent=False)
        reusable = held = False
        try:
            if effect.on_connected is not None:
                effect.on_connected()
                until = min(until, time.monotonic() + effect.timeout_s)
            sent = self._policy.with_assumption(effect, connection)
            outcome = self._exchange(connection, sent, until)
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

    def perform_batched(self, effect: Exchange) -> Outcome:
        """Like :meth:`perform`, but share a read with the threads that call at about the same time."""
        if effect.batch_key is not None and effect.batch_key[1]:
            return self.perform(effect)
        thread, callers = threading.get_ident(), self._callers.setdefault(effect.batch_key, set())
        if thread in callers:  # a signal handler or finalizer must not wait for the call that it has interrupted
            return self.perform(effect)
        try:
            callers.add(thread)
            if len(callers) <= THREADS_ALONE:
                return self.perform(effect)
            batch, is_new = self._batcher.join(effect, caller := _Caller())
            if batch is None:
                return self.perform(effect)
            if is_new:
                self._send(batch)
            if (outcome := caller.wait(effect.wait_s)) is not None:
                return outcome
            self._batcher.close(batch)  # an interrupt may have kept its first caller from sending it
            return Outcome((), ConnectionLostError(f"{effect.address}: no answer in time"), sent=batch.is_sealed)
        finally:
            callers.discard(thread)

    def _send(self, batch: Batch) -> None:
        outcome, count = None, 0
        try:
            while count < (count := len(batch.calls)):
                time.sleep(0)  # the threads that are waiting for the GIL may be about to call
            outcome = self.perform(batch.exchange)
        finally:
            for caller, part in batch.finish(outcome):
                caller.set_result(part)

    def perform_all(self, effects: Sequence[Exchange]) -> list[Outcome]:
        """Perform several exchanges, sending to all nodes before reading from any, so that they work concurrently.

        Those without an idle connection follow one at a time: waiting for one while holding others could deadlock.
        """
        outcomes: dict[int, Outcome] = {}
        held: dict[int, Connection] = {}
        try:
            for at, effect in enumerate(effects):
                with self._lock:
                    idle = None if effect.block_s or effect.is_nested else self._slots.take_idle(effect.address)
                if idle is not None and (idle.stale() or idle.assumes_unsharded):
                    self.release(effect.address, idle, reusable=False)
                elif idle is not None:
                    held[at] = idle
                    outcomes[at] = idle.exchange(effect.payload, 0, _until(effect))
            for at, connection in list(held.items()):
                effect = effects[at]
                if outcomes[at].error is None:
                    outcome = connection.exchange(b"", effect.replies, _until(effect))
                    outcomes[at] = excuse_short_timeout(outcome, effect.wait_s, effect.timeout_s)
                self.release(effect.address, held.pop(at), reusable=outcomes[at].error is None)
        finally:
            for at, connection in held.items():
                self.release(effects[at].address, connection, reusable=False)
        return [outcomes.get(at) or self.perform(effect) for at, effect in enumerate(effects)]

    def start(self, job: Callable[[], None]) -> None:
        """Run ``job`` in a thread. If the pool is closed, the job ends at its next exchange."""

        def run() -> None:
            with contextlib.suppress(ClosedError):
                job()

        with contextlib.suppress(RuntimeError):  # no thread can start, for example because the interpreter is exiting
            threading.Thread(target=run, name="raftkv-probe", daemon=True).start()

    def release(self, address: str, connection: Connection, *, reusable: bool) -> None:
        """Return a held connection to the pool, or close it if it is not reusable."""
        self._release(self._slots, address, connection, reusable=reusable)

    def _release(self, slots: Slots[Connection], address: str, connection: Connection, *, reusable: bool) -> None:
        with self._lock:
            if reusable and not self._closed:
                slots.release(address, connection)
            else:
                connection.close()
                slots.drop()

    def close(self) -> None:
        """Close the idle connections. Busy connections are closed when their exchanges end or next time out."""
        with self._lock:
            self._closed = True
            for connection in [*self._slots.drain(), *self._blocking_slots.drain()]:
                connection.close()

    def replace_after_fork(self) -> Pool:
        """Close this process's copies of the idle connections, and return an empty pool."""
        pool = Pool(self._policy)
        pool._closed = self._closed
        self._lock = threading.Lock()  # a thread of the parent may have held it
        self.close()
        return pool

    def _exchange(self, connection: Connection, effect: Exchange, until: float) -> Outcome:
        """Send and read. While a command is blocked, check at intervals that its node still works."""
        if not effect.block_s:
            return connection.exchange(effect.payload, effect.replies, until)
        policy, address, until = self._policy, effect.address, until + effect.block_s
        began, payload = policy.monotonic(), effect.payload
        replies: list[Any] = []
        while True:
            check_at = min(until, time.monotonic() + effect.timeout_s)
            outcome = connection.exchange(payload, effect.replies - len(replies), check_at)
            replies += outcome.replies
            if not isinstance(outcome.error, NoAnswerError) or check_at == until:
                break
            if self._closed:
                raise ClosedError("the client was closed")
            if (probe := policy.liveness_probe(address)) is not None:
                policy.record_probe(address, self.perform(probe))
            if policy.liveness.failed_since(address, began):
                break
            payload = b""
        return Outcome(replies, outcome.error)

    def _grant(self, slots: Slots[Connection], address: str, deadline: float) -> Connection | None:
        """Acquire a pool slot. Return an idle connection, or None if the caller must open a new one."""
        while True:
            with self._lock:
                if self._closed:
                    raise ClosedError("the client was closed")
                idle = slots.take_idle(address)
            if idle is None:
                idle = self._wait_for_slot(slots, address, deadline)
            if idle is None or not idle.stale():
                return idle
            self._release(slots, address, idle, reusable=False)

    def _wait_for_slot(self, slots: Slots[Connection], address: str, deadline: float) -> Connection | None:
        woken = threading.Lock()  # as an event, at a fraction of the cost of threading.Event
        woken.acquire()
        with self._lock:
            waiter = None if self._closed else slots.enter(address, woken.release)
        if waiter is not None and waiter.grant is None:
            self._wait(slots, waiter, woken, deadline)
        if waiter is None or waiter.grant is None:
            raise ClosedError("the client was closed")
        if waiter.grant.evict is not None:
            waiter.grant.evict.close()
        return waiter.grant.idle

    def _wait(
        self, slots: Slots[Connection], waiter: Waiter[Connection], woken: threading.Lock, deadline: float
    ) -> None:
        try:
            if woken.acquire(timeout=max(0.0, deadline - time.monotonic())):
                return
            error: BaseException = BusyError(f"all {slots.limit} connections are in use")
        except BaseException as interrupt:  # noqa: BLE001 -- re-raised below, after leaving the queue
            error = interrupt
        with self._lock:
            evicted = slots.leave(waiter)
        if evicted is not None:
            evicted.close()
        raise error

    def _open(self, slots: Slots[Connection], effect: Exchange, until: float) -> Connection:
        address = effect.address
        connection: Connection | None = None
        try:
            connect_until = self._policy.options.connect_until(time.monotonic(), until)
            connection = Connection(address, connect_until, self._policy.tls.current())
            self._policy.check_greeting(effect, connection.exchange(*self._policy.hello(), until))
        except BaseException:
            if connection is not None:
                connection.close()
            with self._lock:
                slots.drop()
            raise
        return connection


class _Client(Protocol):
    _policy: Policy
    _pool: Pool


_CLIENTS: Final[WeakSet[_Client]] = WeakSet()


def reset_on_fork(client: _Client) -> None:
    """Give ``client`` its own connections and sessions in every child process that is forked later.

    In a shared session, both processes would use the same sequence numbers, and one's writes would count as retries.
    """
    _CLIENTS.add(client)


def _reset_clients() -> None:
    for client in _CLIENTS:
        client._policy.reset_after_fork()
        client._pool = client._pool.replace_after_fork()


if hasattr(os, "register_at_fork"):  # Windows cannot fork
    os.register_at_fork(after_in_child=_reset_clients)
