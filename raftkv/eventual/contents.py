"""CRDT value types that commands use like the plain types, and that track the timestamp of each element.

Each class subclasses a plain type and overrides its mutating methods to record which elements were touched and their
previous values. :mod:`raftkv.eventual.capture` turns those records into operations. Remote changes go through
:meth:`CrdtValue.put`, which records nothing.

In a savepoint, the plain type restores the elements, and :meth:`CrdtValue.save` the rest.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Collection, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from itertools import chain, compress, islice
from operator import gt, lt
from typing import TYPE_CHECKING, Any, ClassVar, Final, TypeAlias, cast

from raftkv.eventual.cells import SCORE_CODEC, STRING_CODEC, Cell, NumberCodec, visible_value
from raftkv.eventual.garbage import drain
from raftkv.eventual.operations import Change, Payload
from raftkv.eventual.recency import WriteJournal
from raftkv.eventual.timestamps import TIME_BYTES, HybridClock, Timestamp, VersionVector, covers, replica_of
from raftkv.fast import HashValue, IndexedSet, ListValue, ZSet, murmur
from raftkv.store.database import KeyspaceContext
from raftkv.store.lazy_free import LazyFreeQueue
from raftkv.util.undo import UndoLog, merges, undo

TEXT, HASH, SET, SORTED_SET, LIST = range(5)
NAMES: Final = ("string", "hash", "set", "zset", "list")
LARGE: Final = 256
"""A container of at least this many elements is never scanned for a small change, and is freed incrementally."""
_ALL_BITS: Final = (1 << 8 * 14) - 1
_DELETED_SINGLY: Final = 32
"""The most list elements that are deleted one by one. For more, copying the rest of the list once is cheaper."""
SEARCHED_MAX: Final = 512
"""The most list elements that are looked up one by one. Each lookup costs its distance from the nearer end."""
_NO_INDEX: Final = nullcontext()
_SLOTS: Final = ("counted", "dead", "digest", "marks", "recency", "touched", "undo_log")

DeadSum: TypeAlias = tuple[bytes, Timestamp, Timestamp]
"""The tombstone of one replica's cancelled increments: the element, the timestamp of the first increment, and the
timestamp up to which they were cancelled.
"""


class ValueContext:
    """State shared by all CRDT values of one database: the clock, the lazy-free queue and the list of changed
    values.
    """

    __slots__ = ("_keyspace", "clock", "garbage", "touched")

    def __init__(self, keyspace: KeyspaceContext, clock: HybridClock) -> None:
        self._keyspace = keyspace
        self.clock = clock
        self.garbage = LazyFreeQueue()
        self.touched: list[Any] = []
        """The values that commands have changed since the last capture."""

    def free(self, steps: Iterator[None]) -> None:
        """Queue the steps that empty a discarded value, once no rollback can bring it back."""
        self._keyspace.after_commit(self.garbage.add, steps)


class CrdtValue:
    """Base class of the CRDT value types.

    ``marks`` maps each element to its CRDT metadata. For an element with a single write and no increments, that is the
    write's timestamp. Otherwise it is a :class:`Cell`, which holds all the element's writes and increments.
    """

    if not TYPE_CHECKING:  # each subclass declares the slots, in addition to those of its plain type
        __slots__ = ()

    kind: ClassVar[int]
    numbers: ClassVar[NumberCodec] = STRING_CODEC
    marks: dict[bytes, Timestamp | Cell]
    touched: dict[bytes, Payload | None]
    """The value that each touched element had before the command."""
    home: ValueContext
    key: bytes
    digest: int
    """The XOR of the hashes of the value's surviving writes and uncancelled increments."""
    counted: dict[bytes, None] | None
    """The elements that have per-replica increment totals, including cancelled ones."""
    dead: list[DeadSum] | None
    """New tombstones of cancelled increments, held here until the store queues them for garbage collection."""
    recency: WriteJournal | None
    """A record of the most recently written elements, which avoids full scans. None until the container is large."""
    undo_log: UndoLog | None
    """Receives the inverse of each change to the metadata, from :meth:`save` until :meth:`stop_logging`."""

    def _init_metadata(self) -> None:
        self.marks, self.touched, self.digest = {}, {}, 0
        self.counted = self.dead = self.recency = self.undo_log = None

    def shown(self, element: bytes) -> Payload | None:
        """Return the value that commands see for ``element``, or None."""
        raise NotImplementedError

    def _show(self, element: bytes, value: Payload) -> None:
        raise NotImplementedError

    def _hide(self, element: bytes) -> None:
        raise NotImplementedError

    def indexing(self, _elements: Collection[bytes], /) -> AbstractContextManager[None]:
        """Return a context in which these elements are found in constant time. No others may be used in it."""
        return _NO_INDEX

    # ------------------------------------------------------------ undo
    def save(self, log: UndoLog, /) -> bool:
        """Implement :meth:`raftkv.store.value_types.base.ValueType.save` for a container."""
        earlier, self.undo_log = self.undo_log, []
        log.append((CrdtValue._undo_metadata, self, self.undo_log, earlier, len(self.touched), len(self.home.touched)))
        PLAIN_TYPES[type(self)].save(self, log)
        return True

    def stop_logging(self) -> None:
        PLAIN_TYPES[type(self)].stop_logging(self)
        self.undo_log = None

    def _undo_metadata(self, steps: UndoLog, earlier: UndoLog | None, elements: int, values: int) -> None:
        undo(steps, 0)
        self.undo_log = earlier
        while len(self.touched) > elements:
            self.touched.popitem()
        del self.home.touched[values:]

    @merges(_undo_metadata)
    def _merge_metadata(self, steps: UndoLog, earlier: UndoLog | None, *_counts: int) -> None:
        self.undo_log = earlier
        if earlier is not None:
            earlier += steps

    # ------------------------------------------------------------ cells
    def cell(self, element: bytes) -> Cell:
        """Return the CRDT state of an element: its timestamped writes and increments.

        If a local command has changed the element but the change has not yet been turned into a replicated operation,
        return the state from before the change.
        """
        mark = self.marks.get(element)
        if type(mark) is not bytes:
            if not isinstance(mark, Cell):
                return Cell({}, {})
            return mark if self.undo_log is None else mark.copy()  # callers change it, and a rollback needs the old one
        value = self.touched[element] if element in self.touched else self.shown(element)
        assert value is not None
        return Cell({mark: value}, {})

    def put(self, element: bytes, cell: Cell) -> None:
        """Store ``cell`` as the CRDT state of ``element``, and update the value that commands see for that element."""
        value = visible_value(cell, self.numbers)
        if value is None:
            self._hide(element)
        else:
            self._show(element, value)
        if len(cell.writes) == 1 and not cell.sums:
            self.set_mark(element, *cell.writes)
        else:
            self.set_mark(element, cell if cell.writes or cell.sums else None)

    def apply(self, changes: list[Change], stamp: Timestamp) -> None:
        """Apply the changes of the operation ``stamp``."""
        with self.indexing([change.element for change in changes]) if len(changes) > SEARCHED_MAX else _NO_INDEX:
            for change in changes:
                mark = self.marks.get(element := change.element)
                if change.total is not None or change.gone != ([] if mark is None else [mark]):
                    cell = self.cell(element)
                    cell.apply(change, stamp)
                    self.put(element, cell)
                elif change.value is None:  # this case and the next only save building the cell
                    self._hide(element)
                    self.set_mark(element, None)
                else:
                    self._show(element, change.value)
                    self.set_mark(element, stamp)

    def set_mark(self, element: bytes, mark: Timestamp | Cell | None) -> None:
        """Store an element's CRDT metadata, a timestamp or a :class:`Cell`, in ``marks``. None removes the metadata.

        Every change to ``marks`` must go through this method, which also updates the digest and the indexes of
        incremented and recently written elements.
        """
        marks = self.marks
        old = marks.get(element)
        if self.undo_log is not None:
            self.undo_log.append((self.set_mark, element, old))
        if old is not None:
            self.digest ^= old.digest if isinstance(old, Cell) else murmur(element + old, 0)
            if self.counted and not (isinstance(mark, Cell) and mark.sums):
                self.counted.pop(element, None)
        if mark is None:
            marks.pop(element, None)
            return
        marks[element] = mark
        if isinstance(mark, Cell):
            mark.digest = mark.hashed(element)
            self.digest ^= mark.digest
            if mark.sums:
                self._index_sums(element, mark)
        else:
            self.digest ^= murmur(element + mark, 0)
        if self.recency is not None:
            _journal(self.recency, element, mark, len(marks))
        elif len(marks) >= LARGE:
            self.recency = WriteJournal()
            for item, known in marks.items():
                _journal(self.recency, item, known, len(marks))

    def _index_sums(self, element: bytes, cell: Cell) -> None:
        if self.kind != TEXT:
            if self.counted is None:
                self.counted = {}
            self.counted[element] = None
        dead = [(epoch, item.cut_stamp) for epoch, item in cell.sums.items() if item.stamp <= item.cut_stamp]
        if dead or cell.queued:
            if self.dead is None:
                self.dead = []
            self.dead += [(element, *item) for item in dead if item not in cell.queued]
            cell.queued = frozenset(dead)

    def counted_cells(self) -> list[tuple[bytes, Cell]]:
        """Return (element, CRDT state) for each element that holds counter increments, even if they have all been
        cancelled.
        """
        return [(element, self.cell(element)) for element in self.counted or ()]

    def wiped(self, context: VersionVector) -> CrdtValue:
        """Remove the writes that the version vector ``context`` covers, and return the container to use from now on.

        That is usually ``self``. If few elements of a large container survive, they move to a new container and the old
        container is freed incrementally.
        """
        marks = self.marks
        recent = self.recency.since(context) if self.recency is not None and len(marks) >= LARGE else None
        kept = [
            element
            for element in (marks if recent is None else dict.fromkeys([*recent, *(self.counted or ())]))
            if (mark := marks.get(element)) is not None and (isinstance(mark, Cell) or not covers(context, mark))
        ]
        if len(marks) >= LARGE and 2 * len(kept) < len(marks):
            target: CrdtValue = KINDS[self.kind](self.home, self.key)
            target.dead = self.dead
            self._wipe_into(target, sorted(kept), context)
            self.home.free(self.drained())
            return target
        stays = {element for element in kept if not isinstance(known := marks[element], Cell) or not known.writes}
        self._wipe_into(self, [mark for mark in marks if mark not in stays], context)
        return self

    def _wipe_into(self, target: CrdtValue, elements: list[bytes], context: VersionVector) -> None:
        with self.indexing(elements):
            for element in elements:
                cell = self.cell(element)
                cell.wipe(context)
                target.put(element, cell)

    def drained(self) -> Iterator[None]:
        """Free the contents of this container after it was deleted or replaced. This is a generator, so that the caller
        can spread the work over many short steps.
        """
        yield from drain(self)
        yield from drain(self.marks)
        yield from drain(self.counted or {})

    def cells(self) -> Iterator[tuple[bytes, Cell]]:
        """Yield (element, CRDT state) for every element."""
        for element in self.marks:
            yield element, self.cell(element)

    @property
    def alive(self) -> bool:
        """Whether the value has any visible element."""
        return len(self) > 0  # type: ignore[arg-type]  # every subclass is a container

    @property
    def newest(self) -> Timestamp:
        """The timestamp of the newest visible write.

        A large container remembers its most recently written elements (:class:`WriteJournal`), and is scanned in full
        only if those writes have all been deleted.
        """
        marks, recency = self.marks, self.recency
        if recency is None:
            return max(map(_newest, marks.values()), default=b"")
        bound, element = recency.top
        if _newest(marks.get(element, b"")) == bound:
            return bound
        best = (b"", b"")
        for checkpoint, elements in reversed(recency.chunks):
            best = max([best, *((_newest(marks.get(element, b"")), element) for element in elements)])
            if best[0] >= max(checkpoint.values(), default=b""):
                break
        else:
            best = max(zip(map(_newest, marks.values()), marks, strict=True), default=best)
        recency.top = best
        return best[0]

    def _record_touch(self, element: bytes, before: Payload | None) -> None:
        if not self.touched:
            self.home.touched.append(self)
        self.touched.setdefault(element, before)


