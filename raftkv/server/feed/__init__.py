"""RAFT.WATCH: every change to chosen keys, in the order of the log, from any entry on that the node still has."""

from raftkv.server.feed.past import Past
from raftkv.server.feed.service import Feed

__all__ = ["Feed", "Past"]
