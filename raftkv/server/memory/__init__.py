"""``maxmemory``: memory accounting, the limit, and eviction."""

from raftkv.server.memory.budget import SLACK_BYTES_MIN, Budget
from raftkv.server.memory.keeper import MEMORY_MARK, MemoryKeeper
from raftkv.server.memory.system import memory_available
from raftkv.server.memory.victims import Victims

__all__ = ["MEMORY_MARK", "SLACK_BYTES_MIN", "Budget", "MemoryKeeper", "Victims", "memory_available"]