def _newest(mark: Timestamp | Cell) -> Timestamp:
    return mark.newest if isinstance(mark, Cell) else mark


def _journal(recency: WriteJournal, element: bytes, mark: Timestamp | Cell, size: int) -> None:
    if isinstance(mark, Cell):
        for stamp in (*mark.writes, *(item.stamp for item in mark.sums.values() if item.alive)):
            recency.note(element, stamp, size)
    else:
        recency.note(element, mark, size)


class CrdtString(CrdtValue):
    """A CRDT string: a last-writer-wins register with a counter. Commands see only ``value``.

    To share code with the container types, the string is treated as a container with one element, named ``b""``.
    """

    __slots__ = (*_SLOTS, "value")
    kind = TEXT

    def __init__(self) -> None:
        self._init_metadata()
        self.value: bytes | None = None

    def __len__(self) -> int:
        return self.value is not None

    def copy(self) -> CrdtString:
        text = CrdtString()
        text.value, text.digest = self.value, self.digest
        if (mark := self.marks.get(b"")) is not None:
            text.marks[b""] = mark.copy() if isinstance(mark, Cell) else mark
        return text

    def counted_cells(self) -> list[tuple[bytes, Cell]]:
        return [(element, mark) for element, mark in self.marks.items() if isinstance(mark, Cell) and mark.sums]

    def shown(self, _element: bytes) -> Payload | None:
        return self.value

    def _show(self, _element: bytes, value: Payload) -> None:
        self.value = cast("bytes", value)

    def _hide(self, _element: bytes) -> None:
        self.value = None


