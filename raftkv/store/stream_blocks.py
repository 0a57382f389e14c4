"""The blocks of a stream (:mod:`raftkv.store.stream`), in their open, sealed and paged forms.

Each entry has a row in ``rows`` (its ID and end offset) and its fields and values in ``data``, encoded as a RESP
command so that :func:`raftkv.fast.parse` can decode many at once. Field names are stored only if they differ from those
of the block's first entry. That is the form of snapshots and digests, and of the blocks that are being changed. The
others are *sealed*: their entries take about four bytes each plus their strings, and are decoded when they are read.
Which blocks are sealed is not part of the value. The pieces of a large stream keep them sealed.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from functools import lru_cache
from struct import Struct
from typing import Any, Final, NamedTuple, TypeAlias, final

import msgspec

from raftkv.fast import (
    count_rows_below,
    parse,
    seal_entries,
    unseal_entries,
)
from raftkv.protocol.encoder import encode_command
from raftkv.serialization import encode_msgpack
from raftkv.store import listpack
from raftkv.store.id_rows import row_prefixes
from raftkv.store.pages import Page, Pager
from raftkv.store.parts import corrupt_snapshot

Id: TypeAlias = bytes
Entry: TypeAlias = tuple[Id, list[bytes]]
"""A stream entry: its ID and its alternating fields and values."""

ID_MIN: Final[Id] = bytes(16)
ID_MAX: Final[Id] = b"\xff" * 16
BLOCK_ENTRIES: Final = 100
"""The maximum entries per block, equal to the default ``stream-node-max-entries`` of Redis."""
BLOCK_BYTES: Final = 4096
"""The maximum size of a block, equal to the default ``stream-node-max-bytes`` of Redis."""
SEALED_BYTES_MAX: Final = 32 * 1024
"""A block with more data holds one large entry, and sealing it would only add a copy to each read."""

ID_PARTS: Final = Struct(">QQ")
BLOCK_HEAD: Final = Struct(">16sIII")
"""A block's header: its last ID (even if deleted), its size in Redis, the number of entries ever appended, and the
number of bytes trimmed from the front of ``data``.
"""
ENTRY_ROW: Final = Struct(">16sI")
"""An entry's row: its ID and the end offset of its data, counted as if nothing had been trimmed."""
_OWN_FIELDS: Final = 1 << 31
"""The flag in a row's end offset that marks an entry with its own field names."""
_ROW_OF_ONE: Final = ENTRY_ROW.pack(ID_MIN, 1)
_OPEN_OBJECTS_BYTES: Final = 272
_SEALED_OBJECTS_BYTES: Final = 216
"""The Python objects of a block without its entries. Asking them for their sizes would take most of MEMORY USAGE's time."""


