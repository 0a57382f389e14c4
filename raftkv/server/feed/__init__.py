"""RAFT.WATCH: streams changes to selected keys in log order, starting at any index that the node still has."""

from raftkv.server.feed.past import Past
from raftkv.server.feed.service import Feed

__all__ = ["Feed", "Past"]