class CrdtHash(HashValue, CrdtValue):
    """A CRDT hash, in which each field is merged independently as a last-writer-wins register with a counter."""

    __slots__ = (*_SLOTS, "home", "key")
    kind = HASH
    save, stop_logging = CrdtValue.save, CrdtValue.stop_logging

    def __init__(self, home: ValueContext, key: bytes, contents: Any = ()) -> None:
        super().__init__(contents)
        self.home, self.key = home, key
        self._init_metadata()

    def fill(self, plain: HashValue) -> None:
        """Copy the fields of a plain hash that a command created."""
        self.update(plain)

    def shown(self, element: bytes) -> Payload | None:
        return self.get(element)

    def _show(self, element: bytes, value: Payload) -> None:
        HashValue.update(self, {element: cast("bytes", value)})

    def _hide(self, element: bytes) -> None:
        HashValue.pop(self, element, None)

    def update(self, changes: Any) -> None:  # only the form that commands use
        for field in changes:
            self._record_touch(field, self.get(field))
        HashValue.update(self, changes)

    def pop(self, field: bytes, *default: Any) -> Any:
        if field in self:
            self._record_touch(field, self[field])
        return HashValue.pop(self, field, *default)


class CrdtSet(IndexedSet, CrdtValue):
    """An add-wins (observed-remove) set. Adding an existing member is a write, which survives a concurrent removal."""

    __slots__ = (*_SLOTS, "home", "key")
    kind = SET
    save, stop_logging = CrdtValue.save, CrdtValue.stop_logging

    def __init__(self, home: ValueContext, key: bytes, contents: Any = ()) -> None:
        super().__init__(contents)
        self.home, self.key = home, key
        self._init_metadata()

    def fill(self, plain: IndexedSet) -> None:
        """Copy the members of a plain set that a command created."""
        self.update(plain)

    def shown(self, element: bytes) -> Payload | None:
        return b"" if element in self else None

    def _show(self, element: bytes, _value: Payload) -> None:
        IndexedSet.add(self, element)

    def _hide(self, element: bytes) -> None:
        IndexedSet.discard(self, element)

    def add(self, member: bytes) -> bool:
        self._record_touch(member, self.shown(member))
        return IndexedSet.add(self, member)

    def update(self, members: Iterable[bytes]) -> int:
        return sum([self.add(member) for member in members])

    def discard(self, member: bytes) -> bool:
        if member in self:
            self._record_touch(member, b"")
        return IndexedSet.discard(self, member)

    def pop_at(self, position: int) -> bytes:
        self._record_touch(self.at(position), b"")
        return IndexedSet.pop_at(self, position)