class Block(NamedTuple):
    """A run of consecutive entries, corresponding to one listpack node in Redis."""

    first: Id
    """The ID of the first entry that was appended, even if it has been deleted."""
    fields: tuple[bytes, ...]
    """The field names of the first entry that was appended."""
    rows: bytearray
    data: bytearray

    @classmethod
    def begin(cls, entry_id: Id, fields: tuple[bytes, ...]) -> Block:
        """Create an empty block for an entry with this ID and these field names."""
        size = listpack.FRAME_BYTES + 3 * listpack.integer_bytes(0) + listpack.integer_bytes(len(fields))
        rows = bytearray(BLOCK_HEAD.pack(entry_id, size + sum(map(listpack.element_bytes, fields)), 0, 0))
        return cls(entry_id, fields, rows, bytearray())

    def copy(self) -> Block:
        return Block(self.first, self.fields, self.rows.copy(), self.data.copy())

    def sealed(self) -> Block | SealedBlock:
        """Return the compact form of the block, or the block itself if it has none."""
        entries = seal_entries(self.rows, self.data) if self.live and len(self.data) <= SEALED_BYTES_MAX else None
        return self if entries is None else SealedBlock(self.first, self.fields, self.live, self.size, entries)

    def opened(self) -> Block:
        return self

    def rows_and_data(self) -> tuple[bytearray, bytearray]:
        return self.rows, self.data

    def readable(self) -> Block:
        return self

    def measure(self) -> int:
        """Return the bytes that the block uses in this process, without its field names."""
        return _OPEN_OBJECTS_BYTES + self.rows.__alloc__() + self.data.__alloc__()

    @property
    def size(self) -> int:
        return len(self.rows) + len(self.data)

    @property
    def oldest(self) -> Id:
        """The ID of the oldest entry, which must exist."""
        return self.id_at(0)

    @property
    def live(self) -> int:
        """The number of entries currently in the block."""
        return (len(self.rows) - BLOCK_HEAD.size) // ENTRY_ROW.size

    @property
    def last(self) -> Id:
        """The newest ID appended to the block, even if that entry was deleted."""
        return bytes(self.rows[:16])

    def full_for(self, pairs: Sequence[bytes]) -> bool:
        """Return whether Redis would start a new node for an entry with these fields and values."""
        _, size, taken, _ = BLOCK_HEAD.unpack_from(self.rows)
        return bool(taken >= BLOCK_ENTRIES or size + sum(map(len, pairs)) >= BLOCK_BYTES)

    def append(self, entry_id: Id, pairs: Sequence[bytes]) -> None:
        """Append an entry to the block."""
        own = tuple(pairs[::2]) != self.fields
        self.data.extend(encode_command(pairs if own else pairs[1::2]))
        _, size, taken, gone = BLOCK_HEAD.unpack_from(self.rows)
        size += self._redis_bytes(entry_id, pairs, own=own)
        BLOCK_HEAD.pack_into(self.rows, 0, entry_id, size, taken + 1, gone)
        self.rows.extend(ENTRY_ROW.pack(entry_id, gone + len(self.data) + own * _OWN_FIELDS))

    def _redis_bytes(self, entry_id: Id, pairs: Sequence[bytes], *, own: bool) -> int:
        """Return the size that an entry would have in a Redis listpack: flags, ID delta, fields and values, and element
        count.

        ``own`` means that the entry's field names differ from those of the block's first entry, and so are stored too.
        """
        (ms, sequence), (first_ms, first_sequence) = ID_PARTS.unpack(entry_id), ID_PARTS.unpack(self.first)
        count = len(pairs) // 2
        numbers = [0, _signed(ms - first_ms), _signed(sequence - first_sequence), 2 * count + 4 if own else count + 3]
        if own:
            numbers.append(count)
        return sum(map(listpack.integer_bytes, numbers)) + sum(
            map(listpack.element_bytes, pairs if own else pairs[1::2])
        )

    def validate(self) -> None:
        """Raise InvariantError if the block's sizes do not match."""
        first, _, rows, data = self
        live, rest = divmod(len(rows) - BLOCK_HEAD.size, ENTRY_ROW.size)
        end = live and ENTRY_ROW.unpack_from(rows, -ENTRY_ROW.size)[1] % _OWN_FIELDS - BLOCK_HEAD.unpack_from(rows)[3]
        if rest or end != len(data) or len(first) != 16:
            raise corrupt_snapshot("a block of a stream has a wrong size")

    # ------------------------------------------------------------ look-up
    def count_below(self, entry_id: Id) -> int:
        """Return the number of entries whose ID is smaller than ``entry_id``."""
        return count_rows_below(self.rows, BLOCK_HEAD.size, ENTRY_ROW.size, entry_id)

    def count_up_to(self, entry_id: Id) -> int:
        """Return the number of entries whose ID is at most ``entry_id``."""
        below = count_rows_below(self.rows, BLOCK_HEAD.size, ENTRY_ROW.size, entry_id)
        return below + self.rows.startswith(entry_id, BLOCK_HEAD.size + below * ENTRY_ROW.size)

    def ids(self, count: int) -> Sequence[Id]:
        """Return the IDs of the oldest ``count`` entries."""
        return row_prefixes(self.rows, BLOCK_HEAD.size, count, ENTRY_ROW.size, len(ID_MIN))

    def id_at(self, position: int) -> Id:
        at = BLOCK_HEAD.size + position * ENTRY_ROW.size
        return bytes(self.rows[at : at + 16])

    def _data_offset(self, position: int) -> int:
        """Return the offset in ``data`` of the entry at ``position``, or the length of ``data`` for the position after
        the last entry.
        """
        if not position:
            return 0
        end: int = ENTRY_ROW.unpack_from(self.rows, BLOCK_HEAD.size + (position - 1) * ENTRY_ROW.size)[1]
        return end % _OWN_FIELDS - int(BLOCK_HEAD.unpack_from(self.rows)[3])

    def entries(self, start: int, stop: int) -> list[Entry]:
        """Decode the entries at positions ``start`` to ``stop``, exclusive."""
        if start >= stop:
            return []
        size = len(self.data)
        found, _ = parse(memoryview(self.data), self._data_offset(start), stop - start, size, size)
        rows = memoryview(self.rows)[BLOCK_HEAD.size + start * ENTRY_ROW.size : BLOCK_HEAD.size + stop * ENTRY_ROW.size]
        return [
            (entry_id, pairs if end & _OWN_FIELDS else self._with_fields(pairs))
            for (entry_id, end), pairs in zip(ENTRY_ROW.iter_unpack(rows), found, strict=True)
        ]

    def _with_fields(self, values: list[bytes]) -> list[bytes]:
        pairs = values * 2
        pairs[::2], pairs[1::2] = self.fields, values
        return pairs

    # ------------------------------------------------------------ removal
    def cut_front(self, count: int) -> None:
        """Remove the block's oldest ``count`` entries."""
        size = self._data_offset(count)
        last, redis_bytes, taken, gone = BLOCK_HEAD.unpack_from(self.rows)
        BLOCK_HEAD.pack_into(self.rows, 0, last, redis_bytes, taken, gone + size)
        del self.data[:size]
        del self.rows[BLOCK_HEAD.size : BLOCK_HEAD.size + count * ENTRY_ROW.size]

    def cut_back(self, head: bytearray, rows_bytes: int, data_bytes: int) -> None:
        """Undo the appends since the block had this header and these sizes."""
        self.rows[: BLOCK_HEAD.size] = head
        del self.rows[rows_bytes:], self.data[data_bytes:]

    def remove(self, start: int, stop: int) -> None:
        """Remove the entries at positions ``start`` to ``stop``, exclusive."""
        if not start:
            self.cut_front(stop)
            return
        begin, end = self._data_offset(start), self._data_offset(stop)
        del self.data[begin:end]
        # One subtraction of big integers lowers the end offsets of all later rows. None is small enough to borrow.
        later = self.rows[BLOCK_HEAD.size + stop * ENTRY_ROW.size :]
        ones = int.from_bytes(_ROW_OF_ONE * (self.live - stop))
        self.rows[BLOCK_HEAD.size + start * ENTRY_ROW.size :] = (int.from_bytes(later) - (end - begin) * ones).to_bytes(
            len(later)
        )

    def remove_all(self, positions: Sequence[int]) -> None:
        """Remove the entries at ascending positions, one run of neighbours at a time."""
        stop = len(positions)
        while stop:
            # Within a run, a position and its index differ by the same amount.
            at = bisect_left(range(stop), positions[stop - 1] - stop + 1, key=lambda at: positions[at] - at)
            self.remove(positions[at], positions[stop - 1] + 1)
            stop = at


