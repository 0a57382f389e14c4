"""The cursors of FT.AGGREGATE and FT.HYBRID, and the memory that a node gives to the results of queries."""

from __future__ import annotations

import secrets
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Final

import msgspec

from raftkv.config import Settings
from raftkv.errors import CommandError, module_error
from raftkv.protocol.replies import Reply
from raftkv.serialization import encode_msgpack
from raftkv.server.memory.budget import MemoryBudget
from raftkv.server.runtime import Component, GroupEvents

CURSORS_MAX: Final = 1024
USER_CURSORS_MAX: Final = 128
BYTES_MAX: Final = 256 * 2**20
MEMORY_SHARE: Final = 8
"""Cursors together take at most this fraction of ``maxmemory``."""
_ID_BITS: Final = 53
"""An ID fits a double, which is how JavaScript clients read it. It is random, so that no other node knows it."""
_OBJECT_BYTES: Final = 48


@dataclass(slots=True)
class _Cursor:
    user: str
    total: int
    results: list[bytes]
    """The unread results, last first. Each stays encoded, so that taking them from a child does not stall the node."""
    page_size: int
    idle_s: float
    expires_at: float
    size: int


def _size_of(results: list[bytes]) -> int:
    return _OBJECT_BYTES * len(results) + sum(map(len, results))


class Cursors(Component):
    """Holds results until their user reads them, on any connection. They count as used memory.

    Implements :class:`raftkv.commands.registry.ReadingNode`.
    """

    def __init__(self, settings: Settings, memory: MemoryBudget, monotonic: Callable[[], float]) -> None:
        self.monotonic = monotonic
        self.reply_bytes_max = settings.client_output_buffer_limit
        self._memory = memory
        self._cursors: dict[int, _Cursor] = {}

    def attach(self, events: GroupEvents) -> None:
        events.disputed.subscribe(self._discard_all)

    def _discard_all(self) -> None:
        for number in list(self._cursors):
            self.discard_cursor(number)

    def apply_settings(self, settings: Settings) -> None:
        self.reply_bytes_max = settings.client_output_buffer_limit

    def step(self) -> None:
        """Delete the cursors that have been idle for too long."""
        now = self.monotonic()
        for number in [number for number, cursor in self._cursors.items() if cursor.expires_at <= now]:
            self.discard_cursor(number)

    def open_cursor(self, user: str, total: int, results: list[Reply], page_size: int, idle_ms: int) -> int:
        """Keep results, and return the ID of their cursor. Raises CommandError."""
        while (number := secrets.randbits(_ID_BITS)) in self._cursors or not number:
            pass
        encoded = [*map(encode_msgpack, reversed(results))]
        self._keep(number, _Cursor(user, total, encoded, page_size, idle_ms / 1000, 0.0, _size_of(encoded)))
        return number

    def export(self, numbers: tuple[int, ...]) -> bytes:
        """Serialize the cursors that a forked child has opened."""
        return encode_msgpack({number: self._cursors[number] for number in numbers if number in self._cursors})

    def adopt(self, exported: bytes) -> tuple[int, ...]:
        """Keep all of a child's cursors, or else none, and return their IDs. Raises CommandError."""
        cursors = msgspec.msgpack.decode(exported, type=dict[int, _Cursor])
        with ExitStack() as kept:
            for number, cursor in cursors.items():
                self._keep(number, cursor)
                kept.callback(self.discard_cursor, number)
            kept.pop_all()
        return tuple(cursors)

    def _keep(self, number: int, cursor: _Cursor) -> None:
        self.step()
        memory, owners = self._memory, Counter(other.user for other in self._cursors.values())
        if len(self._cursors) >= CURSORS_MAX or owners[cursor.user] >= USER_CURSORS_MAX:
            raise module_error(
                f"Too many cursors allocated: a node keeps {USER_CURSORS_MAX} for one user and {CURSORS_MAX} in all; "
                "read them to the end, or delete them with FT.CURSOR DEL"
            )
        limit = memory.limit or memory.tier_limit
        room = min(BYTES_MAX, limit // MEMORY_SHARE if limit else BYTES_MAX) - memory.cursor_bytes
        if (size := cursor.size) > room:
            raise CommandError(
                f"this cursor needs {size} bytes, and {max(room, 0)} are left for cursors; load fewer fields or rows, "
                "or delete other cursors",
                code="OOM",
            )
        self._cursors[number], cursor.expires_at = cursor, self.monotonic() + cursor.idle_s
        memory.cursor_bytes += size

    def read(self, user: str, number: int, page_size: int | None) -> tuple[int, list[Reply], int]:
        """Return the total, the next page, and the cursor's ID or 0 after the last page. Raises CommandError."""
        cursor = self._find(user, number)
        if cursor is None:
            raise module_error("Cursor not found")
        cursor.page_size, cursor.expires_at = page_size or cursor.page_size, self.monotonic() + cursor.idle_s
        page = cursor.results[: -cursor.page_size - 1 : -1]
        del cursor.results[-len(page) :]
        freed = _size_of(page)
        cursor.size -= freed
        self._memory.cursor_bytes -= freed
        if not cursor.results:
            self.discard_cursor(number)
        return cursor.total, [*map(msgspec.msgpack.decode, page)], number if cursor.results else 0

    def delete(self, user: str, number: int) -> None:
        """Delete a cursor. Raises CommandError."""
        if self._find(user, number) is None:
            raise module_error("Cursor does not exist")
        self.discard_cursor(number)

    def _find(self, user: str, number: int) -> _Cursor | None:
        cursor = self._cursors.get(number)
        return cursor if cursor is not None and cursor.user == user and cursor.expires_at > self.monotonic() else None

    def discard_cursor(self, number: int) -> None:
        """Delete a cursor, if it exists."""
        if number in self._cursors:
            self._memory.cursor_bytes -= self._cursors.pop(number).size