class CrdtSortedSet(ZSet, CrdtValue):
    """A CRDT sorted set, in which each member's score is merged as a last-writer-wins register with a counter."""

    __slots__ = (*_SLOTS, "home", "key")
    kind = SORTED_SET
    save, stop_logging = CrdtValue.save, CrdtValue.stop_logging
    numbers = SCORE_CODEC

    def __init__(self, home: ValueContext, key: bytes, contents: Any = ()) -> None:
        super().__init__(contents)
        self.home, self.key = home, key
        self._init_metadata()

    def fill(self, plain: ZSet) -> None:
        """Copy the members of a plain sorted set that a command created."""
        for member, score in plain.scores.items():
            self.add(member, score)

    def shown(self, element: bytes) -> Payload | None:
        return self.score(element)

    def _show(self, element: bytes, value: Payload) -> None:
        ZSet.add(self, element, cast("float", value))

    def _hide(self, element: bytes) -> None:
        ZSet.remove(self, element)

    def add(self, member: bytes, score: float) -> bool:
        self._record_touch(member, self.score(member))
        return ZSet.add(self, member, score)

    def remove(self, member: bytes) -> bool:
        if (score := self.score(member)) is not None:
            self._record_touch(member, score)
        return ZSet.remove(self, member)

    def pop_span(self, start: int, stop: int) -> list[tuple[bytes, float]]:
        gone = ZSet.pop_span(self, start, stop)
        for member, score in gone:
            self._record_touch(member, score)
        return gone

    def remove_span(self, start: int, stop: int) -> None:
        for left in range(stop - start, 0, -LARGE):
            self.pop_span(start, start + min(left, LARGE))


