"""The stream type: entries of fields and values, in the order of their ids, which only grow.

An id is 16 bytes, milliseconds and a sequence number, so that ids compare as bytes do.

Entries stand in blocks. Of each the block has a row in ``rows`` (its id, and where it ends) and its words in ``data``,
in the form in which commands are sent, so that :func:`raftkv.fast.parse` reads many at once. Field names are written
only where they differ from those that the block began with. An entry so takes 20 bytes and what is in it.

* append: at the end of the last block;
* look-up: a search in the list of blocks, and one in the rows of a block;
* trim: whole blocks leave, and the beginning of one;
* delete: the rest of one block moves.

A block ends where Redis would begin a new node of its tree, because what ``MAXLEN ~`` removes depends on that. For the
same reason it counts the bytes that Redis would need, also of entries that are deleted. So blocks are a part of the value:
two streams with the same entries may differ in them.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from operator import itemgetter
from struct import Struct
from typing import Final, NamedTuple, TypeAlias

from xxhash import xxh3_128_digest

from raftkv.fast import parse
from raftkv.protocol.encoder import encode_command
from raftkv.store import listpack
from raftkv.store.consumers import UNKNOWN, Group
from raftkv.store.parts import damaged, pack_parts, unpack_parts

Id: TypeAlias = bytes
Entry: TypeAlias = tuple[Id, list[bytes]]
"""Its id, and its fields and values in turn."""

ID_MIN: Final[Id] = bytes(16)
ID_MAX: Final[Id] = b"\xff" * 16
BLOCK_ENTRIES: Final = 100
"""Redis' default of ``stream-node-max-entries``,"""
BLOCK_BYTES: Final = 4096
"""and of ``stream-node-max-bytes``."""

_ID: Final = Struct(">QQ")
_COUNTS: Final = Struct(">16sQQ")
"""Of a stream: the last id that was given, entries, entries that were ever added."""
_HEAD: Final = Struct(">16sIII")
"""Of a block: the last id in it, deleted or not; its bytes in Redis; entries ever put here; bytes of ``data`` that were cut
off in front."""
_ROW: Final = Struct(">16sI")
"""Of an entry: its id, and where its words end, counted as if nothing had been cut off."""
_OWN_FIELDS: Final = 1 << 31
"""Added to that end: the entry has field names of its own."""
_KEY: Final = itemgetter(0)
_BLOCKS: Final = Struct("<I")
_STREAM_BYTES: Final = 400
_BLOCK_BYTES_BESIDE: Final = 260
"""Objects around the bytes, on a 64-bit machine."""


def id_of(ms: int, sequence: int) -> Id:
    """The id of two numbers of 64 bits."""
    return _ID.pack(ms, sequence)


def id_text(entry_id: Id) -> bytes:
    """As clients see it: ``1700000000000-0``."""
    return b"%d-%d" % _ID.unpack(entry_id)


def id_after(entry_id: Id) -> Id | None:
    """The next id there can be; None after the last one."""
    return None if entry_id == ID_MAX else (int.from_bytes(entry_id, "big") + 1).to_bytes(16, "big")


def id_before(entry_id: Id) -> Id | None:
    """The id before; None before the first one."""
    return None if entry_id == ID_MIN else (int.from_bytes(entry_id, "big") - 1).to_bytes(16, "big")


