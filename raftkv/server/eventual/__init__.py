"""Runs eventual databases on a node: serves clients, replicates to peers and persists to disk.

A node imports this package and :mod:`raftkv.eventual` only if it has eventual databases, so other nodes pay nothing for
the feature.
"""

from raftkv.server.eventual.backup import catch_up, write_snapshot
from raftkv.server.eventual.disk import Saved, open_saved
from raftkv.server.eventual.service import EventualDatabases

__all__ = ["EventualDatabases", "Saved", "catch_up", "open_saved", "write_snapshot"]
