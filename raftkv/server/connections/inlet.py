"""The sockets of all clients, read together.

For single commands, an event loop's way is the larger part of the cost: a callback for each socket, and a call to write
each answer. Here one callback reads all sockets that have something, hands the commands that need nothing else on
together, and so they are answered together. What is unusual takes the way of all protocols of asyncio:
``connection.data_received``.

The transports stay: they write what a socket does not take at once, and see how the connection ends.
"""

from __future__ import annotations

import asyncio
import contextlib
import select
from typing import Final

from raftkv.fast import Seat, take
from raftkv.server.clients import Singles
from raftkv.server.connections.host import Fed, Host
from raftkv.server.telemetry import containment
from raftkv.tls.transport import TlsTransport

SOCKETS_MAX: Final = 256
"""Read in one turn of the loop; the others are next."""


class Inlet:
    """Of one node."""

    def __init__(self, node: Host) -> None:
        self._node = node
        self._loop = asyncio.get_running_loop()
        self._seats: dict[int, Seat] = {}
        self._epoll = select.epoll()
        self._loop.add_reader(self._epoll.fileno(), self._read)

    def close(self) -> None:
        """Read no more. The connections are closed already."""
        self._loop.remove_reader(self._epoll.fileno())
        self._epoll.close()

    # ------------------------------------------------------------ whom
    def add(self, connection: Fed) -> None:
        transport, seat = connection.transport, connection.client.seat
        if transport.is_closing():
            return
        transport.pause_reading()
        seat.owner = connection
        seat.tls = transport if isinstance(transport, TlsTransport) else None
        seat.socket = transport.get_extra_info("socket").fileno()
        self._seats[seat.socket] = seat
        if connection.reading:
            self.watch(seat.socket, True)

    def remove(self, seat: Seat) -> None:
        socket, seat.socket = seat.socket, -1
        if self._seats.pop(socket, None) is not None:
            with contextlib.suppress(OSError):  # not watched now
                self._epoll.unregister(socket)

    def watch(self, socket: int, wanted: bool) -> None:
        if wanted:
            self._epoll.register(socket, select.EPOLLIN)
        else:
            self._epoll.unregister(socket)

    # ------------------------------------------------------------ what they sent
    def _read(self) -> None:
        node = self._node
        events = self._epoll.poll(0, SOCKETS_MAX)
        try:
            crowds, others = take(
                events, self._seats, node.settings.proto_max_bulk_len, node.now, not node.routing.detour
            )
        except Exception as error:  # noqa: BLE001 -- what was read from these sockets is lost
            _close([self._seats[socket] for socket, _ in events if socket in self._seats], error)
            return
        for crowd in crowds:
            _, seats, rows, *_ = crowd
            node.metrics.bytes_in += sum(map(len, rows))
            try:
                seats[0].owner.reader.add_singles(Singles(crowd))
            except Exception as error:  # noqa: BLE001 -- the other sockets' data is read already
                _close(seats, error)
        for socket, data in others:
            seat = self._seats.get(socket)
            if seat is None:
                continue  # one of the others has just closed it
            if data is None:  # the transport finds out how it has ended
                self.remove(seat)
                seat.owner.transport.resume_reading()
            elif data:
                seat.owner.data_received(data)


def _close(seats: list[Seat], error: Exception) -> None:
    """Close the connections of a step that failed for all of them together."""
    containment.handle("connection", error)
    for seat in seats:
        if seat.owner is not None:
            seat.owner.client.close()
