"""Client connections: the listener, command dispatch and reply ordering."""

from raftkv.server.connections.connection import Connection
from raftkv.server.connections.door import Door
from raftkv.server.connections.host import Feeder, Host
from raftkv.server.connections.inlet import Inlet
from raftkv.server.connections.routing import Routing

__all__ = ["Connection", "Door", "Feeder", "Host", "Inlet", "Routing"]
