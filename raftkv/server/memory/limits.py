"""Derives a node's memory settings from its own settings, the cluster-wide ones and its RAM."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

from raftkv.config import CLUSTER_WIDE, TIER_POLICY, ConfigError, Settings, change
from raftkv.machine.memory import KEYSPACE_POLICY
from raftkv.store.jobs import table_share
from raftkv.util.setting_types import GIB, MIB, MemoryLimit

CLIENTS_SHARE: Final = 8
"""The clients' buffers get 1 / CLIENTS_SHARE of the RAM, and so do the writes that wait for the log, and plugins."""
WINDOW_SHARE: Final = 128
"""Writes move through the log in portions of 1 / WINDOW_SHARE of the RAM, because each step makes a copy."""
BASE_BYTES: Final = 96 * MIB
"""What the interpreter, the log cache, the tier and a forked child take."""
REQUEST_COPIES: Final = 8
REPLY_COPIES: Final = 3
"""How many times its size a forwarded write, or a reply, takes at its peak."""
PLUGIN_RUN_BYTES: Final = 128 * MIB
"""What one run takes at the usual limits, with the copies of its input and output."""
_PLUGIN_LIMITS: Final = ("plugin_max_memory_bytes", "plugin_max_input_bytes", "plugin_max_output_bytes")
_STOCK: Final = Settings()


def effective_settings(own: Settings, overrides: Mapping[bytes, bytes]) -> Settings:
    """Return a node's ``own`` settings, overridden by the cluster-wide values from CONFIG SET."""
    if KEYSPACE_POLICY in overrides and own.maxmemory_policy != TIER_POLICY:
        overrides = {b"maxmemory_policy": overrides[KEYSPACE_POLICY], **overrides}
    for name in CLUSTER_WIDE:
        if value := overrides.get(name.encode()):
            with suppress(ConfigError):  # a value that only a later version understands
                own = change(own, name, value.decode(errors="replace"))
    return own


def tier_limit(settings: Settings, available: int) -> int:
    """Return the memory use above which a node with these settings moves values to disk, or 0 if it never does."""
    return MemoryLimit.in_bytes(settings.maxmemory, available) if settings.maxmemory_policy == TIER_POLICY else 0


def clients_limit(available: int) -> int:
    """Return the default of ``maxmemory_clients``. Below 256 MiB of RAM, the copies of a whole share would not fit."""
    return min(available // CLIENTS_SHARE, max((available - BASE_BYTES) // (REPLY_COPIES + 2), 4 * MIB))


def window_bytes(available: int) -> int:
    """Return how much may be in flight to the leader, to the log or to a follower, given ``available`` bytes of RAM."""
    return max(available // WINDOW_SHARE, MIB)


class BufferDefaults:
    """Lowers the default sizes of buffers to what a node with ``available`` bytes of RAM can hold."""

    def __init__(self, available: int) -> None:
        self._available = available
        self._defaults: dict[str, int] = {}
        """The defaults in force. A setting with any other value was chosen by the operator, and stays."""

    def changes(self, settings: Settings, memory: Settings, taken: int = 0) -> dict[str, Any]:
        """Return the new values for ``settings``, given the ``maxmemory`` and the policy in ``memory``, and the spare
        RAM that tables and buffers have ``taken``.
        """
        changes = {
            name: value
            for name, value in self._derive(settings, memory, taken).items()
            if value != getattr(settings, name) == self._defaults.get(name, getattr(_STOCK, name))
        }
        self._defaults |= changes
        return changes

    def _derive(self, settings: Settings, memory: Settings, taken: int) -> dict[str, int]:
        ram = self._available
        share = max(ram // CLIENTS_SHARE, MIB)
        spare = max(ram - MemoryLimit.in_bytes(memory.maxmemory, ram) - BASE_BYTES, share)
        # Under tiering, the values of a reply have to be loaded too.
        output = share if tier_limit(memory, ram) else max(share, spare // REPLY_COPIES)
        if taken:  # a waiting reply is part of that, and should seldom lower the limit below its own size
            output = min(output, (spare - taken) // (REPLY_COPIES - 1))
        request = max((spare - taken) // REQUEST_COPIES, MIB)
        return {
            "client_output_buffer_limit": min(output, _STOCK.client_output_buffer_limit),
            "max_request_bytes": request if request < GIB else 0,
            "idempotency_max_bytes": min(table_share(spare), _STOCK.idempotency_max_bytes),
            "max_batch_bytes": min(window_bytes(ram), _STOCK.max_batch_bytes),
            "max_pending_bytes": min(max(share, settings.max_batch_bytes), _STOCK.max_pending_bytes),
            # Threads are given up first, because a call can wait for one.
            "plugin_threads": min(max(share // PLUGIN_RUN_BYTES, 1), _STOCK.plugin_threads),
            **{
                name: getattr(_STOCK, name) * min(share, PLUGIN_RUN_BYTES) // PLUGIN_RUN_BYTES
                for name in _PLUGIN_LIMITS
            },
        }
