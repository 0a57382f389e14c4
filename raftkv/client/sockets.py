"""Blocking I/O: a connection, and the bounded pool that threads share."""

from __future__ import annotations

import contextlib
import select
import socket
import threading
import time
from dataclasses import replace
from ssl import SSLContext
from typing import Any, Final

from raftkv.client.errors import ClosedError, ConnectionLostError, NoAnswerError, TlsError
from raftkv.client.policy import Exchange, Outcome, Policy
from raftkv.client.pool import Slots, Waiter
from raftkv.client.tls import check_tls_required
from raftkv.errors import BusyError, NoLeaderError, ProtocolError, RaftKVError
from raftkv.protocol.decoder import ReplyParser
from raftkv.protocol.replies import Push
from raftkv.tls.errors import explain, is_tls_failure

READ_BYTES: Final = 256 * 1024


def split_address(address: str) -> tuple[str, int]:
    """Split ``host:port`` or ``[ipv6]:port`` into host and port."""
    host, _, port = address.rpartition(":")
    return host.strip("[]"), int(port)


def excuse_short_timeout(outcome: Outcome, given_s: float, timeout_s: float) -> Outcome:
    """Downgrade a timeout if the deadline left the node under half its time, so that it is not marked as failed."""
    if isinstance(outcome.error, NoAnswerError) and given_s < timeout_s / 2:
        return replace(outcome, error=ConnectionLostError(outcome.error.message))
    return outcome


def connection_error(address: str, error: Exception) -> ConnectionLostError:
    """Convert a network or protocol error to the matching :class:`ConnectionLostError`."""
    if isinstance(error, TimeoutError):
        return NoAnswerError(f"{address}: no answer in time")
    if is_tls_failure(error):
        return TlsError(f"{address}: {explain(error)}")
    return ConnectionLostError(f"{address}: {error}")


def completed_outcome(replies: list[Any], count: int, address: str) -> Outcome:
    """Return the outcome of a completed exchange. More than ``count`` replies is a protocol error."""
    if len(replies) > count:
        return Outcome(replies[:count], connection_error(address, ProtocolError("more replies than requests")))
    return Outcome(replies)


class Connection:
    """A socket to one node. It is unusable after any failure, since a late reply would match the wrong request."""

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
        self._parser = ReplyParser()
        self._address = address

    def exchange(self, payload: bytes, count: int, until: float) -> Outcome:
        """Send ``payload``, read ``count`` replies before ``until`` (monotonic seconds)."""
        replies: list[Any] = []
        try:
            while len(replies) < count:
                replies += [reply for reply in self.listen(payload, until) if not isinstance(reply, Push)]
                payload = b""
        except ConnectionLostError as error:
            return Outcome(replies, error)
        return completed_outcome(replies, count, self._address)

    def listen(self, payload: bytes, until: float) -> list[Any]:
        """Send ``payload``, if any, and return the replies and pushes from one read. Raises ConnectionLostError."""
        try:
            if payload:
                self._socket.settimeout(max(0.001, until - time.monotonic()))
                self._socket.sendall(payload)
            self._socket.settimeout(max(0.001, until - time.monotonic()))
            data = self._socket.recv(READ_BYTES)
            if not data:
                raise ConnectionError("closed by the server")
            return self._parser.feed(data)
        except (OSError, ProtocolError) as error:
            raise connection_error(self._address, error) from error

    def stale(self) -> bool:
        """Return whether an idle connection is readable, which means end of file or an unsolicited reply."""
        poll = select.poll()
        poll.register(self._socket, select.POLLIN)
        return bool(poll.poll(0))

    def close(self) -> None:
        with contextlib.suppress(OSError):
            self._socket.close()


class Pool:
    """Performs exchanges for any number of threads over a bounded number of connections."""

    def __init__(self, policy: Policy) -> None:
        self._policy = policy
        self._slots: Slots[Connection] = Slots(policy.options.max_connections)
        self._lock = threading.Lock()
        self._closed = False

    def perform(self, effect: Exchange) -> Outcome:
        """Perform one exchange. Network errors are returned in the outcome. Raises ClosedError."""
        deadline = time.monotonic() + effect.wait_s
        if effect.connection is not None:
            held: Connection = effect.connection
            return held.exchange(effect.payload, effect.replies, min(deadline, time.monotonic() + effect.timeout_s))
        try:
            idle = self._grant(effect.address, deadline)
            begun = time.monotonic()
            until = min(deadline, begun + effect.timeout_s)
            connection = idle or self._open(effect.address, until)
        except ClosedError:
            raise
        except RaftKVError as error:
            return Outcome((), error, sent=False)
        reusable = hold = False
        try:
            outcome = connection.exchange(effect.payload, effect.replies, until + effect.block_s)
            outcome = excuse_short_timeout(outcome, until - begun, effect.timeout_s)
            reusable = outcome.error is None
            hold = effect.hold and reusable and not any(isinstance(reply, RaftKVError) for reply in outcome.replies)
        finally:
            if not hold:
                self.release(effect.address, connection, reusable=reusable)
        return replace(outcome, connection=connection) if hold else outcome

    def release(self, address: str, connection: Connection, *, reusable: bool) -> None:
        """Return a connection to the pool, or close it if it is not reusable."""
        with self._lock:
            if reusable and not self._closed:
                self._slots.release(address, connection)
            else:
                connection.close()
                self._slots.drop()

    def close(self) -> None:
        """Close the idle connections. Busy connections are closed when their exchanges end."""
        with self._lock:
            self._closed = True
            for connection in self._slots.drain():
                connection.close()

    def _grant(self, address: str, deadline: float) -> Connection | None:
        """Acquire a pool slot. Return an idle connection, or None if the caller must open a new one."""
        while True:
            woken = threading.Event()
            with self._lock:
                waiter = None if self._closed else self._slots.enter(address, woken.set)
            if waiter is not None and waiter.grant is None:
                self._wait(waiter, woken, deadline)
            if waiter is None or waiter.grant is None:
                raise ClosedError("the client was closed")
            grant = waiter.grant
            if grant.evict is not None:
                grant.evict.close()
            if grant.idle is None or not grant.idle.stale():
                return grant.idle
            self.release(address, grant.idle, reusable=False)

    def _wait(self, waiter: Waiter[Connection], woken: threading.Event, deadline: float) -> None:
        try:
            if woken.wait(max(0.0, deadline - time.monotonic())):
                return
            error: BaseException = BusyError(f"all {self._policy.options.max_connections} connections are in use")
        except BaseException as interrupt:  # noqa: BLE001 -- re-raised below, after leaving the queue
            error = interrupt
        with self._lock:
            evicted = self._slots.leave(waiter)
        if evicted is not None:
            evicted.close()
        raise error

    def _open(self, address: str, until: float) -> Connection:
        connection: Connection | None = None
        try:
            connection = Connection(address, until, self._policy.tls.current())
            greeting = connection.exchange(*self._policy.hello(), until)
            check_tls_required(address, greeting.replies)
            if greeting.error is not None:
                raise greeting.error
            if not self._policy.check_handshake(address, greeting.replies):
                raise NoLeaderError(f"{address} does not lead")
        except BaseException:
            if connection is not None:
                connection.close()
            with self._lock:
                self._slots.drop()
            raise
        return connection
