"""The interfaces between client connections and the node."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Any, Protocol

from raftkv.consensus.transport.tunnels import Tunnels, TunnelTarget
from raftkv.fast import ClientSocket
from raftkv.fast.plain import Lane
from raftkv.protocol.replies import Reply
from raftkv.server.client_state import BatchedConnection, Client, Consistency, PendingRequest, ResolvedCommand
from raftkv.server.connections.redirector import Redirector
from raftkv.server.connections.routing import Routing
from raftkv.server.context import Node
from raftkv.server.reads import Readers
from raftkv.server.telemetry import Logger


class WritePath(Protocol):
    """The interface through which a client connection submits writes for execution."""

    def submit(self, request: PendingRequest) -> None:
        """Execute the request's commands, locally or on the leader."""
        ...


class ReadPath(Protocol):
    """The interface through which a client connection submits reads for execution."""

    consistency: Consistency

    def add(self, request: PendingRequest) -> None:
        """Queue a read-only request."""
        ...

    def lane(self, database: int, proto: int) -> Lane | None:
        """Return the batching key (:class:`Lane`) for clients that use this database and RESP version.

        The reads of clients with the same key are batched together, and so are their writes.
        """
        ...


class ReadableConnection(BatchedConnection, Protocol):
    """The interface that a :class:`SocketReader` needs from a connection."""

    transport: asyncio.Transport
    reading: bool
    """Whether the connection currently accepts input."""
    reader: ReadPath
    writer: WritePath

    def data_received(self, data: bytes) -> None:
        """Handle input from the socket that did not join a shared batch."""
        ...


class SocketReader(Protocol):
    """Reads from client sockets (see :class:`raftkv.server.connections.batch_reader.BatchReader`)."""

    def add(self, connection: ReadableConnection) -> None:
        """Take over reading from the connection's transport, which must already have started reading."""
        ...

    def remove(self, socket_state: ClientSocket) -> None:
        """Stop reading a socket, because the connection is closing or its transport takes over again."""
        ...

    def set_reading(self, socket: int, enabled: bool) -> None:
        """Resume or pause reading a socket."""
        ...

    def ready_sockets(self) -> Iterable[int]:
        """Return the sockets that have input to read, or whose peers have hung up."""
        ...

    def close(self) -> None:
        """Stop reading all sockets."""
        ...


class OtherShards(Protocol):
    """Runs the commands of the clients that have sent RAFT.KEYSPACE ALL."""

    def handler_of(self, client: Client, resolved: ResolvedCommand) -> Callable[[Any, ResolvedCommand], Reply] | None:
        """Return the function to call with the connection and the command, or None if the command stays on this node."""
        ...


class ConnectionHost(Node, Protocol):
    """The interface that a client connection needs from the node: everything in :class:`Node`, plus command routing,
    read execution and socket reading.
    """

    log: Logger
    now: float
    """A recent value of Clock.monotonic(). It is accurate enough for idle times and needs no clock call."""
    routing: Routing
    redirector: Redirector
    readers: Readers
    batch_reader: SocketReader
    tunnels: Tunnels

    @property
    def proxy(self) -> OtherShards:
        """The way to the keys of other shards."""
        ...

    def tunnel_target(self, node_id: str) -> TunnelTarget | None:
        """Return where to open a tunnel to another member, or None if it is unknown."""
        ...

    @property
    def clients_max(self) -> int:
        """The maximum number of client connections."""
        ...
