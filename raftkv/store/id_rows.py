"""A sorted table of fixed-width byte rows keyed by stream ID, used for the pending entries of consumer groups.

Rows are packed into chunks, so an update moves at most a few kilobytes and there is no per-row object overhead.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from functools import cache
from itertools import compress, filterfalse
from operator import not_
from struct import Struct
from typing import Final

from raftkv.fast import count_rows_below
from raftkv.store.parts import corrupt_snapshot
from raftkv.store.pieces import Joining

ID_BYTES: Final = 16
FIRST: Final = bytes(ID_BYTES)
"""The smallest possible ID."""
CHUNK_ROWS: Final = 256
_UNPACKED_ROWS: Final = 50
"""The rows that are decoded in one call. A format is cached for each number up to this."""
_AFTER_ID: Final = b"\xff" * (ID_BYTES + 1)
"""An ID suffix that sorts after every row with that ID and before the next ID."""


@cache
def _prefixes(size: int, width: int, count: int) -> Struct:
    return Struct(f"{size}s{width - size}x" * count)


def row_prefixes(rows: bytes | bytearray, start: int, count: int, width: int, size: int) -> Sequence[bytes]:
    """Return the first ``size`` bytes of each of ``count`` rows, from offset ``start`` on."""
    found: list[bytes] = []
    for done in range(0, count, _UNPACKED_ROWS):
        found += _prefixes(size, width, min(count - done, _UNPACKED_ROWS)).unpack_from(rows, start + done * width)
    return found


class IdRows:
    """Rows of ``width`` bytes, each starting with a unique ID of ``id_bytes`` bytes, in ID order."""

    __slots__ = ("_chunks", "_count", "_id_bytes", "width")

    def __init__(self, width: int, rows: bytes = b"", id_bytes: int = ID_BYTES) -> None:
        """Create a table, optionally from the output of :meth:`packed`."""
        self.width = width
        self._id_bytes = id_bytes
        self._count = len(rows) // width
        step = CHUNK_ROWS * width
        self._chunks = [bytearray(rows[at : at + step]) for at in range(0, len(rows), step)] or [bytearray()]

    def __len__(self) -> int:
        return self._count

    def packed(self) -> bytes:
        """Return all rows concatenated."""
        return b"".join(self._chunks)

    def split(self) -> Iterator[bytes]:
        """Yield :meth:`packed` in pieces, and then an empty one."""
        yield from map(bytes, filter(None, self._chunks))
        yield b""

    def join(self) -> Joining[None]:
        """Fill an empty table from the output of :meth:`split`."""
        chunks = []
        while piece := (yield):
            if len(piece) % self.width:
                raise corrupt_snapshot("a consumer group has an incomplete pending entry")
            chunks.append(bytearray(piece))
        self._chunks, self._count = chunks or self._chunks, sum(map(len, chunks)) // self.width

    def copy(self) -> IdRows:
        return IdRows(self.width, self.packed(), self._id_bytes)

    def _locate(self, entry_id: bytes) -> tuple[int, int, bool]:
        """Return (chunk number, offset, found) for the row with this ID, or for its insertion point."""
        number = bisect_right(self._chunks, entry_id + _AFTER_ID, 1) - 1
        chunk = self._chunks[number]
        at = self.width * count_rows_below(chunk, 0, self.width, entry_id)
        return number, at, chunk.startswith(entry_id, at)

    def get(self, entry_id: bytes) -> bytes | None:
        """Return the data that follows the ID in its row, or None if there is no such row."""
        number, at, found = self._locate(entry_id)
        return bytes(self._chunks[number][at + self._id_bytes : at + self.width]) if found else None

    def __contains__(self, entry_id: bytes) -> bool:
        return self._locate(entry_id)[2]

    def put(self, entry_id: bytes, rest: bytes = b"") -> bytearray | None:
        """Insert a row, or replace the data of the row with this ID. Return the old data, if any."""
        number, at, found = self._locate(entry_id)
        chunk = self._chunks[number]
        if found:
            old = chunk[at + self._id_bytes : at + self.width]
            chunk[at + self._id_bytes : at + self.width] = rest
            return old
        chunk[at:at] = entry_id + rest
        self._count += 1
        if len(chunk) > CHUNK_ROWS * self.width:
            # IDs mostly increase, so a chunk that overflows at its end is left full.
            cut = at if at == len(chunk) - self.width else CHUNK_ROWS // 2 * self.width
            self._chunks.insert(number + 1, chunk[cut:])
            self._chunks[number] = chunk[:cut]
        return None

    def extend(self, rows: bytes) -> None:
        """Add sorted rows that all follow the last one."""
        step = CHUNK_ROWS * self.width
        room = max(step - len(self._chunks[-1]), 0)
        self._chunks[-1] += rows[:room]
        for at in range(room, len(rows), step):
            self._chunks.append(bytearray(rows[at : at + step]))
        self._count += len(rows) // self.width

    def pop(self, entry_id: bytes) -> bytearray | None:
        """Remove a row and return its data, or None if there is no such row."""
        number, at, found = self._locate(entry_id)
        if not found:
            return None
        chunk = self._chunks[number]
        old = chunk[at + self._id_bytes : at + self.width]
        del chunk[at : at + self.width]
        self._count -= 1
        if not chunk and len(self._chunks) > 1:
            del self._chunks[number]
        return old

    def remove(self, entry_id: bytes) -> bool:
        """Remove a row; False if there is none."""
        return self.pop(entry_id) is not None

    def _spans(self, ids: Sequence[bytes]) -> Iterator[tuple[int, int, Sequence[bytes], Sequence[bytes]]]:
        """Yield each part of a chunk that may hold any of the sorted IDs: (chunk number, offset, its IDs, those sought)."""
        at = 0
        while (first := at) < len(ids):
            number, start, _ = self._locate(ids[at])
            chunk, is_last = self._chunks[number], number + 1 == len(self._chunks)
            at = len(ids) if is_last else bisect_left(ids, bytes(self._chunks[number + 1][: self._id_bytes]), at + 1)
            count = count_rows_below(chunk, start, self.width, ids[at - 1])
            count += chunk.startswith(ids[at - 1], start + count * self.width)
            yield number, start, row_prefixes(chunk, start, count, self.width, self._id_bytes), ids[first:at]

    def missing(self, ids: Sequence[bytes]) -> list[bytes]:
        """Return those of the sorted IDs that have no row."""
        found: list[bytes] = []
        for _, _, present, sought in self._spans(ids):
            if present != sought:
                found += filterfalse(set(present).__contains__, sought)
        return found

    def remove_all(self, ids: Sequence[bytes]) -> bytearray:
        """Remove the rows of the sorted IDs, and return them concatenated."""
        removed = bytearray()
        for number, start, present, sought in self._spans(ids):
            chunk, span = self._chunks[number], slice(start, start + len(present) * self.width)
            if present == sought:
                removed += chunk[span]
                del chunk[span]
            else:
                rows = row_prefixes(chunk, start, len(present), self.width, self.width)
                is_sought = [*map(set(sought).__contains__, present)]
                removed += b"".join(compress(rows, is_sought))
                chunk[span] = b"".join(compress(rows, map(not_, is_sought)))
            if not chunk and len(self._chunks) > 1:
                del self._chunks[number]
        self._count -= len(removed) // self.width
        return removed

    def rows(self, start: bytes = FIRST) -> Iterator[bytes]:
        """Yield the rows from ID ``start`` on. The table must not change during iteration."""
        number, at, _ = self._locate(start)
        while number < len(self._chunks):
            chunk = self._chunks[number]
            for begin in range(at, len(chunk), self.width):
                yield bytes(chunk[begin : begin + self.width])
            number, at = number + 1, 0

    def runs(self, low: bytes, high: bytes) -> Iterator[bytes]:
        """Yield the rows from ``low`` to ``high`` inclusive, a chunk at a time."""
        (first, start, _), (last, stop, found) = self._locate(low), self._locate(high)
        for number in range(first, last + 1):
            yield bytes(self._chunks[number][start : stop + found * self.width if number == last else None])
            start = 0

    def edges(self) -> tuple[bytes, bytes] | None:
        """Return the first and last IDs, or None if the table is empty."""
        if not self._count:
            return None
        return bytes(self._chunks[0][: self._id_bytes]), bytes(self._chunks[-1][-self.width :][: self._id_bytes])
