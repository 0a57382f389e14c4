"""Bounds the replies that the proxy holds until the rest of their request is answered."""

from __future__ import annotations

from raftkv.errors import BusyError
from raftkv.server.client_state import SMALL_BYTES
from raftkv.server.connections import ConnectionHost


class CollectedReplies:
    """Together they may take half of ``maxmemory_clients``. A request that is the only large one may take more."""

    def __init__(self, node: ConnectionHost) -> None:
        self._node, self._memory = node, node.clients.memory
        self._sizes: dict[object, int] = {}
        self._total = 0

    def is_too_large(self, size: int) -> bool:
        """Return whether the replies to one request, from all its shards, exceed what any client may be sent."""
        return size > self._memory.limit and size > self._node.settings.client_output_buffer_limit

    def hold(self, request: object, size: int) -> bool:
        """Count ``size`` bytes in all for a request, or return False if they do not fit."""
        if size > SMALL_BYTES:
            others, limit = self._total - self._sizes.get(request, 0), self._memory.limit / 2
            if others > self._memory.window and others + size > limit:
                return False
            self._sizes[request], self._total = size, others + size
        return True

    def release(self, request: object) -> None:
        self._total -= self._sizes.pop(request, 0)


def no_room_error() -> BusyError:
    return BusyError(
        "the replies that the proxy is collecting fill its memory, so this command had no effect; try again, or raise "
        "maxmemory_clients"
    )
