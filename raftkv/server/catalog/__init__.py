"""Keeps users, loaded scripts, functions, indexes and settings the same on all shards (:mod:`raftkv.machine.catalog`).

service    ``node.catalog``, the interface for the rest of the server
control    the protocol, which does no I/O, so the simulator runs it too
publisher  sends each shard what it lacks
"""

from raftkv.server.catalog.control import CatalogControl
from raftkv.server.catalog.service import CatalogService

__all__ = ["CatalogControl", "CatalogService"]