# ------------------------------------------------------------------ lists
def _inverted(stamp: Timestamp) -> bytes:
    return (_ALL_BITS - int.from_bytes(stamp, "big")).to_bytes(len(stamp), "big")


def position_between(left: bytes, right: bytes, stamp: Timestamp) -> bytes:
    """Return a new position identifier for a list element between ``left`` and ``right``. An empty bound means the end
    of the list.

    Positions compare as bytes. The new position is ``left`` followed by a direction byte and the timestamp ``stamp``.
    After a 1 byte, later timestamps sort further right. After a 0 byte, the timestamp is inverted, so later ones sort
    further left. Positions from different nodes therefore never collide, and a run of elements that one node inserts is
    not interleaved with others.
    """
    if right.startswith(left) and right:
        return left + b"\x00" + _inverted(stamp)
    return left + b"\x01" + stamp


def first_positions(stamp: Timestamp, count: int) -> list[bytes]:
    """Return the position identifiers of a list of ``count`` elements that the operation ``stamp`` created.

    They have the timestamps just before it: see :meth:`CrdtList._new_positions`.
    """
    time, replica = int.from_bytes(stamp[:TIME_BYTES], "big"), replica_of(stamp)
    start = b"\x01" if count == 1 else b"\x01%b%b\x01" % ((time - count - 1).to_bytes(TIME_BYTES, "big"), replica)
    return [start + earlier.to_bytes(TIME_BYTES, "big") + replica for earlier in range(time - count, time)]


