"""The stream type: entries of field-value pairs, ordered by strictly increasing ID.

An ID is 16 bytes (milliseconds and sequence number, big-endian), so IDs compare as byte strings.

Entries are stored in blocks (:mod:`raftkv.store.stream_blocks`):

* append: add to the last block;
* lookup: binary search over the blocks, then over the rows of one block;
* trim: drop whole blocks, then the front of one block. They leave a gap at the front of the list, which is closed rarely;
* delete: shift the rest of one block.

A block ends where Redis would start a new radix tree node, because that determines what ``MAXLEN ~`` removes. For the
same reason, a block tracks the size that its listpack would have in Redis, including deleted entries. Block boundaries
are therefore part of the value: two streams with the same entries may differ in them.

With tiering, one range of the blocks may be in pages. They keep their positions in the list, so the above still applies.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import islice, starmap, zip_longest
from operator import eq, itemgetter
from struct import Struct
from sys import getsizeof
from types import MappingProxyType
from typing import Any, Final, NamedTuple, TypeAlias

from xxhash import xxh3_128_digest

from raftkv.fast import (
    load_entries,
    read_short_stream,
    read_stream_range,
    store_entries,
    weigh,
)
from raftkv.fast.sealed_blocks import AS_ENTRIES, AS_IDS, AS_REPLIES
from raftkv.store.consumers import UNKNOWN, Group
from raftkv.store.pages import PAGE_BYTES, SHORT_PAGE_SHARE, Pager, PagerIfFull, read_pages
from raftkv.store.parts import corrupt_snapshot, each_part, pack_parts, unpack_parts
from raftkv.store.pieces import Joining, Part
from raftkv.store.stream_blocks import (
    BLOCK_ENTRIES,
    BLOCK_HEAD,
    ENTRY_ROW,
    ID_MAX,
    ID_MIN,
    ID_PARTS,
    SEALED_BYTES_MAX,
    AnyBlock,
    Block,
    Entry,
    Id,
    PagedBlocks,
    SealedBlock,
    decode_blocks,
)
from raftkv.util.undo import UndoLog, merges

__all__ = [
    "BLOCK_ENTRIES",
    "ID_MAX",
    "ID_MIN",
    "Block",
    "Entry",
    "Id",
    "Stream",
    "id_after",
    "id_before",
    "id_of",
    "id_text",
]

Stored: TypeAlias = AnyBlock | PagedBlocks

_COUNTS: Final = Struct(">16sQQ")
"""A stream's counters: the last generated ID, the current length and the number of entries ever added."""
_KEY: Final = itemgetter(0)
_END: Final = Struct(f">{_COUNTS.size}s{BLOCK_HEAD.size}sQQQ")
"""The end of a stream: its counters, the header and sizes of its last block, and its number of blocks."""
_BLOCKS: Final = Struct("<I")
_ONE_BLOCK: Final = _BLOCKS.pack(1)
_RUN_BYTES: Final = 32 * 1024
"""The most that the blocks in one piece take, unless there is only one."""
_LOADED_FACTOR: Final = 8
"""The most memory that the blocks of a piece take, relative to its size."""
_NO_GROUPS: Final[Mapping[bytes, Group]] = MappingProxyType({})
"""Shared by the streams without groups, because an empty dict is a tenth of a short stream."""
_EMPTY_DICT_BYTES: Final = 64
_SAMPLED_BLOCKS: Final = 16
_GAP_SHARE: Final = 8
"""The gap is at most this fraction of the list of blocks. ``fast/streams.h`` has the same number."""
_STREAM_BYTES: Final = 400
_BLOCK_OVERHEAD_BYTES: Final = 260
"""The object overhead of a block on a 64-bit machine. _STREAM_BYTES is the same for a stream."""


def id_of(ms: int, sequence: int) -> Id:
    """Build an ID from its two unsigned 64-bit parts."""
    return ID_PARTS.pack(ms, sequence)


def id_text(entry_id: Id) -> bytes:
    """Format an ID for clients, as in ``1700000000000-0``."""
    return b"%d-%d" % ID_PARTS.unpack(entry_id)


def id_after(entry_id: Id) -> Id | None:
    """Return the next possible ID, or None for ID_MAX."""
    return None if entry_id == ID_MAX else (int.from_bytes(entry_id, "big") + 1).to_bytes(16, "big")


