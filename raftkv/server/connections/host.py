"""The interfaces between client connections and the node."""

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
    """The destination of a connection's writes."""

    def submit(self, ticket: Ticket) -> None:
        """Execute the request's commands, locally or on the leader."""
        ...


class Reads(Protocol):
    """The destination of a connection's reads."""

    consistency: Consistency

    def add(self, ticket: Ticket) -> None:
        """Queue a read-only request."""
        ...

    def add_singles(self, singles: Singles) -> None:
        """Queue a batch of unpipelined commands that share one :meth:`lane`."""
        ...

    def lane(self, database: int, proto: int) -> Lane | None:
        """Return the batching key for unpipelined commands with this database and protocol version."""
        ...


class Fed(Lone, Protocol):
    """The interface that a :class:`SocketReader` needs from a connection."""

    transport: asyncio.Transport
    reading: bool
    """Whether the connection currently accepts input."""
    reader: Reads

    def data_received(self, data: bytes) -> None:
        """Handle any input other than a single command that can be batched immediately."""
        ...


class Feeder(Protocol):
    """Reads from client sockets (see :class:`raftkv.server.connections.inlet.Inlet`)."""

    def add(self, connection: Fed) -> None:
        """Take over reading from the connection's transport, which must already have started reading."""
        ...

    def remove(self, seat: Seat) -> None:
        """Stop reading a socket, because the connection is closing or its transport takes over again."""
        ...

    def watch(self, socket: int, wanted: bool) -> None:
        """Resume or pause reading a socket."""
        ...

    def close(self) -> None:
        """Stop reading all sockets."""
        ...


class Host(Node, Protocol):
    """The node as a connection sees it: the interface of server commands, plus routing and the read paths."""

    log: Logger
    now: float
    """A recent value of Clock.monotonic(). It is accurate enough for idle times and needs no clock call."""
    clients_max: int
    routing: Routing
    readers: Readers
    inlet: Feeder
