"""Socket options, and what the kernel knows about a connection."""

from __future__ import annotations

import errno
import fcntl
import select
import socket
import sys
import termios
import time
from contextlib import ExitStack
from enum import IntEnum
from typing import Final

from raftkv.platform import IS_LINUX

NO_SIGPIPE: Final[int] = getattr(socket, "MSG_NOSIGNAL", 0)
"""A flag for ``send``. It matters only in a program that has undone Python's default of ignoring SIGPIPE."""
HANG_UP_POLL_S: Final = 0.1
_OUT_OF_ORDER: Final = slice(224, 228)
"""The field ``tcpi_rcv_ooopack`` in the ``tcp_info`` of Linux 5.4 and later."""
_NOTSENT_LOWAT: Final[int | None] = getattr(socket, "TCP_NOTSENT_LOWAT", 25 if IS_LINUX else None)
"""Pythons built against an old C library, such as conda-forge's, lack the name. 25 is Linux's number."""


class HangUp(IntEnum):
    """How far the peer has closed a connection."""

    NONE = 0
    FINISHED = 1
    """It sends no more, but may still read."""
    GONE = 2


def set_low_latency(connection: socket.socket) -> None:
    """Disable Nagle's algorithm, and enable keepalive probes."""
    _tune(connection, socket.TCP_NODELAY, 1)
    _tune(connection, socket.SO_KEEPALIVE, 1, socket.SOL_SOCKET)


def set_keepalive(connection: socket.socket, idle_s: int, interval_s: int, probes: int) -> None:
    """Time the keepalive probes. On Linux, unacknowledged data ends the connection after the same total time."""
    for name, value in (
        ("TCP_KEEPIDLE" if hasattr(socket, "TCP_KEEPIDLE") else "TCP_KEEPALIVE", idle_s),
        ("TCP_KEEPINTVL", interval_s),
        ("TCP_KEEPCNT", probes),
        ("TCP_USER_TIMEOUT", 1000 * (idle_s + probes * interval_s)),
    ):
        _tune(connection, getattr(socket, name, None), value)


def limit_unsent(connection: socket.socket, size: int) -> None:
    """Keep about ``size`` unsent bytes in the kernel at most."""
    _tune(connection, _NOTSENT_LOWAT, size)


def _tune(connection: socket.socket, option: int | None, value: int, level: int = socket.IPPROTO_TCP) -> None:
    """Set an option if the system has it."""
    try:
        if option is not None:
            connection.setsockopt(level, option, value)
    except OSError as error:
        # macOS reports EINVAL once the peer has reset the connection, which the next read finds out.
        if error.errno not in {errno.ENOPROTOOPT, errno.EINVAL, errno.ECONNRESET}:
            raise


def out_of_order_packets(connection: socket.socket) -> int:
    """Return how many packets have arrived behind a missing one, or 0 if the system does not tell."""
    if not IS_LINUX:
        return 0
    try:
        info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _OUT_OF_ORDER.stop)
    except OSError:  # the connection has closed
        return 0
    return int.from_bytes(info[_OUT_OF_ORDER], sys.byteorder)


def unread_bytes(fd: int) -> int:
    try:
        return int.from_bytes(fcntl.ioctl(fd, termios.FIONREAD, bytes(4)), sys.byteorder)
    except OSError:  # reading the socket reports it
        return 0


def hang_up_of(connection: socket.socket) -> HangUp:
    """Return how far the peer has closed a TCP connection, without reading from it."""
    if hasattr(select, "POLLRDHUP"):
        if not (events := _poll(connection, select.POLLRDHUP, 0)):
            return HangUp.NONE
        return HangUp.GONE if events & (select.POLLERR | select.POLLHUP) else HangUp.FINISHED
    events = _poll(connection, select.POLLIN, 0)
    if not events or (events == select.POLLIN and unread_bytes(connection.fileno())):
        return HangUp.NONE
    # POLLHUP does not tell, because macOS also reports it for a half-closed connection.
    return HangUp.FINISHED if _has_peer(connection) else HangUp.GONE


def _has_peer(connection: socket.socket) -> bool:
    plain = socket.socket(connection.family, socket.SOCK_STREAM, 0, connection.fileno())  # uvloop caches the address
    try:
        plain.getpeername()
    except OSError:
        return False
    finally:
        plain.detach()
    return True


def wait_until_closed(end: socket.socket) -> None:
    """Wait until the other end of a socket pair is closed, without reading."""
    # macOS stops watching for a hang-up once data arrives, so there the question is repeated.
    while not _poll(end, select.POLLHUP, None if IS_LINUX else 0):
        time.sleep(HANG_UP_POLL_S)


def _poll(connection: socket.socket, wanted: int, timeout_ms: int | None) -> int:
    poll = select.poll()
    poll.register(connection.fileno(), wanted)
    return sum(events for _, events in poll.poll(timeout_ms))


def send_without_waiting(connection: socket.socket, data: memoryview) -> int:
    """Send as much as fits on a blocking socket. Raises BlockingIOError if nothing does."""
    if IS_LINUX:
        return connection.send(data, socket.MSG_DONTWAIT | NO_SIGPIPE)
    connection.setblocking(False)  # macOS waits for buffer space in spite of MSG_DONTWAIT
    try:
        return connection.send(data, NO_SIGPIPE)
    finally:
        connection.setblocking(True)


def reserve_ports(stack: ExitStack, host: str, count: int) -> list[int]:
    """Return different free ports. On Linux, they stay reserved until ``stack`` is closed.

    A server can still listen there, because both sockets set SO_REUSEADDR and this one never listens. Other systems
    would refuse it the address.
    """
    with ExitStack() as held:
        holders = [held.enter_context(socket.socket()) for _ in range(count)]
        for holder in holders:
            holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            holder.bind((host, 0))
        if IS_LINUX:
            stack.push(held.pop_all())
        return [holder.getsockname()[1] for holder in holders]
