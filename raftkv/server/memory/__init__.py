"""``maxmemory``: memory accounting, the limit, and eviction."""

from raftkv.server.memory.budget import SLACK_BYTES_MIN, Budget
from raftkv.server.memory.keeper import MEMORY_MARK, MemoryKeeper
from raftkv.server.memory.system import memory_available
from raftkv.server.memory.victims import Victims
from raftkv.server.memory.young_generation import YoungGenerationLimit

__all__ = ["MEMORY_MARK", "SLACK_BYTES_MIN", "Budget", "MemoryKeeper", "YoungGenerationLimit", "Victims", "memory_available"]
