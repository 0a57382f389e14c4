"""RAFT.WATCH streams changes to selected keys in log order, starting at any index that the node still has. RAFT.PAST
returns the values that keys had at such an index.
"""

from raftkv.server.watch.log_replayer import LogReplayer
from raftkv.server.watch.past import PastReader
from raftkv.server.watch.service import PROGRESS_S, ShardedError, WatchService

__all__ = ["PROGRESS_S", "LogReplayer", "PastReader", "ShardedError", "WatchService"]
