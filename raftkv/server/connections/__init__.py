"""Client connections: the listener, command dispatch and reply ordering."""

from raftkv.server.connections.batch_reader import BatchReader
from raftkv.server.connections.connection import Connection
from raftkv.server.connections.host import ConnectionHost, SocketReader
from raftkv.server.connections.listener import ClientListener
from raftkv.server.connections.redirector import Redirector
from raftkv.server.connections.relayed import RelayedConnection, connect_as, identity_of
from raftkv.server.connections.routing import Routing

__all__ = [
    "BatchReader",
    "ClientListener",
    "Connection",
    "ConnectionHost",
    "Redirector",
    "RelayedConnection",
    "Routing",
    "SocketReader",
    "connect_as",
    "identity_of",
]
