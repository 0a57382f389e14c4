"""The node, as its clients' connections use it."""

from __future__ import annotations

import asyncio
from typing import Protocol

from raftkv.fast import Seat
from raftkv.fast.plain import Lane
from raftkv.server.clients import Consistency, Lone, Singles, Ticket
from raftkv.server.connections.routing import Routing
from raftkv.server.context import Node
from raftkv.server.reads import Readers
from raftkv.server.telemetry import Logger


class Writes(Protocol):
    """Where writes go."""

    def submit(self, ticket: Ticket) -> None:
        """Do them, wherever that is."""
        ...


class Reads(Protocol):
    """Where reads go."""

    consistency: Consistency

    def add(self, ticket: Ticket) -> None:
        """A ticket whose commands do not write."""
        ...

    def add_singles(self, singles: Singles) -> None:
        """Single commands of clients that wait for nothing else, and are in one :meth:`lane`."""
        ...

    def lane(self, database: int, proto: int) -> Lane | None:
        """Where a client with these puts single commands."""
        ...


class Fed(Lone, Protocol):
    """A connection, as whoever reads its socket sees it."""

    transport: asyncio.Transport
    reading: bool
    """What it sends is wanted now."""
    reader: Reads

    def data_received(self, data: bytes) -> None:
        """Anything but a single command that can go its way at once."""
        ...


class Feeder(Protocol):
    """Reads from clients' sockets (:class:`raftkv.server.connections.inlet.Inlet`)."""

    def add(self, connection: Fed) -> None:
        """Read from it in place of its transport, which has begun to."""
        ...

    def remove(self, seat: Seat) -> None:
        """Its connection ends, or its transport reads again."""
        ...

    def watch(self, socket: int, wanted: bool) -> None:
        """Whether it shall be read."""
        ...

    def close(self) -> None:
        """Read no more."""
        ...


class Host(Node, Protocol):
    """Besides what commands see, the ways that a command can take from a connection."""

    log: Logger
    now: float
    """Clock.monotonic() of a moment ago: exact enough for idle times, and free."""
    clients_max: int
    routing: Routing
    readers: Readers
    inlet: Feeder
