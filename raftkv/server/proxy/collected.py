"""Bounds the replies that the proxy holds until the rest of their request is answered."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from raftkv.fast import split_replies
from raftkv.machine.results import ERROR_LENGTH_MAX
from raftkv.protocol.encoder import encode
from raftkv.server.client_state import SMALL_BYTES, unreadable_error
from raftkv.server.connections import ConnectionHost


class CollectedReplies:
    """Together they may take half of ``maxmemory_clients``. A request that is the only large one may take more."""

    def __init__(self, node: ConnectionHost) -> None:
        self._node, self._memory, self.spool = node, node.clients.memory, node.clients.spool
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


class Replies:
    """The replies to one client's commands. Those that must wait, and do not fit in memory, go to temporary files."""

    __slots__ = ("_collected", "_files", "_resident", "_stored_bytes", "items", "size")

    def __init__(self, collected: CollectedReplies, count: int) -> None:
        self._collected = collected
        self.items = [b""] * count
        """Empty for a reply that is missing or in a file. Short errors, and so all redirects, stay here."""
        self.size = self._stored_bytes = 0
        self._resident: set[int] = set()
        self._files: list[tuple[list[int], Callable[[], bytes]]] = []

    @property
    def is_in_memory(self) -> bool:
        return not self._files

    def put(self, indexes: Sequence[int], replies: Sequence[bytes]) -> None:
        self._resident.update(indexes)
        for at, reply in zip(indexes, replies, strict=True):
            self.size += len(reply) - len(self.items[at])
            self.items[at] = reply

    def hold(self) -> None:
        """Prepare to wait for further replies."""
        if self._collected.hold(self, self.size - self._stored_bytes):
            return
        items = self.items
        moved = [at for at in self._resident if len(items[at]) > ERROR_LENGTH_MAX or not items[at].startswith(b"-")]
        if data := b"".join([items[at] for at in moved]):
            self._files.append((moved, self._collected.spool.store(data, 2)))
        for at in moved:
            items[at] = b""
        self._stored_bytes += len(data)
        self._resident.clear()
        self.close()

    async def take(self) -> list[bytes]:
        """Return all replies, once the client buffers have room for those in files."""
        if self._files:
            self.hold()
            has_room = asyncio.Event()
            self._collected.spool.when_room(has_room.set, self.size)
            await has_room.wait()
        while self._files:
            indexes, load = self._files.pop()
            try:
                loaded = split_replies(load(), [1] * len(indexes)) or []
            except OSError as error:
                loaded = [encode(unreadable_error(error), 2)] * len(indexes)
            for at, reply in zip(indexes, loaded, strict=True):
                self.items[at] = self.items[at] or reply  # a read that has run again has a later reply
        items, self.items = self.items, []
        return items

    def close(self) -> None:
        """Stop counting the replies."""
        self._collected.release(self)
