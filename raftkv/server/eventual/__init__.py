"""Runs eventual databases on a node: serves clients, replicates to peers and persists to disk.

A node imports this package and :mod:`raftkv.eventual` only if it has eventual databases, so other nodes pay nothing for
the feature.
"""

from raftkv.server.eventual.backup import catch_up, write_snapshot
from raftkv.server.eventual.log_copier import LogCopier
from raftkv.server.eventual.service import EventualDatabases
from raftkv.server.eventual.storage import EventualStorage, open_storage

__all__ = ["EventualDatabases", "EventualStorage", "LogCopier", "catch_up", "open_storage", "write_snapshot"]
