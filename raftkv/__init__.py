"""raftkv: a replicated key-value store that speaks the Redis protocol.

The subpackages are layers, and each imports only from lower layers. See ``docs/internals/architecture.md``.
"""

__version__ = "0.1.0"
