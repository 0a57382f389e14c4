"""Eventual databases on this node: served to clients, told to the other members, kept on disk.

A node loads this, and :mod:`raftkv.eventual`, only when it has such databases: whoever has none pays nothing for them.
"""

from raftkv.server.eventual.backup import catch_up, write_snapshot
from raftkv.server.eventual.disk import Saved, open_saved
from raftkv.server.eventual.service import EventualDatabases

__all__ = ["EventualDatabases", "Saved", "catch_up", "open_saved", "write_snapshot"]