class CrdtList(ListValue, CrdtValue):
    """A sequence CRDT. ``places`` holds each element's position identifier, which is the same on every replica."""

    __slots__ = (*_SLOTS, "_indexed", "home", "key", "places")
    kind = LIST
    save, stop_logging = CrdtValue.save, CrdtValue.stop_logging

    def __init__(self, home: ValueContext, key: bytes, contents: Any = ()) -> None:
        super().__init__(contents)
        self.home, self.key = home, key
        self._init_metadata()
        self.places: deque[bytes] = deque()
        self._indexed: dict[bytes, bytes] | None = None
        """During :meth:`indexing`, the values at its positions. Changes reach the list afterwards."""

    def fill(self, plain: Iterable[bytes]) -> None:
        """Copy the elements of a plain list that a command created."""
        self.extend(plain)

    def drained(self) -> Iterator[None]:
        yield from CrdtValue.drained(self)
        yield from drain(self.places)

    def cells(self) -> Iterator[tuple[bytes, Cell]]:
        values: dict[bytes, Any] = dict(zip(self.places, self, strict=True)) | self.touched
        for position, mark in self.marks.items():
            yield position, Cell({mark: values[position]}, {}) if type(mark) is bytes else self.cell(position)

    def indexing(self, positions: Collection[bytes], /) -> AbstractContextManager[None]:
        return self._indexing_ends(positions) if len(positions) > SEARCHED_MAX and self else _NO_INDEX

    @contextmanager
    def _indexing_ends(self, positions: Collection[bytes]) -> Iterator[None]:
        """Visit each half only as far in as the positions go, because a busy queue changes at both ends."""
        places, size = self.places, len(self)
        wanted = dict.fromkeys(position for position in positions)  # the generator lets other threads run
        middle = places[size // 2]
        head = self._index_of(max(filter(middle.__gt__, positions), default=b"") + b"\0")
        tail = size - self._index_of(min(filter(middle.__le__, positions), default=places[-1]))
        pairs = chain(
            islice(zip(places, self, strict=True), head),
            islice(zip(reversed(places), reversed(self), strict=True), tail),
        )
        before = {position: value for position, value in pairs if position in wanted}
        self._indexed = after = before.copy()
        try:
            yield
        finally:
            self._indexed = None
            changed = sorted(position for position in wanted if before.get(position) != after.get(position))
            split = bisect_left(changed, middle)
            self._change_inwards(changed[:split], after, left=True)
            self._change_inwards(changed[split:][::-1], after, left=False)

    def _change_inwards(self, positions: list[bytes], values: dict[bytes, bytes], *, left: bool) -> None:
        """Make each change at one end of the list, by setting the elements outside it aside. Nothing is copied."""
        places, aside_places, aside = self.places, deque[bytes](), ListValue()
        end, is_outside = (0, lt) if left else (-1, gt)
        pop, push = (ListValue.popleft, ListValue.appendleft) if left else (ListValue.pop, ListValue.append)
        try:
            for position in positions:
                while places and is_outside(places[end], position):
                    aside.append(pop(self))
                    aside_places.append(self._remove_place(end))
                if places and places[end] == position:
                    pop(self)
                    self._remove_place(end)
                if position in values:
                    push(self, values[position])
                    self._add_place(0 if left else len(places), position)
        finally:
            while aside_places:
                push(self, aside.pop())
                self._add_place(0 if left else len(places), aside_places.pop())

    def _index_of(self, position: bytes) -> int:
        """Return the list index of the element with the position identifier ``position``, or the index at which such an
        element would be inserted.

        The search works inwards from both ends of the list, because most operations are near an end.
        """
        places = self.places
        if not places or position > places[-1]:
            return len(places)
        size, reach = len(places), 1
        # Search inwards from both ends, because indexing a deque costs the distance from the nearer end.
        while reach < size:
            if position <= places[reach - 1]:
                return bisect_left(places, position, 0, reach)
            if position > places[size - reach - 1]:
                return bisect_left(places, position, size - reach, size)
            reach *= 8
        return bisect_left(places, position)

    def between(self, after: bytes, last: bytes, count: int) -> list[tuple[bytes, Timestamp | Cell, bytes]]:
        """Return (position, metadata, value) for up to ``count`` elements after position ``after``, up to ``last``."""
        start = self._index_of(after + b"\0")
        stop = min(start + count, self._index_of(last + b"\0"))
        pairs = zip(islice(self.places, start, stop), self.slice(start, stop), strict=True)
        return [(place, self.marks[place], value) for place, value in pairs]

    def locate(self, position: bytes) -> int | None:
        """Return the list index of the element with a position identifier, or None if there is no such element."""
        at = self._index_of(position)
        return at if at < len(self) and self.places[at] == position else None

    def shown(self, element: bytes) -> Payload | None:
        if self._indexed is not None:
            return self._indexed.get(element)
        at = self.locate(element)
        return None if at is None else self[at]

    def _show(self, element: bytes, value: Payload) -> None:
        if self._indexed is not None:
            self._indexed[element] = cast("bytes", value)
            return
        at = self._index_of(element)
        if at < len(self) and self.places[at] == element:
            ListValue.__setitem__(self, at, cast("bytes", value))
            return
        self._add_place(at, element)
        ListValue.insert(self, at, cast("bytes", value))

    def _hide(self, element: bytes) -> None:
        if self._indexed is not None:
            self._indexed.pop(element, None)
            return
        at = self._index_of(element)
        if at < len(self) and self.places[at] == element:
            self._remove_place(at)
            ListValue.__delitem__(self, at)

    def _add_place(self, at: int, position: bytes) -> None:
        self.places.insert(at, position)
        if self.undo_log is not None:
            self.undo_log.append((self.places.__delitem__, at))

    def _remove_place(self, at: int) -> bytes:
        position = self.places[at]
        if self.undo_log is not None:
            self.undo_log.append((self.places.insert, at % len(self.places), position))
        del self.places[at]
        return position

    def append(self, value: bytes) -> None:
        self.extend((value,))

    def appendleft(self, value: bytes) -> None:
        self.extendleft((value,))

    def extend(self, values: Iterable[bytes]) -> None:
        for position, value in self._new_positions(values, left=False):
            self._add_place(len(self), position)
            ListValue.append(self, value)

    def extendleft(self, values: Iterable[bytes]) -> None:
        for position, value in self._new_positions(values, left=True):
            self._add_place(0, position)
            ListValue.appendleft(self, value)

    def _new_positions(self, values: Iterable[bytes], *, left: bool) -> Iterator[tuple[bytes, bytes]]:
        """Yield (new position identifier, value) for each value that is pushed onto one end of the list.

        The positions of one push share a prefix, so the elements of two concurrent pushes cannot interleave.
        """
        row, clock, right = list(values), self.home.clock, b"\x01" if left else b""
        prefix = position_between(b"", right, clock.next()) if len(row) > 1 else b""
        for value in row:
            position = prefix + position_between(b"", right, clock.next())
            self._record_touch(position, None)
            yield position, value

    def insert(self, at: int, value: bytes) -> None:
        left = self.places[at - 1] if at else b""
        right = self.places[at] if at < len(self) else b""
        position = position_between(left, right, self.home.clock.next())
        self._record_touch(position, None)
        self._add_place(at, position)
        ListValue.insert(self, at, value)

    def pop(self, *_: Any) -> bytes:
        value = ListValue.pop(self)
        self._record_touch(self._remove_place(-1), value)
        return value

    def popleft(self) -> bytes:
        value = ListValue.popleft(self)
        self._record_touch(self._remove_place(0), value)
        return value

    def trim(self, start: int, stop: int) -> None:
        for _ in range(len(self) - stop):
            self.pop()
        for _ in range(start):
            self.popleft()

    def delete_at(self, offsets: list[int]) -> None:
        """Remove the elements at ascending ``offsets``. The remaining elements keep their position identifiers."""
        if len(offsets) <= _DELETED_SINGLY:
            for offset in reversed(offsets):
                del self[offset]
            return
        places, values = list(self.places), list(self)
        stays = [True] * len(places)
        for offset in offsets:
            self._record_touch(places[offset], values[offset])
            stays[offset] = False
        if self.undo_log is not None:
            self.undo_log.append((setattr, self, "places", self.places))
        self.places = deque(compress(places, stays))
        ListValue.clear(self)
        ListValue.extend(self, compress(values, stays))

    def __setitem__(self, at: Any, value: Any) -> None:
        self._record_touch(self.places[at], self[at])
        ListValue.__setitem__(self, at, value)

    def __delitem__(self, at: Any) -> None:
        self._record_touch(self._remove_place(at), self[at])
        ListValue.__delitem__(self, at)


KINDS: Final[dict[int, type[Any]]] = {HASH: CrdtHash, SET: CrdtSet, SORTED_SET: CrdtSortedSet, LIST: CrdtList}
PLAIN_TYPES: Final[dict[type[Any], type[Any]]] = {
    CrdtHash: HashValue,
    CrdtSet: IndexedSet,
    CrdtSortedSet: ZSet,
    CrdtList: ListValue,
}
"""The plain type that each CRDT type stands in for."""
CRDT_TYPES: Final[dict[type[Any], type[Any]]] = {plain: item for item, plain in PLAIN_TYPES.items()}
KIND_OF: Final[dict[type[Any], int]] = {plain: item.kind for item, plain in PLAIN_TYPES.items()}
"""The ``kind`` of each plain container type."""


def from_plain(plain: Any, home: ValueContext, key: bytes) -> Any:
    """Convert a plain container that a command created to a CRDT value, with every element recorded as new."""
    plain_type = PLAIN_TYPES.get(type(plain), type(plain))
    value = CRDT_TYPES[plain_type](home, key)
    value.fill(plain)
    return value
