"""The stream type: entries of field-value pairs, ordered by strictly increasing ID.

An ID is 16 bytes (milliseconds and sequence number, big-endian), so IDs compare as byte strings.

Entries are stored in blocks. Each entry has a row in ``rows`` (its ID and end offset) and its fields and values in
``data``, encoded as a RESP command so that :func:`raftkv.fast.parse` can decode many at once. Field names are stored
only if they differ from those of the block's first entry. That is the form of snapshots and digests, and of the blocks
that are being changed. The others are *sealed*: their entries take about four bytes each plus their strings, and are
decoded when they are read. Which blocks are sealed is not part of the value. The pieces of a large stream keep them
sealed.

* append: add to the last block;
* lookup: binary search over the blocks, then over the rows of one block;
* trim: drop whole blocks, then the front of one block;
* delete: shift the rest of one block.

A block ends where Redis would start a new radix tree node, because that determines what ``MAXLEN ~`` removes. For the
same reason, a block tracks the size that its listpack would have in Redis, including deleted entries. Block boundaries
are therefore part of the value: two streams with the same entries may differ in them.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import islice
from operator import itemgetter
from struct import Struct
from sys import getsizeof
from types import MappingProxyType
from typing import Any, Final, NamedTuple, TypeAlias

from xxhash import xxh3_128_digest

from raftkv.fast import (
    count_rows_below,
    load_entries,
    parse,
    read_short_stream,
    read_stream_range,
    seal_entries,
    store_entries,
    unseal_entries,
    weigh,
)
from raftkv.fast.sealed_blocks import AS_ENTRIES, AS_IDS, AS_REPLIES
from raftkv.protocol.encoder import encode_command
from raftkv.store import listpack
from raftkv.store.consumers import UNKNOWN, Group
from raftkv.store.id_rows import row_prefixes
from raftkv.store.parts import corrupt_snapshot, each_part, pack_parts, unpack_parts
from raftkv.store.pieces import Joining, Part
from raftkv.util.undo import UndoLog, merges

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

_ID: Final = Struct(">QQ")
_COUNTS: Final = Struct(">16sQQ")
"""A stream's counters: the last generated ID, the current length and the number of entries ever added."""
_HEAD: Final = Struct(">16sIII")
"""A block's header: its last ID (even if deleted), its size in Redis, the number of entries ever appended, and the
number of bytes trimmed from the front of ``data``.
"""
_ROW: Final = Struct(">16sI")
"""An entry's row: its ID and the end offset of its data, counted as if nothing had been trimmed."""
_OWN_FIELDS: Final = 1 << 31
"""The flag in a row's end offset that marks an entry with its own field names."""
_ROW_OF_ONE: Final = _ROW.pack(ID_MIN, 1)
_KEY: Final = itemgetter(0)
_END: Final = Struct(f">{_COUNTS.size}s{_HEAD.size}sQQQ")
"""The end of a stream: its counters, the header and sizes of its last block, and its number of blocks."""
_BLOCKS: Final = Struct("<I")
_ONE_BLOCK: Final = _BLOCKS.pack(1)
_RUN_BYTES: Final = 32 * 1024
"""The most that the blocks in one piece take, unless there is only one."""
_NO_GROUPS: Final[Mapping[bytes, Group]] = MappingProxyType({})
"""Shared by the streams without groups, because an empty dict is a tenth of a short stream."""
_EMPTY_DICT_BYTES: Final = 64
_SAMPLED_BLOCKS: Final = 16
_STREAM_BYTES: Final = 400
_BLOCK_OVERHEAD_BYTES: Final = 260
"""The object overhead of a block on a 64-bit machine. _STREAM_BYTES is the same for a stream."""
_OPEN_OBJECTS_BYTES: Final = 272
_SEALED_OBJECTS_BYTES: Final = 216
"""The Python objects of a block without its entries. Asking them for their sizes would take most of MEMORY USAGE's time."""


def id_of(ms: int, sequence: int) -> Id:
    """Build an ID from its two unsigned 64-bit parts."""
    return _ID.pack(ms, sequence)


def id_text(entry_id: Id) -> bytes:
    """Format an ID for clients, as in ``1700000000000-0``."""
    return b"%d-%d" % _ID.unpack(entry_id)


def id_after(entry_id: Id) -> Id | None:
    """Return the next possible ID, or None for ID_MAX."""
    return None if entry_id == ID_MAX else (int.from_bytes(entry_id, "big") + 1).to_bytes(16, "big")


