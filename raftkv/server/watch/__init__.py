"""RAFT.WATCH: streams changes to selected keys in log order, starting at any index that the node still has."""

from raftkv.server.watch.log_replayer import LogReplayer
from raftkv.server.watch.service import ShardedError, WatchService

__all__ = ["LogReplayer", "ShardedError", "WatchService"]
