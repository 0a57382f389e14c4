"""What hashes, sets and sorted sets share once they have pages (:mod:`raftkv.store.pages`).

The oldest elements are in the *head*, an ordinary container, which paging empties from its end. So a container of any size
becomes paged in constant time, and moves to disk in short steps. The other elements are rows of two sorted tables:

* by order: a sequence number, the name and the value or score. New elements fill pages in turn, and a snapshot reads them so.
* by name: the CRC-32 of the name, and the sequence number. These rows are short, so that scattering them costs little, and
  they are in the order of HSCAN.

Sequence numbers are local, and never below the length of the head. In a set they are the positions of the members.

The sum of the rows' hashes is kept up to date, so a digest reads no page. Each snapshot checks the rows against it.
"""

from __future__ import annotations

import struct
import sys
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, starmap
from typing import Any, ClassVar, Final, Self
from zlib import crc32

from raftkv.fast import ContainerBuilder, pack_parts, split_container
from raftkv.fast.plain_parts import unpack_rows
from raftkv.store.paged_rows import ROW_BYTES, PagedRows
from raftkv.store.pages import Pager, PagerIfFull
from raftkv.store.pieces import Joining
from raftkv.util.undo import Journaled, UndoLog, undo

NUMBER_BYTES: Final = 8
_CRC_BYTES: Final = 4
_TAG: Final = slice(2, _CRC_BYTES)
"""The low half of the CRC, which differs between the names in a page."""
_CRC_END: Final = 1 << 32
_HEAD: Final = struct.Struct(">QI")
"""The sequence number and the length of the name."""
_ABOVE: Final = b"\xff"
"""It follows a prefix to make a bound, since no sequence number or length begins with this byte."""
_SOLE_REFERENCES: Final = 2
"""Those of an attribute, and of the argument of ``getrefcount``."""
_LOADING_RECORDS: Final = 4
"""While a value is loaded, changes of its leaves may take this many times the size of the longest record."""
_BATCH_BYTES: Final = 1024 * 1024


class DamagedPagesError(ValueError):
    """This replica's pages have lost or changed an element. Digests miss that, because they read no page."""


def batched(strings: Iterable[bytes]) -> Iterator[list[bytes]]:
    """Yield lists that are short enough to hold, and long enough for their elements to share the reads of pages."""
    batch, size = [], 0
    for string in strings:
        batch.append(string)
        if (size := size + len(string) + ROW_BYTES) >= _BATCH_BYTES:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch


def make_row(number: int, name: bytes, payload: bytes) -> bytes:
    return _HEAD.pack(number, len(name)) + name + payload


def split_row(row: bytes) -> tuple[bytes, bytes]:
    """Return the name and the payload of a row."""
    end = _HEAD.size + _HEAD.unpack_from(row)[1]
    return row[_HEAD.size : end], row[end:]


def name_in(row: bytes) -> bytes:
    return row[_HEAD.size : _HEAD.size + _HEAD.unpack_from(row)[1]]


def number_in(row: bytes) -> int:
    return int.from_bytes(row[:NUMBER_BYTES])


def _crc(name: bytes) -> bytes:
    return crc32(name).to_bytes(_CRC_BYTES)