def id_before(entry_id: Id) -> Id | None:
    """Return the previous possible ID, or None for ID_MIN."""
    return None if entry_id == ID_MIN else (int.from_bytes(entry_id, "big") - 1).to_bytes(16, "big")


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
        rows = bytearray(_HEAD.pack(entry_id, size + sum(map(listpack.element_bytes, fields)), 0, 0))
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
        return (len(self.rows) - _HEAD.size) // _ROW.size

    @property
    def last(self) -> Id:
        """The newest ID appended to the block, even if that entry was deleted."""
        return bytes(self.rows[:16])

    def full_for(self, pairs: Sequence[bytes]) -> bool:
        """Return whether Redis would start a new node for an entry with these fields and values."""
        _, size, taken, _ = _HEAD.unpack_from(self.rows)
        return bool(taken >= BLOCK_ENTRIES or size + sum(map(len, pairs)) >= BLOCK_BYTES)

    def append(self, entry_id: Id, pairs: Sequence[bytes]) -> None:
        """Append an entry to the block."""
        own = tuple(pairs[::2]) != self.fields
        self.data.extend(encode_command(pairs if own else pairs[1::2]))
        _, size, taken, gone = _HEAD.unpack_from(self.rows)
        size += self._redis_bytes(entry_id, pairs, own=own)
        _HEAD.pack_into(self.rows, 0, entry_id, size, taken + 1, gone)
        self.rows.extend(_ROW.pack(entry_id, gone + len(self.data) + own * _OWN_FIELDS))

    def _redis_bytes(self, entry_id: Id, pairs: Sequence[bytes], *, own: bool) -> int:
        """Return the size that an entry would have in a Redis listpack: flags, ID delta, fields and values, and element
        count.

        ``own`` means that the entry's field names differ from those of the block's first entry, and so are stored too.
        """
        (ms, sequence), (first_ms, first_sequence) = _ID.unpack(entry_id), _ID.unpack(self.first)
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
        live, rest = divmod(len(rows) - _HEAD.size, _ROW.size)
        end = live and _ROW.unpack_from(rows, -_ROW.size)[1] % _OWN_FIELDS - _HEAD.unpack_from(rows)[3]
        if rest or end != len(data) or len(first) != 16:
            raise corrupt_snapshot("a block of a stream has a wrong size")

    # ------------------------------------------------------------ look-up
    def count_below(self, entry_id: Id) -> int:
        """Return the number of entries whose ID is smaller than ``entry_id``."""
        return count_rows_below(self.rows, _HEAD.size, _ROW.size, entry_id)

    def count_up_to(self, entry_id: Id) -> int:
        """Return the number of entries whose ID is at most ``entry_id``."""
        below = count_rows_below(self.rows, _HEAD.size, _ROW.size, entry_id)
        return below + self.rows.startswith(entry_id, _HEAD.size + below * _ROW.size)

    def ids(self, count: int) -> Sequence[Id]:
        """Return the IDs of the oldest ``count`` entries."""
        return row_prefixes(self.rows, _HEAD.size, count, _ROW.size, len(ID_MIN))

    def id_at(self, position: int) -> Id:
        at = _HEAD.size + position * _ROW.size
        return bytes(self.rows[at : at + 16])

    def _data_offset(self, position: int) -> int:
        """Return the offset in ``data`` of the entry at ``position``, or the length of ``data`` for the position after
        the last entry.
        """
        if not position:
            return 0
        end: int = _ROW.unpack_from(self.rows, _HEAD.size + (position - 1) * _ROW.size)[1]
        return end % _OWN_FIELDS - int(_HEAD.unpack_from(self.rows)[3])

    def entries(self, start: int, stop: int) -> list[Entry]:
        """Decode the entries at positions ``start`` to ``stop``, exclusive."""
        if start >= stop:
            return []
        size = len(self.data)
        found, _ = parse(memoryview(self.data), self._data_offset(start), stop - start, size, size)
        rows = memoryview(self.rows)[_HEAD.size + start * _ROW.size : _HEAD.size + stop * _ROW.size]
        return [
            (entry_id, pairs if end & _OWN_FIELDS else self._with_fields(pairs))
            for (entry_id, end), pairs in zip(_ROW.iter_unpack(rows), found, strict=True)
        ]

    def _with_fields(self, values: list[bytes]) -> list[bytes]:
        pairs = values * 2
        pairs[::2], pairs[1::2] = self.fields, values
        return pairs

    # ------------------------------------------------------------ removal
    def cut_front(self, count: int) -> None:
        """Remove the block's oldest ``count`` entries."""
        size = self._data_offset(count)
        last, redis_bytes, taken, gone = _HEAD.unpack_from(self.rows)
        _HEAD.pack_into(self.rows, 0, last, redis_bytes, taken, gone + size)
        del self.data[:size]
        del self.rows[_HEAD.size : _HEAD.size + count * _ROW.size]

    def cut_back(self, head: bytearray, rows_bytes: int, data_bytes: int) -> None:
        """Undo the appends since the block had this header and these sizes."""
        self.rows[: _HEAD.size] = head
        del self.rows[rows_bytes:], self.data[data_bytes:]

    def remove(self, start: int, stop: int) -> None:
        """Remove the entries at positions ``start`` to ``stop``, exclusive."""
        if not start:
            self.cut_front(stop)
            return
        begin, end = self._data_offset(start), self._data_offset(stop)
        del self.data[begin:end]
        # One subtraction of big integers lowers the end offsets of all later rows. None is small enough to borrow.
        later = self.rows[_HEAD.size + stop * _ROW.size :]
        ones = int.from_bytes(_ROW_OF_ONE * (self.live - stop))
        self.rows[_HEAD.size + start * _ROW.size :] = (int.from_bytes(later) - (end - begin) * ones).to_bytes(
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
        rows_bytes = _HEAD.size + self.live * _ROW.size
        return unseal_entries(self, rows_bytes, self.size - rows_bytes)

    def readable(self) -> Block:
        """Like :meth:`opened`, but the result is shared and must not be changed."""
        return _last_opened(self)

    def measure(self) -> int:
        return _SEALED_OBJECTS_BYTES + len(self.entries)

    @property
    def oldest(self) -> Id:
        return self.entries[_HEAD.size : _HEAD.size + 16]

    @property
    def last(self) -> Id:
        return self.entries[:16]


_last_opened: Final = lru_cache(maxsize=1)(SealedBlock.opened)
"""Consumers and lookups by ID read one block many times in a row."""


@lru_cache(maxsize=16)
def _shared_fields(names: bytes) -> tuple[bytes, ...]:
    """Unpack the field names of a short stream. Many have the same, which would take more memory than their entries."""
    return tuple(unpack_parts(names)[0])


def _signed(number: int) -> int:
    """Wrap a number to a signed 64-bit integer."""
    return (number + (1 << 63)) % (1 << 64) - (1 << 63)


@dataclass(slots=True)
class _Saved:
    """What a stream that is logging knows about the blocks that it had at the latest ``save``.

    Appending logs nothing, so that C can do it: a rollback cuts the last block and the list of blocks back to their old
    lengths. Any other edit of an old block is made to a copy.
    """

    count: int
    """The number of old blocks that are left. They precede the new ones."""
    logged: dict[Id, Block | SealedBlock]
    """The old blocks that a step puts back, by their first ID."""
    steps: list[tuple[int, Any, tuple[Any, ...]]]
    """Each has a position, and a list of dropped blocks or else one block with any arguments for ``cut_back``."""

    def log_block(self, number: int, block: Block | SealedBlock, sizes: tuple[Any, ...] = ()) -> None:
        """Allow a block to be replaced or appended to."""
        if number < self.count and block.first not in self.logged:
            self.logged[block.first] = block
            if not sizes and type(block) is Block:
                sizes = block.rows[: _HEAD.size], len(block.rows), len(block.data)
            self.steps.append((number, block, sizes))

    def log_drop(self, start: int, blocks: list[Block | SealedBlock]) -> None:
        if old := blocks[: max(self.count - start, 0)]:
            self.steps.append((start, old, ()))
            self.count -= len(old)


class Stream:
    """A stream of entries with its consumer groups. An empty stream still exists, and keeps its last ID and
    its groups.
    """

    __slots__ = ("_counts", "_saved", "blocks", "deleted_id", "groups")

    def __init__(self) -> None:
        self.blocks: list[Block | SealedBlock] = []
        self._counts = bytearray(_COUNTS.size)
        self.deleted_id = ID_MIN
        """The highest ID removed by XDEL. Trimming does not affect it."""
        self.groups = _NO_GROUPS
        self._saved: _Saved | None = None

    def copy(self) -> Stream:
        """Return an independent stream with the same contents. Its blocks stay sealed until they change."""
        stream = Stream()
        stream.blocks = [(block.sealed() if isinstance(block, Block) else block).copy() for block in self.blocks]
        stream._counts = self._counts.copy()
        stream.deleted_id = self.deleted_id
        stream.groups = {name: group.copy() for name, group in self.groups.items()} or _NO_GROUPS
        return stream

    def editable_groups(self) -> dict[bytes, Group]:
        """Return ``groups`` for adding or removing one."""
        if not isinstance(self.groups, dict):
            self.groups = {}
        return self.groups

    def seal(self) -> None:
        """Give a new stream its compact form. The next append opens its last block again."""
        self.blocks = [block.sealed() if isinstance(block, Block) else block for block in self.blocks]
        if len(self.blocks) == 1 and len(names := pack_parts(self.blocks[0].fields)) <= SEALED_BYTES_MAX:
            self.blocks = [self.blocks[0]._replace(fields=_shared_fields(names))]
        if self.deleted_id == ID_MIN:
            self.deleted_id = ID_MIN  # all streams share this object

    def __len__(self) -> int:
        return int(_COUNTS.unpack_from(self._counts)[1])

    def __iter__(self) -> Iterator[Entry]:
        for block in self.blocks:
            yield from block.opened().entries(0, block.live)

    def open_blocks(self) -> Iterator[Block]:
        """Yield each block for reading, without keeping it open."""
        return (block.opened() for block in self.blocks)

    def measure(self, samples: int) -> int:
        """Return the bytes that the stream uses in this process, extrapolated from ``samples`` blocks (0 for all).

        The first and the last block count only for themselves, because they may be open and then are far larger.
        """
        last = len(self.blocks) - 1
        step = (last - 2) // samples + 1 if samples and last > 1 else 1
        size, fields, at = 8 * len(self.blocks), None, 0
        while at <= last:
            block, times = self.blocks[at], 1 if at in (0, last) else step if at + step < last else last - at
            size += times * block.measure()
            if block.fields is not fields:  # neighbours may share them
                size += times * (getsizeof(fields := block.fields) + weigh(fields))
            at += times
        groups = sum(map(Group.memory, self.groups.values())) if self.groups else -_EMPTY_DICT_BYTES
        return _STREAM_BYTES + size + groups

    def memory(self) -> int:
        """Return the approximate size in bytes. It depends only on the contents, so it is the same on every replica."""
        size = _STREAM_BYTES + _BLOCK_OVERHEAD_BYTES * len(self.blocks)
        for block in self.blocks:
            size += block.size
        return size + sum(map(Group.memory, self.groups.values())) if self.groups else size

    def __eq__(self, other: object) -> bool:
        return self.pack() == other.pack() if isinstance(other, Stream) else NotImplemented

    __hash__ = None  # type: ignore[assignment]  # mutable, as dict is

    def __repr__(self) -> str:
        return f"Stream({[(id_text(entry_id), pairs) for entry_id, pairs in self]!r})"

    # ------------------------------------------------------------ snapshots
    def pack(self) -> bytes:
        """Serialize the stream, preserving its blocks. Field names are written only if they differ from the previous
        block's.
        """
        if len(self.blocks) == 1 and not self.groups and (block := self.blocks[0]).fields:
            head, (rows, data) = self._counts + self.deleted_id, block.rows_and_data()
            return pack_parts((head, _ONE_BLOCK, block.first, pack_parts(block.fields), rows, data))
        return pack_parts(self._parts())

    def _parts(self) -> Iterator[bytes | bytearray]:
        for row in self._rows(compact=False):
            yield from row
        for name, group in self.groups.items():
            yield from (name, group.pack())

    def split(self) -> Iterator[bytes]:
        """Yield the stream in pieces: its counters, runs of blocks, each group's name and pieces, and an empty one."""
        rows = self._rows(compact=True)
        parts, size = [*next(rows)], _RUN_BYTES
        for row in rows:
            if (size := size + (added := sum(map(len, row)))) > _RUN_BYTES:
                yield pack_parts(parts)
                parts, size = [], added
            parts += row
        yield pack_parts(parts)
        for name, group in self.groups.items():
            yield pack_parts([name])
            yield from group.split()
        yield b""

    def _rows(self, *, compact: bool) -> Iterator[tuple[bytes | bytearray, ...]]:
        """With ``compact``, a block may have no rows, and the form of :mod:`raftkv.fast.stored_blocks` as its data."""
        yield bytes(self._counts) + self.deleted_id, _BLOCKS.pack(len(self.blocks))
        fields: tuple[bytes, ...] = ()
        for block in self.blocks:
            names = b"" if block.fields == fields else pack_parts(block.fields)
            if compact and type(block) is SealedBlock and (stored := store_entries(block)):
                yield block.first, names, b"", stored
            else:
                yield block.first, names, *block.rows_and_data()
            fields = block.fields

    @classmethod
    def unpack(cls, raw: bytes) -> Stream:
        """Deserialize the output of :meth:`pack`. Raises InvariantError, ValueError or struct.error if the data is
        corrupt.
        """
        stream = cls()
        if len(raw) <= SEALED_BYTES_MAX and (short := read_short_stream(raw)):
            stream._counts[:], deleted_id, first, names, live, size, entries = short
            stream.blocks = [tuple.__new__(SealedBlock, (first, _shared_fields(names), live, size, entries))]
            if deleted_id != ID_MIN:  # otherwise all streams share one object
                stream.deleted_id = deleted_id
            return stream
        head, count = islice(rest := iter(each_part(raw)), 2)
        for _ in range(*_BLOCKS.unpack(count)):
            stream._load_block(islice(rest, 4))
        for name in rest:
            stream.editable_groups()[name] = Group.unpack(next(rest, b""))
        stream._load_counts(head)
        return stream

    @classmethod
    def join(cls) -> Joining[Stream]:
        """Build a stream from the output of :meth:`split`."""
        head, count = each_part((yield))
        stream = cls()
        (left,) = _BLOCKS.unpack(count)
        while left:
            parts, _ = unpack_parts((yield))
            if not 0 < len(parts) <= 4 * left:
                raise corrupt_snapshot("a piece of a stream has a wrong number of blocks")
            for at in range(0, len(parts), 4):
                left -= 1
                stream._load_block(parts[at : at + 4])
        while piece := (yield):
            (name,) = each_part(piece)
            stream.editable_groups()[name] = yield from Group.join()
        stream._load_counts(head)
        return stream

    def _load_block(self, parts: Iterable[bytes]) -> None:
        first, names, rows, data = parts
        fields = tuple(unpack_parts(names)[0]) if names else self.blocks[-1].fields if self.blocks else ()
        if not rows and len(first) == len(ID_MIN):
            self.blocks.append(SealedBlock(first, fields, *load_entries(data)))
            return
        block = Block(first, fields, bytearray(rows), bytearray(data))
        block.validate()
        self.blocks.append(block.sealed())

    def _load_counts(self, head: bytes) -> None:
        self._counts[:], self.deleted_id = head[: _COUNTS.size], head[_COUNTS.size :]
        _, length, _ = _COUNTS.unpack(self._counts)
        if len(self.deleted_id) != len(ID_MIN) or length != sum([block.live for block in self.blocks]):
            raise corrupt_snapshot("a stream's entries do not match its declared length")

    def digest_parts(self) -> Iterator[Part]:
        """Yield the byte strings that represent the stream in digests. Blocks are hashed separately, since a stream may
        be gigabytes.
        """
        yield bytes(self._counts) + self.deleted_id
        for block in self.open_blocks():
            yield block.first + xxh3_128_digest(block.rows) + xxh3_128_digest(block.data)
            yield from block.fields
        for name in sorted(self.groups):
            yield name
            yield self.groups[name].digest_part()

    # ------------------------------------------------------------ savepoints
    def save(self, log: UndoLog) -> bool:
        """See :meth:`raftkv.store.value_types.base.ValueType.save`."""
        earlier, count = self._saved, len(self.blocks)
        saved = self._saved = _Saved(count, {}, [])
        log.append((Stream._undo, self, saved, earlier, self._counts[:], self.deleted_id, {**self.groups}))
        if count:
            saved.log_block(count - 1, self.blocks[-1])
        for group in self.groups.values():
            group.save(log)
        return True

    def stop_logging(self) -> None:
        self._saved = None
        for group in self.groups.values():
            group.stop_logging()

    def _undo(
        self, saved: _Saved, earlier: _Saved | None, counts: bytearray, deleted_id: Id, groups: dict[bytes, Group]
    ) -> None:
        del self.blocks[saved.count :]
        for number, old, sizes in reversed(saved.steps):
            self.blocks[slice(number, number) if type(old) is list else number] = old
            if sizes:
                old.cut_back(*sizes)
        self._saved, self._counts[:], self.deleted_id, self.groups = earlier, counts, deleted_id, groups or _NO_GROUPS

    def _undo_appends(self, last: Block, end: bytes) -> None:
        """The step of ``save_stream_end`` in ``fast/streams.c``."""
        self._counts[:], *sizes, count = _END.unpack(end)
        self.blocks[count - 1 :] = [last]
        last.cut_back(*sizes)

    @merges(_undo)
    def _merge(self, saved: _Saved, earlier: _Saved | None, *_state: object) -> None:
        self._saved = earlier
        if earlier is not None:
            for number, old, sizes in saved.steps:
                if type(old) is list:
                    earlier.log_drop(number, old)
                else:
                    earlier.log_block(number, old, sizes)

    # ------------------------------------------------------------ counters
    @property
    def last_id(self) -> Id:
        """The last generated ID, which the next entry's ID must exceed."""
        return bytes(self._counts[:16])

    @property
    def added(self) -> int:
        """The number of entries ever added."""
        return int(_COUNTS.unpack_from(self._counts)[2])

    def set_counts(self, last_id: Id, added: int) -> None:
        """Set the stream's last ID and its count of entries ever added, as XSETID does.

        If the stream has no entries, its leftover storage blocks are dropped too, because the new last ID may be lower
        than the IDs recorded in those blocks.
        """
        if not len(self):
            self._drop_blocks(0, len(self.blocks))
        _COUNTS.pack_into(self._counts, 0, last_id, len(self), added)

    def _grow(self, by: int) -> None:
        last_id, length, added = _COUNTS.unpack_from(self._counts)
        _COUNTS.pack_into(self._counts, 0, last_id, length + by, added)

    @property
    def first_entry_id(self) -> Id:
        """The ID of the oldest entry, or ID_MIN if the stream is empty."""
        for block in self.blocks:
            if block.live:
                return block.oldest
        return ID_MIN

    @property
    def last_entry_id(self) -> Id:
        """The ID of the newest entry, or ID_MIN if the stream is empty."""
        for block in reversed(self.blocks):
            if block.live:
                return block.readable().id_at(block.live - 1)
        return ID_MIN

    def has_deleted_from(self, entry_id: Id) -> bool:
        """Return whether XDEL left a gap at or after ``entry_id``. If so, the number of entries from that ID on cannot
        be derived from the stream's counters.
        """
        return len(self) > 0 and self.deleted_id != ID_MIN and self.deleted_id >= entry_id

    def position_of(self, entry_id: Id) -> int:
        """Return the number of entries ever added up to and including ``entry_id``, or UNKNOWN if it cannot be
        determined.
        """
        if ID_MIN < entry_id < self.deleted_id and self.added and (len(self) or entry_id > self.last_id):
            return UNKNOWN
        return self._position_by_counts(entry_id)

    def _position_by_counts(self, entry_id: Id) -> int:
        last_id, length, added = _COUNTS.unpack_from(self._counts)
        if not added:
            return 0
        if entry_id == last_id or (not length and entry_id < last_id):
            return int(added)
        first_id = self.first_entry_id
        if entry_id < last_id and entry_id <= first_id and self.deleted_id < first_id:
            return int(added - length) + (entry_id == first_id)
        return UNKNOWN

    # ------------------------------------------------------------ references from groups
    @property
    def read_by_all(self) -> Id:
        """The highest ID that every consumer group has passed, or ID_MAX if there are no groups."""
        return min([group.last_id for group in self.groups.values()], default=ID_MAX)

    def is_acknowledged(self, entry_id: Id) -> bool:
        """Return whether every consumer group has read and acknowledged an entry."""
        return all(entry_id <= group.last_id and entry_id not in group for group in self.groups.values())

    def drop_references(self, entry_id: Id) -> bool:
        """Remove an entry from the PEL of every consumer group. Return whether any held it."""
        return sum([group.acknowledge(entry_id) for group in self.groups.values()]) > 0

    # ------------------------------------------------------------ change
    def append(self, entry_id: Id, pairs: Sequence[bytes]) -> None:
        """Append an entry, whose ID must be greater than :attr:`last_id`."""
        blocks, fields = self.blocks, tuple(pairs[::2])
        if not blocks:
            blocks.append(block := Block.begin(entry_id, fields))
        elif (block := blocks[-1].opened()).full_for(pairs):
            blocks[-1] = block.sealed()
            blocks.append(block := Block.begin(entry_id, block.fields if fields == block.fields else fields))
        else:
            blocks[-1] = block
        block.append(entry_id, pairs)
        _, length, added = _COUNTS.unpack_from(self._counts)
        _COUNTS.pack_into(self._counts, 0, entry_id, length + 1, added + 1)

    def delete(self, entry_id: Id) -> bool:
        """Remove an entry; False if it was not there."""
        found = self._find(entry_id)
        if found is None:
            return False
        number, position = found
        block = self._editable(number)
        block.remove(position, position + 1)
        self._put_back(number, block, 1)
        if not block.live:
            self._drop_blocks(number, number + 1)
        self.deleted_id = max(self.deleted_id, entry_id)
        return True

    def _editable(self, number: int) -> Block:
        """Like ``opened``, for a block that was just read: a copy costs less than decoding it again."""
        block = self.blocks[number]
        if (saved := self._saved) is not None:
            saved.log_block(number, block)
            if saved.logged.get(block.first) is block:
                return block.readable().copy()
        return block if isinstance(block, Block) else block.readable().copy()

    def _drop_blocks(self, start: int, stop: int) -> None:
        if (saved := self._saved) is not None:
            saved.log_drop(start, self.blocks[start:stop])
        del self.blocks[start:stop]
        if saved is not None and self.blocks:
            saved.log_block(len(self.blocks) - 1, self.blocks[-1])

    def _put_back(self, number: int, block: Block, removed: int) -> None:
        """Store a block that has lost entries. The first and the last stay open, because that is where queues change."""
        self.blocks[number] = block.sealed() if 0 < number < len(self.blocks) - 1 else block
        self._grow(-removed)

    def trim_to_length(self, max_length: int, limit: int | None = None) -> int:
        """Remove the oldest entries until ``max_length`` remain. Return the number removed.

        With a ``limit``, only whole blocks are removed, so a few extra entries may remain, and at most ``limit``
        entries are removed (0 means no maximum).
        """
        length = left = len(self)
        gone = 0
        for block in self.blocks:
            live = block.live
            if left - live < max_length or left <= max_length or (limit and length - left + live > limit):
                break
            left -= live
            gone += 1
        return self._trim(gone, max(left - max_length, 0) if limit is None else 0)

    def trim_below(self, entry_id: Id, limit: int | None = None) -> int:
        """Remove the entries with IDs below ``entry_id``. ``limit`` and the result are as in :meth:`trim_to_length`."""
        removed = gone = 0
        for block in self.blocks:
            if block.last >= entry_id or (limit and removed + block.live > limit):
                break
            removed += block.live
            gone += 1
        exact = limit is None and gone < len(self.blocks)
        return self._trim(gone, self.blocks[gone].readable().count_below(entry_id) if exact else 0)

    def trim_with_groups(self, max_length: int, below: Id | None, limit: int, *, acked: bool) -> tuple[int, int]:
        """Trim the entries that every group has acknowledged, or without ``acked`` all entries and their references.
        Return the number removed and the number examined.

        Trimming stops at ``max_length`` entries, at the ID ``below`` if one is given, and before a block that could
        raise the number removed above ``limit`` (0 means no maximum). As in Redis, it also ends with the first block
        that an unconditional trim would not remove whole.
        """
        last = self.read_by_all if acked else ID_MAX
        removed = examined = number = 0
        while number < len(self.blocks) and (excess := len(self) - max_length) > 0:
            block = self.blocks[number].readable()
            if block.first > last or (limit and removed + block.live > limit):
                break
            is_whole = block.live <= excess and (below is None or block.last < below)
            ids = block.ids(min(block.count_up_to(last), block.live if below is None else block.count_below(below)))
            taken: Sequence[int] = range(min(len(ids), excess))
            if acked:
                taken = self._unreferenced(ids)[:excess]
            else:
                for group in self.groups.values():
                    group.acknowledge_all(ids[:excess])
            if taken:
                block = self._editable(number)
                block.remove_all(taken)
                self._put_back(number, block, len(taken))
            removed += len(taken)
            examined += taken[-1] + 1 if len(taken) == excess else len(ids)
            if not is_whole:
                break
            if block.live:
                number += 1
            else:
                self._drop_blocks(number, number + 1)
        return removed, examined

    def _unreferenced(self, ids: Sequence[Id]) -> Sequence[int]:
        """Return the positions of the sorted IDs that are pending in no group."""
        free = ids
        for group in self.groups.values():
            free = group.not_pending(free)
        return range(len(ids)) if len(free) == len(ids) else [bisect_left(ids, entry_id) for entry_id in free]

    def _trim(self, blocks: int, entries: int) -> int:
        """Remove the oldest ``blocks`` blocks, and then the oldest ``entries`` entries of the next block. Return the
        total number of entries removed.
        """
        if not blocks and not entries:
            return 0
        removed = sum([block.live for block in self.blocks[:blocks]]) + entries
        if blocks:
            self._drop_blocks(0, blocks)
        if entries:
            block = self.blocks[0] = self._editable(0)
            block.cut_front(entries)
        self._grow(-removed)
        return removed

    # ------------------------------------------------------------ look-up
    def _block_index(self, entry_id: Id) -> int:
        """Return the index of the block that would contain ``entry_id``, or 0 if the ID precedes all blocks."""
        return max(bisect_right(self.blocks, entry_id, key=_KEY) - 1, 0)

    def _find(self, entry_id: Id) -> tuple[int, int] | None:
        """Return the index of an entry's block and its position there, or None if it does not exist."""
        if not self.blocks:
            return None
        number = self._block_index(entry_id)
        block = self.blocks[number].readable()
        position = block.count_below(entry_id)
        return (number, position) if block.rows.startswith(entry_id, _HEAD.size + position * _ROW.size) else None

    def get(self, entry_id: Id) -> list[bytes] | None:
        """Return the fields and values of an entry, or None if it does not exist."""
        found = self._read(entry_id, entry_id, 1, AS_ENTRIES)
        return found[0][1] if found else None

    def __contains__(self, entry_id: Id) -> bool:
        return self._find(entry_id) is not None

    def estimate_between(self, low: Id, high: Id) -> tuple[int, int]:
        """Return about how many entries a stream that is not empty has in a range, and how many fields each has."""
        numbers = range(self._block_index(low), self._block_index(high) + 1)
        widths = [len(self.blocks[number].fields) for number in numbers[:: len(numbers) // _SAMPLED_BLOCKS + 1]]
        return len(self) * len(numbers) // len(self.blocks), sum(widths) // max(len(widths), 1)

    def between(self, low: Id, high: Id, count: int | None = None, *, reverse: bool = False) -> list[Entry]:
        """Return up to ``count`` entries with IDs from ``low`` to ``high`` inclusive, newest first if ``reverse`` is
        set.
        """
        return self._read(low, high, count, AS_ENTRIES, reverse=reverse)

    def replies_between(self, low: Id, high: Id, count: int | None, *, reverse: bool = False) -> list[Any]:
        """Like :meth:`between`, in the form that clients get: ``[id, [field, value, ...]]``."""
        return self._read(low, high, count, AS_REPLIES, reverse=reverse)

    def ids_between(self, low: Id, high: Id, count: int | None) -> list[Id]:
        return self._read(low, high, count, AS_IDS)

    def _read(self, low: Id, high: Id, count: int | None, form: int, *, reverse: bool = False) -> list[Any]:
        count = len(self) if count is None else count
        if (found := read_stream_range(self.blocks, low, high, count, reverse, form)) is not None:
            return found
        entries = self._decode_range(low, high, count, reverse=reverse)
        if form == AS_REPLIES:
            return [[id_text(entry_id), pairs] for entry_id, pairs in entries]
        return [entry_id for entry_id, _ in entries] if form == AS_IDS else entries

    def _decode_range(self, low: Id, high: Id, left: int, *, reverse: bool) -> list[Entry]:
        blocks, found = self.blocks, list[Entry]()
        if low > high or not blocks:
            return found
        number, step = (self._block_index(high), -1) if reverse else (self._block_index(low), 1)
        while 0 <= number < len(blocks) and left > 0:
            if blocks[number].last < low if reverse else blocks[number].first > high:
                break
            block = blocks[number].readable()
            start, stop = block.count_below(low), block.count_up_to(high)
            part = (
                block.entries(max(start, stop - left), stop)[::-1]
                if reverse
                else block.entries(start, min(stop, start + left))
            )
            found += part
            left -= len(part)
            number += step
        return found