class SealedBlock(NamedTuple):
    """The compact, immutable form of a :class:`Block` that has entries. Members of the same name mean the same."""

    first: Id
    fields: tuple[bytes, ...]
    live: int
    size: int
    entries: bytes

    def copy(self) -> SealedBlock:
        return self

    def opened(self) -> Block:
        """Return the block in the form that can be read and changed."""
        return Block(self.first, self.fields, *self.rows_and_data())

    def rows_and_data(self) -> tuple[bytearray, bytearray]:
        rows_bytes = BLOCK_HEAD.size + self.live * ENTRY_ROW.size
        return unseal_entries(self, rows_bytes, self.size - rows_bytes)

    def readable(self) -> Block:
        """Like :meth:`opened`, but the result is shared and must not be changed."""
        return _last_opened(self)

    def measure(self) -> int:
        return _SEALED_OBJECTS_BYTES + len(self.entries)

    @property
    def oldest(self) -> Id:
        return self.entries[BLOCK_HEAD.size : BLOCK_HEAD.size + 16]

    @property
    def last(self) -> Id:
        return self.entries[:16]


_last_opened: Final = lru_cache(maxsize=1)(SealedBlock.opened)
"""Consumers and lookups by ID read one block many times in a row."""


def _signed(number: int) -> int:
    """Wrap a number to a signed 64-bit integer."""
    return (number + (1 << 63)) % (1 << 64) - (1 << 63)


@final
class PagedBlocks(NamedTuple):
    """Consecutive blocks in a page (:mod:`raftkv.store.pages`). It is in the stream's list once for each of them."""

    first: Id
    last: Id
    live: int
    size: int
    """These four are as for one block with all the entries."""
    length: int
    used: int
    """The number of blocks, and of those that have entries."""
    page: Page

    @classmethod
    def of(cls, pager: Pager, blocks: Sequence[AnyBlock]) -> PagedBlocks:
        counts, size = [block.live for block in blocks if block.live], sum([block.size for block in blocks])
        page = Page(pager, encode_msgpack(blocks))
        last = max([block.last for block in blocks])  # XSETID can make that of a later block lower
        return cls(blocks[0].first, last, sum(counts), size, len(blocks), len(counts), page)

    def copy(self) -> PagedBlocks:
        return self

    def read(self) -> list[AnyBlock]:
        """Return the blocks, which must not be changed."""
        return self.page.decoded(decode_blocks)


AnyBlock: TypeAlias = Block | SealedBlock
_decode_page: Final = msgspec.msgpack.Decoder(list[list[Any]]).decode


def decode_blocks(record: bytes) -> list[AnyBlock]:
    """Return the blocks in the page of :class:`PagedBlocks`."""
    blocks, names, fields = list[AnyBlock](), None, ()
    for row in _decode_page(record):
        if row[1] != names:
            fields = tuple(names := row[1])
        row[1] = fields
        is_sealed = type(row[2]) is int
        blocks.append(tuple.__new__(SealedBlock, row) if is_sealed else Block(row[0], fields, *map(bytearray, row[2:])))
    return blocks