class PagedTable(Journaled):
    """An element is a name with a *payload*: the value of a field, the packed score of a member, or nothing in a set."""

    __slots__ = ("_by_name", "_by_order", "_end", "_paged_content", "_tables", "head", "paged_hashes")
    plain_class: ClassVar[type[Any]]
    """The class of the head, whose interface the subclass has."""
    columns: ClassVar[int] = 2
    """The number of strings that an element has in a snapshot's piece."""
    _TABLES: ClassVar[int] = 2

    def __init__(self, head: Any) -> None:
        super().__init__()
        self.head = head
        self._end = self._paged_content = 0
        """The next sequence number, and the total length of the names and payloads outside the head."""
        self.paged_hashes = 0
        """The sum of :meth:`element_hash` outside the head."""
        self._use([PagedRows(), PagedRows(_TAG), *[PagedRows() for _ in range(2, self._TABLES)]])

    def _use(self, tables: list[PagedRows]) -> None:
        self._tables, (self._by_order, self._by_name) = tables, tables[:2]

    def copy(self) -> Self:
        copy = type(self)(self.head.copy())
        copy._use([table.copy() for table in self._tables])
        copy._end, copy._paged_content, copy.paged_hashes = self._end, self._paged_content, self.paged_hashes
        return copy

    @staticmethod
    def element_hash(name: bytes, payload: bytes, /) -> int:
        """Return an element's 128-bit part of a summed digest."""
        raise NotImplementedError

    def _pop_head(self) -> tuple[bytes, bytes]:
        """Remove the last element of the head, and return its name and payload."""
        raise NotImplementedError

    def _put_head(self, name: bytes, payload: bytes) -> None:
        """Add an element to the end of the head, or change it there."""
        raise NotImplementedError

    def _head_names(self) -> Any:
        return self.head

    # ---------------------------------------------------------------- reading
    def __len__(self) -> int:
        return len(self.head) + len(self._by_order)

    def __contains__(self, name: Any) -> bool:
        return name in self.head or self._find(name) is not None

    def _row(self, number: bytes) -> bytes:
        return next(self._by_order.between(number, number + _ABOVE))

    def _find(self, name: bytes) -> bytes | None:
        """Return the row of a name that is not in the head."""
        for entry in self._by_name.between(crc := _crc(name), crc + _ABOVE, crc[_TAG]):
            if name_in(row := self._row(entry[_CRC_BYTES:])) == name:
                return row
        return None

    def _find_all(self, names: set[bytes]) -> list[bytes]:
        """Return the rows of those names that are outside the head. Each page is read once."""
        entries = (self._by_name.between(crc, crc + _ABOVE, crc[_TAG]) for crc in sorted({*map(_crc, names)}))
        return [row for row in self._rows_of(chain.from_iterable(entries)) if name_in(row) in names]

    def _rows_of(self, entries: Iterable[bytes]) -> Iterator[bytes]:
        return map(self._row, sorted([entry[_CRC_BYTES:] for entry in entries]))

    def intersection(self, names: set[bytes]) -> set[bytes]:
        """Return those of the names that are present."""
        found = {name for name in names if name in self.head}
        return found.union(map(name_in, self._find_all(names - found)))

    def names(self) -> Iterator[bytes]:
        """Return the names in insertion order."""
        return chain(self._head_names(), map(name_in, self._by_order))

    def names_by_crc(self, low: int, high: int) -> list[bytes]:
        bounds = (crc.to_bytes(_CRC_BYTES) if crc < _CRC_END else _ABOVE * (_CRC_BYTES + 1) for crc in (low, high))
        rows = self._rows_of(self._by_name.between(*bounds))
        return [*self._head_names().names_by_crc(low, high), *map(name_in, rows)]

    @property
    def paged_string_bytes(self) -> int:
        """The total length of the names and values outside the head."""
        return self._paged_content

    def pieces(self) -> Iterator[bytes]:
        """Return the elements as ``split_container`` does. More may be paged out while they are read."""
        return self._pieces(self.head, self._by_order.by_leaf(), self.paged_hashes)

    def _pieces(self, head: Any, leaves: Iterator[list[bytes]], hashes: int) -> Iterator[bytes]:
        yield from split_container(head)  # this frame's reference makes paging work on a copy
        del head
        for rows in filter(None, leaves):
            elements = [*map(split_row, rows)]
            hashes -= sum(starmap(self.element_hash, elements))
            yield pack_parts(chain(*[*zip(*elements, strict=True)][: self.columns]))
        if hashes:
            raise DamagedPagesError("the elements in pages do not match their digest")

    # ---------------------------------------------------------------- changing
    def _insert(self, number: int, name: bytes, payload: bytes) -> None:
        self._by_name.add(_crc(name) + number.to_bytes(NUMBER_BYTES))
        self._end = max(self._end, number + 1)
        self._add_row(number, name, payload)

    def _delete(self, rows: list[bytes]) -> None:
        self._by_name.remove([_crc(name_in(row)) + row[:NUMBER_BYTES] for row in rows])
        self._remove_rows(rows)

    def _add_row(self, number: int, name: bytes, payload: bytes) -> None:
        self._by_order.add(make_row(number, name, payload))
        self._paged_content += len(name) + len(payload)
        self.paged_hashes += self.element_hash(name, payload)

    def _remove_rows(self, rows: list[bytes]) -> None:
        self._by_order.remove(rows)
        self._paged_content -= sum(map(len, rows)) - _HEAD.size * len(rows)
        self.paged_hashes -= sum(starmap(self.element_hash, map(split_row, rows)))

    def _next_number(self) -> int:
        return max(self._end, len(self.head))

    def _put(self, name: bytes, payload: bytes) -> bool:
        """Add an element or change its payload. Return whether it is new."""
        if (is_in_head := name in self.head) or not self._by_order:
            self._put_head(name, payload)
            return not is_in_head
        if (row := self._find(name)) is None:
            self._insert(self._next_number(), name, payload)
        elif row[_HEAD.size + len(name) :] != payload:
            self._remove_rows([row])
            self._add_row(number_in(row), name, payload)
        return row is None

    # ---------------------------------------------------------------- savepoints
    def save(self, log: UndoLog) -> bool:
        for part in (self.head, *self._tables):
            part.save(log)
        return super().save(log)

    def stop_logging(self) -> None:
        for part in (self.head, *self._tables):
            part.stop_logging()
        super().stop_logging()

    # ---------------------------------------------------------------- Pageable
    @property
    def paged_length(self) -> int:
        return len(self._by_order)

    @property
    def paged_bytes(self) -> int:
        """It is at least 1 while there are rows, so that :meth:`page_in` is called until all are in the head."""
        return sum([table.paged_bytes for table in self._tables]) + bool(self._by_order)

    def fixed_bytes(self) -> int:
        return sum([table.fixed_bytes for table in self._tables])

    def _added_bytes(self) -> int:
        return sum([table.added_bytes for table in self._tables])

    def memory(self, samples: int) -> int:
        head_bytes: int = self.head.memory(samples)
        return head_bytes + self.fixed_bytes() + self._added_bytes() + self.paged_bytes

    def page_out(self, pager: Pager, wanted: int) -> int:
        freed = self._all_or_nothing(self._page_out, pager, wanted)
        if not self.head:  # a dict keeps the table of its largest size
            emptied, self.head = self.head, self.plain_class()
            freed += emptied.memory(0) - self.head.memory(0)
        return freed

    def page_in(self) -> None:
        self._all_or_nothing(self._page_in)

    def _all_or_nothing(self, move: Callable[..., int], *args: object) -> int:
        """Run ``move``, and undo it if memory runs out, because an element must not be missing from one table."""
        if sys.getrefcount(self.head) > _SOLE_REFERENCES:  # a reader of the pieces holds it
            self.head = self.head.copy()
        self.save(log := UndoLog())
        try:
            return move(*args)
        except MemoryError:
            undo(log, 0)
            raise
        finally:
            self.stop_logging()

    def _page_out(self, pager: Pager, wanted: int) -> int:
        before, taken = self._added_bytes(), 0
        while self.head and taken < 2 * wanted:  # more than is wanted, so that the leaves get room to buffer changes
            name, payload = self._pop_head()
            self._insert(len(self.head), name, payload)
            taken += len(name) + len(payload) + ROW_BYTES
        while self._added_bytes() > max(before + taken - wanted, 0):
            max(self._tables, key=PagedRows.next_bytes).write_next(pager)
        return before + taken - self._added_bytes()

    def _page_in(self) -> int:
        for table in self._tables[1:]:  # first, or moving each element would read one of their pages
            if table.paged_bytes:
                table.load_page()
                return 0
        for row in (rows := self._by_order.first_leaf()):
            self._put_head(*split_row(row))
        self._delete(rows)
        return 0

    # ---------------------------------------------------------------- loading
    @classmethod
    def join(cls, pager_if_full: PagerIfFull) -> Joining[Any]:
        """Build a value from the pieces of a snapshot. It is of :attr:`plain_class` if it fits into memory."""
        builder, rows, pager = ContainerBuilder(cls.plain_class), 0, None
        while pager is None and (piece := (yield)):
            builder.add(piece)
            rows += int.from_bytes(piece[:4], "little") // cls.columns
            pager = pager_if_full(ROW_BYTES * rows)
        if pager is None:
            return builder.finish()
        value = cls(builder.finish())
        while piece := (yield):
            value.load(pager, zip(*unpack_rows(piece, cls.columns), strict=True), len(piece))
        value.page_out(pager, value._added_bytes() + 1)
        return value

    def load(self, pager: Pager, elements: Iterable[tuple[bytes, ...]], size: int) -> None:
        """Append new elements of ``size`` bytes in all, and page out as much. Looking for duplicates would read pages."""
        for name, *payload in elements:
            self._insert(self._next_number(), name, b"".join(payload))
        excess = self._added_bytes() - _LOADING_RECORDS * pager.store.record_bytes_max
        if self.head or excess > 0:
            self._page_out(pager, max(excess, size))