class Block(NamedTuple):
    """Neighbouring entries."""

    first: Id
    """The id that it began with."""
    fields: tuple[bytes, ...]
    """Field names of the entry that it began with."""
    rows: bytearray
    data: bytearray

    @classmethod
    def begin(cls, entry_id: Id, fields: tuple[bytes, ...]) -> Block:
        """One without an entry."""
        size = listpack.FRAME_BYTES + 3 * listpack.integer_bytes(0) + listpack.integer_bytes(len(fields))
        rows = bytearray(_HEAD.pack(entry_id, size + sum(map(listpack.element_bytes, fields)), 0, 0))
        return cls(entry_id, fields, rows, bytearray())

    def copy(self) -> Block:
        return Block(self.first, self.fields, self.rows.copy(), self.data.copy())

    @property
    def live(self) -> int:
        """How many entries are here."""
        return (len(self.rows) - _HEAD.size) // _ROW.size

    @property
    def last(self) -> Id:
        """The newest id that was put here, also when it was deleted."""
        return bytes(self.rows[:16])

    def full_for(self, words: Sequence[bytes]) -> bool:
        """Whether Redis would begin a new node for such an entry."""
        _, size, taken, _ = _HEAD.unpack_from(self.rows)
        return bool(taken >= BLOCK_ENTRIES or size + sum(map(len, words)) >= BLOCK_BYTES)

    def append(self, entry_id: Id, words: Sequence[bytes], *, legacy: bool = False) -> None:
        """Put an entry behind all others."""
        own = tuple(words[::2]) != self.fields
        self.data.extend(encode_command(words if own else words[1::2]))
        _, size, taken, gone = _HEAD.unpack_from(self.rows)
        size += self._redis_bytes(entry_id, words, own=own, legacy=legacy)
        _HEAD.pack_into(self.rows, 0, entry_id, size, taken + 1, gone)
        self.rows.extend(_ROW.pack(entry_id, gone + len(self.data) + own * _OWN_FIELDS))

    def _redis_bytes(self, entry_id: Id, words: Sequence[bytes], *, own: bool, legacy: bool) -> int:
        """Flags, the difference to the first id, the words, and how many elements all that is."""
        (ms, sequence), (first_ms, first_sequence) = _ID.unpack(entry_id), _ID.unpack(self.first)
        count = len(words) // 2
        numbers = [0, _signed(ms - first_ms), _signed(sequence - first_sequence), 2 * count + 4 if own else count + 3]
        if own:
            numbers.append(count)
        if legacy and ms - first_ms >= 1 << 63:
            del numbers[1:]
        return sum(map(listpack.integer_bytes, numbers)) + sum(
            map(listpack.element_bytes, words if own else words[1::2])
        )

    def checked(self) -> int:
        """How many entries are here. Raises InvariantError when that cannot be, as in a damaged snapshot."""
        live = self.live
        if (
            len(self.rows) != _HEAD.size + live * _ROW.size
            or self._begins(live) != len(self.data)
            or len(self.first) != 16
        ):
            raise damaged("a block of a stream has a wrong size")
        return live

    # ------------------------------------------------------------ look-up
    def place(self, entry_id: Id) -> int:
        """How many entries have a smaller id."""
        rows, low, high = self.rows, 0, self.live
        if not high or rows[_HEAD.size : _HEAD.size + 16] >= entry_id:
            return 0
        if rows[-_ROW.size : 16 - _ROW.size] < entry_id:
            return high
        while low < high:
            middle = (low + high) // 2
            at = _HEAD.size + middle * _ROW.size
            if rows[at : at + 16] < entry_id:
                low = middle + 1
            else:
                high = middle
        return low

    def id_at(self, place: int) -> Id:
        at = _HEAD.size + place * _ROW.size
        return bytes(self.rows[at : at + 16])

    def _begins(self, place: int) -> int:
        """Where in ``data`` the words of an entry begin; of the one behind the last: its length."""
        if not place:
            return 0
        end: int = _ROW.unpack_from(self.rows, _HEAD.size + (place - 1) * _ROW.size)[1]
        return end % _OWN_FIELDS - int(_HEAD.unpack_from(self.rows)[3])

    def entries(self, start: int, stop: int) -> list[Entry]:
        """Those at some places."""
        if start >= stop:
            return []
        size = len(self.data)
        found, _ = parse(memoryview(self.data), self._begins(start), stop - start, size, size)
        rows = memoryview(self.rows)[_HEAD.size + start * _ROW.size : _HEAD.size + stop * _ROW.size]
        return [
            (entry_id, words if end & _OWN_FIELDS else self._with_fields(words))
            for (entry_id, end), words in zip(_ROW.iter_unpack(rows), found, strict=True)
        ]

    def _with_fields(self, values: list[bytes]) -> list[bytes]:
        words = values * 2
        words[::2], words[1::2] = self.fields, values
        return words

    # ------------------------------------------------------------ removal
    def cut_front(self, count: int) -> None:
        """Remove the first entries."""
        size = self._begins(count)
        last, redis_bytes, taken, gone = _HEAD.unpack_from(self.rows)
        _HEAD.pack_into(self.rows, 0, last, redis_bytes, taken, gone + size)
        del self.data[:size]
        del self.rows[_HEAD.size : _HEAD.size + count * _ROW.size]

    def remove(self, place: int) -> None:
        """Remove one entry."""
        if not place:
            self.cut_front(1)
            return
        start, end = self._begins(place), self._begins(place + 1)
        del self.data[start:end]
        at = _HEAD.size + place * _ROW.size
        later = [_ROW.pack(one, ends - end + start) for one, ends in _ROW.iter_unpack(self.rows[at + _ROW.size :])]
        self.rows[at:] = b"".join(later)


def _signed(number: int) -> int:
    """As 64 bits with a sign hold it."""
    return (number + (1 << 63)) % (1 << 64) - (1 << 63)


