"""``maxmemory``: memory accounting, the limit, and eviction."""

from raftkv.platform.memory import release_free_memory
from raftkv.server.memory.allocator import HeapTrimmer, map_large_blocks, use_one_arena
from raftkv.server.memory.budget import SLACK_BYTES_MIN, MemoryBudget
from raftkv.server.memory.cursors import Cursors
from raftkv.server.memory.eviction import EvictionSelector
from raftkv.server.memory.lazy_freeing import LazyFreeing, free_urgently
from raftkv.server.memory.limits import (
    CLIENTS_SHARE,
    BufferDefaults,
    clients_limit,
    effective_settings,
    tier_limit,
    window_bytes,
)
from raftkv.server.memory.manager import MemoryManager
from raftkv.server.memory.young_generation import GC_GENERATIONS, YoungGenerationLimit
from raftkv.util.system_memory import memory_available

__all__ = [
    "CLIENTS_SHARE",
    "GC_GENERATIONS",
    "SLACK_BYTES_MIN",
    "BufferDefaults",
    "Cursors",
    "EvictionSelector",
    "HeapTrimmer",
    "LazyFreeing",
    "MemoryBudget",
    "MemoryManager",
    "YoungGenerationLimit",
    "clients_limit",
    "effective_settings",
    "free_urgently",
    "map_large_blocks",
    "memory_available",
    "release_free_memory",
    "tier_limit",
    "use_one_arena",
    "window_bytes",
]