def id_before(entry_id: Id) -> Id | None:
    """Return the previous possible ID, or None for ID_MIN."""
    return None if entry_id == ID_MIN else (int.from_bytes(entry_id, "big") - 1).to_bytes(16, "big")


@lru_cache(maxsize=16)
def _shared_fields(names: bytes) -> tuple[bytes, ...]:
    """Unpack the field names of a short stream. Many have the same, which would take more memory than their entries."""
    return tuple(unpack_parts(names)[0])


class _Paged(NamedTuple):
    """The totals of a stream's :class:`PagedBlocks`."""

    blocks: int = 0
    live: int = 0
    size: int = 0
    record_bytes: int = 0

    def plus(self, stored: Sequence[Stored], sign: int = 1) -> _Paged:
        rows = [(run.length, run.live, run.size, len(run.page.record)) for run in _runs_in(stored)]
        return _Paged(*[old + sign * sum(new) for old, *new in zip(self, *rows, strict=True)]) if rows else self


_NO_PAGES: Final = _Paged()


def _runs_in(stored: Sequence[Stored]) -> Iterator[PagedBlocks]:
    at = 0
    while at < len(stored):
        if type(run := stored[at]) is PagedBlocks:
            yield run
        at += run.length if type(run) is PagedBlocks else 1


def _edited(run: PagedBlocks, start: int, stop: int, new: list[AnyBlock]) -> list[Stored]:
    """Return what takes the place of a page in the list of blocks, once a range of its blocks is replaced."""
    blocks = run.read()[:]
    blocks[start:stop] = new
    return [PagedBlocks.of(run.page.pager, blocks)] * len(blocks) if blocks else []


def _read_all(stored: Sequence[Stored]) -> Iterator[AnyBlock]:
    records, previous = read_pages([run.page for run in _runs_in(stored)]), None
    for block in stored:
        if not isinstance(block, PagedBlocks):
            yield block
        elif block is not previous:
            previous = block
            yield from decode_blocks(next(records))


@dataclass(slots=True)
class _Saved:
    """What a stream that is logging knows about the blocks that it had at the latest ``save``.

    Appending logs nothing, so that C can do it: a rollback cuts the last block and the list of blocks back to their old
    lengths. Any other edit of an old block is made to a copy.
    """

    count: int
    """The position after the old blocks that are left. The new ones follow."""
    gap: int
    paged: _Paged
    logged: dict[Id, Stored]
    """The old blocks that a step puts back, by their first ID."""
    steps: list[tuple[int, Any, tuple[Any, ...]]]
    """Each has a position, and a list of blocks with the number that replaced them, or else one block with any arguments
    for ``cut_back``.
    """

    def log_block(self, number: int, block: Stored, sizes: tuple[Any, ...] = ()) -> None:
        """Allow a block to be replaced or appended to."""
        if number < self.count and block.first not in self.logged and type(block) is not PagedBlocks:
            self.logged[block.first] = block
            if not sizes and type(block) is Block:
                sizes = block.rows[: BLOCK_HEAD.size], len(block.rows), len(block.data)
            self.steps.append((number, block, sizes))

    def log_splice(self, start: int, blocks: list[Stored], added: int) -> None:
        """Allow blocks to be replaced by ``added`` others, which are a gap, or were paged and hence are old."""
        if old := blocks[: max(self.count - start, 0)]:
            self.steps.append((start, old, (added,)))
            self.count += added - len(old)


