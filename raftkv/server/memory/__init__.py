"""``maxmemory``: memory accounting, the limit, and eviction."""

from raftkv.server.memory.allocator import use_one_arena
from raftkv.server.memory.budget import SLACK_BYTES_MIN, MemoryBudget
from raftkv.server.memory.eviction import EvictionSelector
from raftkv.server.memory.manager import MemoryManager
from raftkv.server.memory.system import memory_available
from raftkv.server.memory.young_generation import GC_GENERATIONS, YoungGenerationLimit

__all__ = [
    "GC_GENERATIONS",
    "SLACK_BYTES_MIN",
    "EvictionSelector",
    "MemoryBudget",
    "MemoryManager",
    "YoungGenerationLimit",
    "memory_available",
    "use_one_arena",
]
