"""Memory that ends: what the data takes, how much it may, and which keys have to go."""

from raftkv.server.memory.budget import SLACK_BYTES_MIN, Budget
from raftkv.server.memory.keeper import MEMORY_MARK, MemoryKeeper
from raftkv.server.memory.system import memory_available
from raftkv.server.memory.victims import Victims

__all__ = ["MEMORY_MARK", "SLACK_BYTES_MIN", "Budget", "MemoryKeeper", "Victims", "memory_available"]