class Stream:
    """A stream of entries with its consumer groups. An empty stream still exists, and keeps its last ID and
    its groups.
    """

    __slots__ = ("_counts", "_gap", "_paged", "_saved", "blocks", "deleted_id", "groups")

    def __init__(self) -> None:
        self.blocks: list[Stored] = []
        self._gap = 0
        """The position of the first block. The list holds None before it."""
        self._counts = bytearray(_COUNTS.size)
        self.deleted_id = ID_MIN
        """The highest ID removed by XDEL. Trimming does not affect it."""
        self.groups = _NO_GROUPS
        self._saved: _Saved | None = None
        self._paged = _NO_PAGES

    def copy(self) -> Stream:
        """Return an independent stream with the same contents. Its blocks stay sealed until they change."""
        stream = Stream()
        stream.blocks = [(block.sealed() if isinstance(block, Block) else block).copy() for block in self._stored()]
        stream._counts, stream._paged = self._counts.copy(), self._paged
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
        if len(self.blocks) == 1 and len(names := pack_parts(self.block_at(0).fields)) <= SEALED_BYTES_MAX:
            self.blocks = [self.block_at(0)._replace(fields=_shared_fields(names))]
        if self.deleted_id == ID_MIN:
            self.deleted_id = ID_MIN  # all streams share this object

    def __len__(self) -> int:
        return int(_COUNTS.unpack_from(self._counts)[1])

    def __iter__(self) -> Iterator[Entry]:
        for block in self.open_blocks():
            yield from block.entries(0, block.live)

    def each_block(self) -> Iterable[AnyBlock]:
        """Return all blocks for reading. More may be paged out meanwhile."""
        return _read_all(self._stored()) if self._paged.blocks else self._resident()[:]

    def _stored(self) -> list[Stored]:
        return self.blocks[self._gap :]

    @property
    def block_count(self) -> int:
        return len(self.blocks) - self._gap

    def first_ids(self, count: int) -> list[Id]:
        """Return the ``first`` of each of the oldest ``count`` blocks."""
        blocks: Iterable[Stored] = self.blocks[self._gap : self._gap + count]
        if self._paged.blocks:
            blocks = map(self.block_at, range(self._gap, len(self.blocks))[:count])
        return [block.first for block in blocks]

    def block_at(self, number: int) -> AnyBlock:
        """Return a block for reading."""
        block = self.blocks[number]
        return block.read()[number - self._start_of(block, number)] if type(block) is PagedBlocks else block

    def used_blocks(self) -> int:
        """Return the number of blocks that have entries."""
        paged = sum([run.used for run in _runs_in(self.blocks)]) if self._paged.blocks else 0
        return paged + sum([block.live > 0 for block in self._resident()])

    def block_with_first(self, entry_id: Id) -> AnyBlock | None:
        block = self.block_at(self._block_index(entry_id)) if self.blocks else None
        return block if block is not None and block.first == entry_id else None

    def open_blocks(self) -> Iterator[Block]:
        """Yield each block for reading, without keeping it open."""
        return (block.opened() for block in self.each_block())

    def measure(self, samples: int) -> int:
        """Return the bytes that the stream uses in this process, extrapolated from ``samples`` blocks (0 for all).

        The first and the last block count only for themselves, because they may be open and then are far larger.
        """
        last = len(blocks := self._resident()) - 1
        step = (last - 2) // samples + 1 if samples and last > 1 else 1
        size, fields, at = 8 * len(self.blocks) + self._paged.record_bytes, None, 0
        while at <= last:
            block, times = blocks[at], 1 if at in (0, last) else step if at + step < last else last - at
            size += times * block.measure()
            if block.fields is not fields:  # neighbours may share them
                size += times * (getsizeof(fields := block.fields) + weigh(fields))
            at += times
        groups = sum(map(Group.memory, self.groups.values())) if self.groups else -_EMPTY_DICT_BYTES
        return _STREAM_BYTES + size + groups

    def memory(self) -> int:
        """Return the approximate size in bytes. It depends only on the contents, so it is the same on every replica."""
        size = _STREAM_BYTES + _BLOCK_OVERHEAD_BYTES * (len(self.blocks) - self._gap) + self._paged.size
        for block in self._resident():
            size += block.size
        return size + sum(map(Group.memory, self.groups.values())) if self.groups else size

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Stream):
            return NotImplemented
        return all(starmap(eq, zip_longest(self._parts(), other._parts())))

    __hash__ = None  # type: ignore[assignment]  # mutable, as dict is

    def __repr__(self) -> str:
        return f"Stream({[(id_text(entry_id), pairs) for entry_id, pairs in self]!r})"

    # ------------------------------------------------------------ snapshots
    def pack(self) -> bytes:
        """Serialize the stream, preserving its blocks. Field names are written only if they differ from the previous
        block's.
        """
        if len(self.blocks) == 1 and not self.groups and (block := self.block_at(0)).fields:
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
        yield bytes(self._counts) + self.deleted_id, _BLOCKS.pack(self.block_count)
        fields: tuple[bytes, ...] = ()
        for block in self.each_block():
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
    def join(cls, pager_if_full: PagerIfFull = lambda _size: None) -> Joining[Stream]:
        """Build a stream from the output of :meth:`split`."""
        head, count = each_part((yield))
        stream = cls()
        (left,) = _BLOCKS.unpack(count)
        while left:
            parts, size = unpack_parts((yield))
            if not 0 < len(parts) <= 4 * left:
                raise corrupt_snapshot("a piece of a stream has a wrong number of blocks")
            for at in range(0, len(parts), 4):
                left -= 1
                stream._load_block(parts[at : at + 4])
            if (pager := pager_if_full(0)) is not None:
                stream.page_out(pager, max(size, _RUN_BYTES) * _LOADED_FACTOR)
        while piece := (yield):
            (name,) = each_part(piece)
            stream.editable_groups()[name] = yield from Group.join()
        stream._load_counts(head)
        return stream

    def _load_block(self, parts: Iterable[bytes]) -> None:
        first, names, rows, data = parts
        fields = (
            tuple(unpack_parts(names)[0])
            if names
            else self.block_at(len(self.blocks) - 1).fields
            if self.blocks
            else ()
        )
        if not rows and len(first) == len(ID_MIN):
            self.blocks.append(SealedBlock(first, fields, *load_entries(data)))
            return
        block = Block(first, fields, bytearray(rows), bytearray(data))
        block.validate()
        self.blocks.append(block.sealed())

    def _load_counts(self, head: bytes) -> None:
        self._counts[:], self.deleted_id = head[: _COUNTS.size], head[_COUNTS.size :]
        _, length, _ = _COUNTS.unpack(self._counts)
        if len(self.deleted_id) != len(ID_MIN) or length != self._paged.live + sum(
            [block.live for block in self._resident()]
        ):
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
        saved = self._saved = _Saved(count, self._gap, self._paged, {}, [])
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
            if type(old) is list:
                self.blocks[number : number + sizes[0]] = old
            else:
                self.blocks[number] = old
                if sizes:
                    old.cut_back(*sizes)
        self._gap, self._paged = saved.gap, saved.paged
        self._saved, self._counts[:], self.deleted_id, self.groups = earlier, counts, deleted_id, groups or _NO_GROUPS

    def _undo_appends(self, last: Block, end: bytes) -> None:
        """The step of ``save_stream_end`` in ``fast/streams.c``."""
        self._counts[:], *sizes, count = _END.unpack(end)
        self.blocks[self._gap + count - 1 :] = [last]
        last.cut_back(*sizes)

    @merges(_undo)
    def _merge(self, saved: _Saved, earlier: _Saved | None, *_state: object) -> None:
        self._saved = earlier
        if earlier is not None:
            for number, old, sizes in saved.steps:
                if type(old) is list:
                    earlier.log_splice(number, old, *sizes)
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
            self._drop_blocks(self._gap, len(self.blocks))
        _COUNTS.pack_into(self._counts, 0, last_id, len(self), added)

    def _grow(self, by: int) -> None:
        last_id, length, added = _COUNTS.unpack_from(self._counts)
        _COUNTS.pack_into(self._counts, 0, last_id, length + by, added)

    @property
    def first_entry_id(self) -> Id:
        """The ID of the oldest entry, or ID_MIN if the stream is empty."""
        number = self._gap
        while number < len(self.blocks):
            block = self.blocks[number]
            if type(block) is PagedBlocks:
                block = self.block_at(number)
            if block.live:
                return block.oldest
            number += 1
        return ID_MIN

    @property
    def last_entry_id(self) -> Id:
        """The ID of the newest entry, or ID_MIN if the stream is empty."""
        number = len(self.blocks)
        while number > self._gap:
            block = self.blocks[number := number - 1]
            if type(block) is PagedBlocks:
                block = self.block_at(number)
            if live := block.live:
                return block.readable().id_at(live - 1)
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
        if blocks and type(blocks[-1]) is PagedBlocks:
            self._load_page(len(blocks) - 1)
        if not blocks:
            blocks.append(block := Block.begin(entry_id, fields))
        elif (block := self.block_at(-1).opened()).full_for(pairs):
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
        if self._paged.blocks:
            self._load_first_page()
        block = self.blocks[number]
        if isinstance(block, PagedBlocks):
            return self.block_at(number).readable().copy()
        if (saved := self._saved) is not None:
            saved.log_block(number, block)
            if saved.logged.get(block.first) is block:
                return block.readable().copy()
        return block if isinstance(block, Block) else block.readable().copy()

    def _drop_blocks(self, start: int, stop: int) -> None:
        first, end, rest = start, stop, list[Stored]()
        if self._paged.blocks and start < stop and type(run := self.blocks[stop - 1]) is PagedBlocks:
            begin = self._start_of(run, stop - 1)
            first, end = min(start, begin), begin + run.length
            rest = _edited(run, max(start - begin, 0), stop - begin, [])
        if start > self._gap:
            self._splice(first, end, rest)
            if self._gap * _GAP_SHARE > len(self.blocks):
                self._splice(0, self._gap, [])
                self._gap = 0
        elif stop * _GAP_SHARE <= len(self.blocks):
            gap: list[Any] = [None] * (stop - start)
            self._splice(start, end, gap + rest)
            self._gap = stop
        else:
            self._splice(0, end, rest)
            self._gap = 0
        if self._paged.blocks:
            self._load_first_page()

    def _splice(self, start: int, stop: int, new: list[Stored]) -> None:
        """Replace a range of blocks, which must not divide a page."""
        if (saved := self._saved) is not None:
            saved.log_splice(start, self.blocks[start:stop], len(new))
        paged = self._paged
        if paged.blocks or (new and type(new[0]) is PagedBlocks):
            paged = paged.plus(self.blocks[start:stop], -1).plus(new)
        self.blocks[start:stop], self._paged = new, paged  # in this order, a MemoryError changes nothing
        if saved is not None and self.blocks:
            saved.log_block(len(self.blocks) - 1, self.blocks[-1])

    def _put_back(self, number: int, block: Block, removed: int) -> None:
        """Store a block that has lost entries. The first and the last stay open, because that is where queues change."""
        if type(run := self.blocks[number]) is PagedBlocks:
            start = self._start_of(run, number)
            self._splice(start, start + run.length, _edited(run, number - start, number - start + 1, [block.sealed()]))
        else:
            self.blocks[number] = block.sealed() if self._gap < number < len(self.blocks) - 1 else block
        self._grow(-removed)

    def trim_to_length(self, max_length: int, limit: int | None = None) -> int:
        """Remove the oldest entries until ``max_length`` remain. Return the number removed.

        With a ``limit``, only whole blocks are removed, so a few extra entries may remain, and at most ``limit``
        entries are removed (0 means no maximum).
        """
        excess = len(self) - max_length
        gone, removed = self._oldest_blocks(excess, limit, None)
        return self._trim(gone, removed, max(excess - removed, 0) if limit is None else 0)

    def trim_below(self, entry_id: Id, limit: int | None = None) -> int:
        """Remove the entries with IDs below ``entry_id``. ``limit`` and the result are as in :meth:`trim_to_length`."""
        gone, removed = self._oldest_blocks(len(self) + 1, limit, entry_id)
        exact = limit is None and gone < len(self.blocks)
        return self._trim(gone, removed, self.block_at(gone).readable().count_below(entry_id) if exact else 0)

    def _oldest_blocks(self, excess: int, limit: int | None, below: Id | None) -> tuple[int, int]:
        """Return where the whole blocks that a trim removes end, and their number of entries. Pages are passed unread."""
        if self._paged.blocks and excess > 0:
            self._load_first_page()
        blocks, gone, removed = self.blocks, self._gap, 0
        most = limit if limit and limit < excess else excess
        while gone < len(blocks) and removed < excess:
            block = blocks[gone]
            if type(block) is PagedBlocks:
                if removed + block.live < most and (below is None or block.last < below):
                    gone, removed = gone + block.length, removed + block.live
                    continue
                block = self.block_at(gone)
            if removed + block.live > most or (below is not None and block.last >= below):
                break
            gone, removed = gone + 1, removed + block.live
        return gone, removed

    def trim_with_groups(
        self,
        max_length: int,
        below: Id | None,
        limit: int,
        *,
        acked: bool,
        dry_run: Callable[[int], None] | None = None,
    ) -> tuple[int, int]:
        """Trim the entries that every group has acknowledged, or without ``acked`` all entries and their references.
        Return the number removed and the number examined.

        Trimming stops at ``max_length`` entries, at the ID ``below`` if one is given, and before a block that could
        raise the number removed above ``limit`` (0 means no maximum). As in Redis, it also ends with the first block
        that an unconditional trim would not remove whole.

        With ``dry_run``, nothing changes, and that is called with the size of each block that the trim examines.
        """
        last = self.read_by_all if acked else ID_MAX
        removed = examined = kept = 0
        wanted = len(self) - max_length
        while (number := self._gap + kept) < len(self.blocks) and (excess := wanted - removed) > 0:
            block = self.block_at(number).readable()
            if block.first > last or (limit and removed + block.live > limit):
                break
            is_whole = block.live <= excess and (below is None or block.last < below)
            ids = block.ids(min(block.count_up_to(last), block.live if below is None else block.count_below(below)))
            taken: Sequence[int] = range(min(len(ids), excess))
            if acked:
                taken = self._unreferenced(ids)[:excess]
            elif dry_run is None:
                for group in self.groups.values():
                    group.acknowledge_all(ids[:excess])
            if dry_run is not None:
                dry_run(block.size)
            elif taken:
                block = self._editable(number)
                block.remove_all(taken)
                self._put_back(number, block, len(taken))
            removed += len(taken)
            examined += taken[-1] + 1 if len(taken) == excess else len(ids)
            if not is_whole:
                break
            if block.live or dry_run is not None:
                kept += 1
            else:
                self._drop_blocks(number, number + 1)
        return removed, examined

    def _unreferenced(self, ids: Sequence[Id]) -> Sequence[int]:
        """Return the positions of the sorted IDs that are pending in no group."""
        free = ids
        for group in self.groups.values():
            free = group.not_pending(free)
        return range(len(ids)) if len(free) == len(ids) else [bisect_left(ids, entry_id) for entry_id in free]

    def _trim(self, stop: int, removed: int, entries: int) -> int:
        """Remove the blocks before ``stop``, which hold ``removed`` entries, and then the oldest ``entries`` entries of the
        next block. Return the total number of entries removed.
        """
        if stop > self._gap:
            self._drop_blocks(self._gap, stop)
            self._grow(-removed)
        if entries:
            block = self._editable(self._gap)
            block.cut_front(entries)
            self._put_back(self._gap, block, entries)
        return removed + entries

    # ------------------------------------------------------------ pages
    @property
    def paged_length(self) -> int:
        return self._paged.live

    @property
    def paged_bytes(self) -> int:
        return self._paged.record_bytes

    def _paged_range(self) -> tuple[int, int]:
        """Return the positions of the paged blocks. At most one page's worth of others precedes them."""
        start = self._gap
        while self._paged.blocks and type(self.blocks[start]) is not PagedBlocks:
            start += 1
        return start, start + self._paged.blocks

    def _resident(self) -> list[AnyBlock]:
        blocks: list[Any] = self.blocks
        if not self._paged.blocks:
            return blocks[self._gap :] if self._gap else blocks
        start, stop = self._paged_range()
        return blocks[self._gap : start] + blocks[stop:]

    def _start_of(self, run: PagedBlocks, number: int) -> int:
        """Return the first position of the page that holds a block."""
        return bisect_left(self.blocks, run.first, max(number - run.length, self._gap), number, key=_KEY)

    def _load_page(self, number: int) -> None:
        if type(run := self.blocks[number]) is PagedBlocks:
            start = self._start_of(run, number)
            self._splice(start, start + run.length, [block.copy() for block in run.read()])

    def _load_first_page(self) -> None:
        """Keep a queue's oldest entries in memory. An undo log would then keep all that a request removes."""
        if self._saved is None and self.blocks[self._gap].size <= _LOADED_FACTOR * PAGE_BYTES:
            self._load_page(self._gap)

    def fixed_bytes(self) -> int:
        size = sum([self.block_at(number).measure() for number in range(self._gap, self._paged_range()[0])])
        return size + PAGE_BYTES // 2 + 8 * len(self.blocks) + sum(map(Group.memory, self.groups.values()))

    def page_out(self, pager: Pager, wanted: int) -> int:
        blocks: list[Any] = self.blocks
        start, freed, size = self._paged_range()[1], 0, 0
        end = len(blocks) - (start < len(blocks) and blocks[-1].measure() < pager.page_bytes)  # it may grow
        for stop in range(start + 1, end + 1):
            size += blocks[stop - 1].measure() + sum(map(len, blocks[stop - 1].fields))
            if size >= pager.page_bytes // (SHORT_PAGE_SHARE if stop == end and not freed else 1):
                self._splice(start, stop, [PagedBlocks.of(pager, blocks[start:stop])] * (stop - start))
                start, freed, size = stop, freed + size, 0
                if freed >= wanted:
                    break
        return freed

    def page_in(self) -> None:
        self._load_page(self._paged_range()[1] - 1)

    # ------------------------------------------------------------ look-up
    def _block_index(self, entry_id: Id) -> int:
        """Return the index of the block that would contain ``entry_id``, or of the first if the ID precedes all."""
        after = bisect_right(self.blocks, entry_id, self._gap, key=_KEY)
        if after == self._gap:
            return after
        if type(run := self.blocks[after - 1]) is PagedBlocks:
            after += bisect_right(run.read(), entry_id, key=_KEY) - run.length
        return after - 1

    def _find(self, entry_id: Id) -> tuple[int, int] | None:
        """Return the index of an entry's block and its position there, or None if it does not exist."""
        if not self.blocks:
            return None
        number = self._block_index(entry_id)
        block = self.block_at(number).readable()
        position = block.count_below(entry_id)
        return (
            (number, position) if block.rows.startswith(entry_id, BLOCK_HEAD.size + position * ENTRY_ROW.size) else None
        )

    def get(self, entry_id: Id) -> list[bytes] | None:
        """Return the fields and values of an entry, or None if it does not exist."""
        found = self._read(entry_id, entry_id, 1, AS_ENTRIES)
        return found[0][1] if found else None

    def __contains__(self, entry_id: Id) -> bool:
        return self._find(entry_id) is not None

    def estimate_between(self, low: Id, high: Id) -> tuple[int, int]:
        """Return about how many entries a stream that is not empty has in a range, and how many fields each has."""
        numbers = range(self._block_index(low), self._block_index(high) + 1)
        widths = [len(self.block_at(number).fields) for number in numbers[:: len(numbers) // _SAMPLED_BLOCKS + 1]]
        return len(self) * len(numbers) // self.block_count, sum(widths) // max(len(widths), 1)

    def bytes_between(self, low: Id, high: Id, count: int | None, *, reverse: bool = False) -> int:
        """Return the size of the blocks from which :meth:`between` may take entries, but for the one in which it begins."""
        step, size, left = -1 if reverse else 1, 0, count or len(self)
        number, end = (self._block_index(low), self._block_index(high))[::step]
        while left > 0 and (rest := (end - number) * step) > 0:
            block = self.blocks[number + step]
            if (
                type(block) is PagedBlocks
                and block is not self.blocks[number]
                and block.length <= rest
                and block.live < left
            ):
                number += step * block.length
            else:
                block = self.block_at(number := number + step)
            size, left = size + block.size, left - block.live
        return size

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
        if (found := read_stream_range(self.blocks, low, high, count, reverse, form, self._gap)) is not None:
            return found
        found, step = [], -1 if reverse else 1
        number = self._block_index(high if reverse else low)
        while self._gap <= number < len(self.blocks) and (left := count - len(found)) > 0 and low <= high:
            if self.blocks[number].last < low if reverse else self.blocks[number].first > high:
                break
            block = self.block_at(number)
            if block.last < low if reverse else block.first > high:
                break
            part = read_stream_range([block], low, high, left, reverse, form)
            found += _decode(block.readable(), low, high, step * left, form) if part is None else part
            number += step
        return found


def _decode(block: Block, low: Id, high: Id, count: int, form: int) -> list[Any]:
    """Do the work of ``read_stream_range`` for one block. A negative ``count`` reads backwards."""
    start, stop = block.count_below(low), block.count_up_to(high)
    entries = (
        block.entries(max(start, stop + count), stop)[::-1]
        if count < 0
        else block.entries(start, min(stop, start + count))
    )
    if form == AS_REPLIES:
        return [[id_text(entry_id), pairs] for entry_id, pairs in entries]
    return [entry_id for entry_id, _ in entries] if form == AS_IDS else entries