class Stream:
    """Entries by id. It may be empty: what it has given out and who has read it still counts."""

    __slots__ = ("_counts", "blocks", "deleted_id", "groups")

    def __init__(self) -> None:
        self.blocks: list[Block] = []
        self._counts = bytearray(_COUNTS.size)
        self.deleted_id = ID_MIN
        """The highest id that was deleted, and not just trimmed."""
        self.groups: dict[bytes, Group] = {}

    def copy(self) -> Stream:
        """An independent stream with the same contents."""
        made = Stream()
        made.blocks = [block.copy() for block in self.blocks]
        made._counts = self._counts.copy()
        made.deleted_id = self.deleted_id
        made.groups = {name: group.copy() for name, group in self.groups.items()}
        return made

    def __len__(self) -> int:
        return int(_COUNTS.unpack_from(self._counts)[1])

    def __iter__(self) -> Iterator[Entry]:
        for block in self.blocks:
            yield from block.entries(0, block.live)

    def frame(self) -> list[object]:
        """The objects that it is made of, without blocks and groups."""
        return [self, self.blocks, self._counts, self.groups]

    def memory(self) -> int:
        """About how many bytes it takes, by what is in it: the same on every replica."""
        blocks = sum([len(block.rows) + len(block.data) for block in self.blocks])
        groups = sum([group.memory() for group in self.groups.values()])
        return _STREAM_BYTES + _BLOCK_BYTES_BESIDE * len(self.blocks) + blocks + groups

    def __eq__(self, other: object) -> bool:
        return self.pack() == other.pack() if isinstance(other, Stream) else NotImplemented

    __hash__ = None  # type: ignore[assignment]  # mutable, as dict is

    def __repr__(self) -> str:
        return f"Stream({[(id_text(entry_id), words) for entry_id, words in self]!r})"

    # ------------------------------------------------------------ snapshots
    def pack(self) -> bytes:
        """All of it, blocks as they are. Field names stand only where they differ from those of the block before."""
        parts: list[bytes | bytearray] = [bytes(self._counts) + self.deleted_id, _BLOCKS.pack(len(self.blocks))]
        fields: tuple[bytes, ...] = ()
        for block in self.blocks:
            parts += (block.first, b"" if block.fields == fields else pack_parts(block.fields), block.rows, block.data)
            fields = block.fields
        for name, group in self.groups.items():
            parts += (name, group.pack())
        return pack_parts(parts)

    @classmethod
    def unpack(cls, raw: bytes) -> Stream:
        """Raises InvariantError, ValueError or struct.error when it is damaged."""
        (head, count, *rest), _ = unpack_parts(raw)
        made = cls()
        made._counts[:], made.deleted_id = head[: _COUNTS.size], head[_COUNTS.size :]
        end = 4 * _BLOCKS.unpack(count)[0]
        fields: tuple[bytes, ...] = ()
        for first, names, rows, data in zip(*(rest[at:end:4] for at in range(4)), strict=True):
            fields = tuple(unpack_parts(names)[0]) if names else fields
            made.blocks.append(Block(first, fields, bytearray(rows), bytearray(data)))
        for name, group in zip(rest[end::2], rest[end + 1 :: 2], strict=True):
            made.groups[name] = Group.unpack(group)
        if len(head) != _COUNTS.size + len(ID_MIN) or sum(block.checked() for block in made.blocks) != len(made):
            raise damaged("a stream has other entries than it says")
        return made

    def digested(self) -> Iterator[bytes]:
        """What stands for the stream in digests: block by block, because all of it may be gigabytes."""
        yield bytes(self._counts) + self.deleted_id
        for block in self.blocks:
            yield block.first + xxh3_128_digest(block.rows) + xxh3_128_digest(block.data)
            yield from block.fields
        for name in sorted(self.groups):
            yield name
            yield self.groups[name].pack()

    # ------------------------------------------------------------ numbers
    @property
    def last_id(self) -> Id:
        """The newest id that was given."""
        return bytes(self._counts[:16])

    @property
    def added(self) -> int:
        """How many entries there ever were."""
        return int(_COUNTS.unpack_from(self._counts)[2])

    def set_counts(self, last_id: Id, added: int) -> None:
        """Take others than those that came to be. Without an entry, ids may go back: nothing of the old ones may stay."""
        if not len(self):
            self.blocks.clear()
        _COUNTS.pack_into(self._counts, 0, last_id, len(self), added)

    def _grow(self, by: int) -> None:
        last_id, length, added = _COUNTS.unpack_from(self._counts)
        _COUNTS.pack_into(self._counts, 0, last_id, length + by, added)

    @property
    def first_entry_id(self) -> Id:
        """Of the oldest entry; ID_MIN without one."""
        return next((block.id_at(0) for block in self.blocks if block.live), ID_MIN)

    @property
    def last_entry_id(self) -> Id:
        """Of the newest entry; ID_MIN without one."""
        return next((block.id_at(block.live - 1) for block in reversed(self.blocks) if block.live), ID_MIN)

    def has_deleted_from(self, entry_id: Id) -> bool:
        """Whether an entry between others was deleted there or later, so that those up to now cannot be counted."""
        return len(self) > 0 and self.deleted_id >= max(entry_id, self.first_entry_id)

    def position_of(self, entry_id: Id) -> int:
        """How many entries there ever were up to this one, where that is certain; else UNKNOWN."""
        last_id, length, added = _COUNTS.unpack_from(self._counts)
        if not added:
            return 0
        if entry_id == last_id or (not length and entry_id < last_id):
            return int(added)
        first_id = self.first_entry_id
        if entry_id < last_id and entry_id <= first_id and self.deleted_id < first_id:
            return int(added - length) + (entry_id == first_id)
        return UNKNOWN

    # ------------------------------------------------------------ change
    def append(self, entry_id: Id, words: Sequence[bytes], *, legacy: bool = False) -> None:
        """Add an entry, whose id must be above :attr:`last_id`.

        ``legacy`` keeps a mistake of cluster versions before 4, which decides where blocks end: an id that is 2**63 ms
        or more after its block's first one is counted as too few bytes.
        """
        blocks, fields = self.blocks, tuple(words[::2])
        if not blocks:
            blocks.append(Block.begin(entry_id, fields))
        elif blocks[-1].full_for(words):
            before = blocks[-1] = blocks[-1].copy()  # without the room that it had for more
            blocks.append(Block.begin(entry_id, before.fields if fields == before.fields else fields))
        blocks[-1].append(entry_id, words, legacy=legacy)
        _, length, added = _COUNTS.unpack_from(self._counts)
        _COUNTS.pack_into(self._counts, 0, entry_id, length + 1, added + 1)

    def delete(self, entry_id: Id) -> bool:
        """Remove an entry; False if it was not there."""
        number = self._number(entry_id)
        block = self.blocks[number] if self.blocks else None
        place = block.place(entry_id) if block is not None else 0
        if block is None or place == block.live or block.id_at(place) != entry_id:
            return False
        block.remove(place)
        if not block.live:
            del self.blocks[number]
        self._grow(-1)
        self.deleted_id = max(self.deleted_id, entry_id)
        return True

    def trim_to_length(self, most: int, limit: int | None = None) -> int:
        """Remove the oldest entries until ``most`` are left; how many that were.

        With a ``limit`` only blocks as a whole, so that a few more may stay, and no more entries than that (0: any number).
        """
        left, gone = len(self), 0
        for block in self.blocks:
            if left - block.live < most or left <= most or (limit and len(self) - left + block.live > limit):
                break
            left -= block.live
            gone += 1
        return self._trim(gone, max(left - most, 0) if limit is None else 0)

    def trim_below(self, entry_id: Id, limit: int | None = None) -> int:
        """Remove entries with smaller ids; otherwise as :meth:`trim_to_length`."""
        removed = gone = 0
        for block in self.blocks:
            if block.last >= entry_id or (limit and removed + block.live > limit):
                break
            removed += block.live
            gone += 1
        exact = limit is None and gone < len(self.blocks)
        return self._trim(gone, self.blocks[gone].place(entry_id) if exact else 0)

    def _trim(self, blocks: int, entries: int) -> int:
        """Remove the first blocks, and then the first entries of the next one."""
        removed = sum([block.live for block in self.blocks[:blocks]]) + entries
        del self.blocks[:blocks]
        if entries:
            self.blocks[0].cut_front(entries)
        self._grow(-removed)
        return removed

    # ------------------------------------------------------------ look-up
    def _number(self, entry_id: Id) -> int:
        """Of the block in which the entry would be; 0 if it would be before all."""
        return max(bisect_right(self.blocks, entry_id, key=_KEY) - 1, 0)

    def get(self, entry_id: Id) -> list[bytes] | None:
        """Fields and values of an entry."""
        found = self.between(entry_id, entry_id, 1)
        return found[0][1] if found else None

    def __contains__(self, entry_id: Id) -> bool:
        if not self.blocks:
            return False
        block = self.blocks[self._number(entry_id)]
        place = block.place(entry_id)
        return place < block.live and block.id_at(place) == entry_id

    def between(self, low: Id, high: Id, count: int | None = None, *, reverse: bool = False) -> list[Entry]:
        """At most ``count`` entries from ``low`` to ``high``, both included; from the end on with ``reverse``."""
        blocks, found = self.blocks, list[Entry]()
        if low > high or not blocks:
            return found
        left = len(self) if count is None else count
        number, step = (self._number(high), -1) if reverse else (self._number(low), 1)
        while 0 <= number < len(blocks) and left > 0:
            block = blocks[number]
            if block.last < low if reverse else block.first > high:
                break
            start, stop = block.place(low), block.place(high) if high < block.last else block.live
            stop += stop < block.live and block.id_at(stop) == high
            part = (
                block.entries(max(start, stop - left), stop)[::-1]
                if reverse
                else block.entries(start, min(stop, start + left))
            )
            found += part
            left -= len(part)
            number += step
        return found
