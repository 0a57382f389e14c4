"""Copies the catalog from a node of shard 0 to the other shards."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable
from typing import TypeAlias

from raftkv.errors import BusyError
from raftkv.machine.catalog import AddScripts, Catalog, Content, Copy

Send: TypeAlias = Callable[[int, AddScripts | Copy | None], Awaitable[int]]
"""Logs an order, if there is one, on the given shard, and returns the revision that the shard has."""


class Publisher:
    """Sends each shard what it lacks. A change costs one or two messages per shard, and nothing is sent without one.

    Several nodes may publish at once, because a shard ignores every order that does not move it forward.
    """

    def __init__(self, catalog: Catalog, send: Send) -> None:
        self._catalog = catalog
        self._send = send
        self._content: Content | None = None
        self._confirmed: dict[int, Content] = {}
        """The newest content that each shard is known to have."""
        self._locks: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)

    def has(self, shard: int, revision: int) -> bool:
        """Return whether the shard is known to have at least this revision."""
        return shard in self._confirmed and self._confirmed[shard].revision >= revision

    async def update(self, shard: int) -> None:
        """Bring a shard up to this node's revision. Raises RaftKVError."""
        wanted = self._catalog.revision
        async with self._locks[shard]:
            if self.has(shard, wanted):  # concurrent changes share one copy
                return
            content, base = self._current(), self._confirmed.get(shard)
            held = await (self._send(shard, None) if base is None else self._copy(shard, content, base))
            if held < content.revision:  # unknown to this node, or another node has published meanwhile
                held = await self._copy(shard, content, None)
            if held < content.revision:
                raise BusyError(f"shard {shard} has revision {held} of the catalog, not {content.revision}")
            self._confirmed[shard] = content

    async def _copy(self, shard: int, content: Content, base: Content | None) -> int:
        held = 0
        for order in content.orders_after(base):
            held = await self._send(shard, order)
        return held

    def _current(self) -> Content:
        if self._content is None or self._content.revision != self._catalog.revision:
            self._content = self._catalog.content()
        return self._content
