"""A list whose middle is on disk (:mod:`raftkv.store.pages`). It has the interface of ``ListValue``, which documents it."""

from __future__ import annotations

import struct
import sys
from array import array
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import accumulate, chain, groupby
from operator import eq
from typing import Any, Final

from raftkv.fast import ListValue, pack_container, pack_parts, split_container, unpack_container, unpack_parts
from raftkv.store.pages import PAGE_BYTES, SHORT_PAGE_SHARE, Page, Pager, read_pages
from raftkv.util.undo import Journaled, UndoLog

_LENGTH_BYTES: Final = 4
"""What a packed list takes for its count, and for the length of each element."""
_PAGE_LENGTH_MAX: Final = 4096
_BATCH_PAGES: Final = 16
_POPPED_PAGES_MAX: Final = 8
_PAGES_PER_POPPED: Final = 512
_INDEX_BYTES: Final = 16
_SOLE_REFERENCES: Final = 2
"""Those of an attribute, and of the argument of ``getrefcount``."""


def _decode(record: bytes) -> ListValue:
    elements: ListValue = unpack_container(ListValue, record)
    return elements


class PagedList(Journaled, unsaved=("_bounds", "_pages", "paged_bytes", "paged_length")):
    """The elements of ``head``, then those of the pages, and then those of ``tail``. Any of the three may be empty.

    ``fast/lists.c`` pushes and pops at the two ends. In a savepoint they log their own changes, and ``_before`` has the
    inverse of each :meth:`_splice`. The *parts* of the list are numbered like the pages, with -1 for the head.
    """

    __slots__ = ("_bounds", "_pages", "head", "paged_bytes", "paged_length", "tail")

    def __init__(self, tail: ListValue) -> None:
        super().__init__()
        self.head, self.tail = ListValue(), tail
        self._pages: list[Page] = []
        self._bounds = array("q", [0])
        """Where each page begins, and the last one ends. Only differences count, so a change at one end leaves the rest."""
        self.paged_length = self.paged_bytes = 0

    def copy(self) -> PagedList:
        copy = PagedList(self.tail.copy())
        copy.head, copy._pages, copy._bounds = self.head.copy(), self._pages[:], self._bounds[:]
        copy.paged_length, copy.paged_bytes = self.paged_length, self.paged_bytes
        return copy

    # ---------------------------------------------------------------- parts
    def _start(self, number: int) -> int:
        """Return the index of a part's first element."""
        return 0 if number < 0 else len(self.head) + self._bounds[number] - self._bounds[0]

    def _number_at(self, index: int) -> int:
        return bisect_right(self._bounds, index - len(self.head) + self._bounds[0]) - 1

    def _part(self, number: int) -> ListValue:
        if 0 <= number < len(self._pages):
            return self._pages[number].decoded(_decode)
        return self.head if number < 0 else self.tail

    def _spans(self, start: int, stop: int) -> Iterator[tuple[int, int, int]]:
        """Yield the number of each part with elements in a range, and the range within it."""
        for number in range(self._number_at(start), self._number_at(stop - 1) + 1) if start < stop else ():
            first, end = self._start(number), self._start(number + 1) if number < len(self._pages) else stop
            yield number, max(start - first, 0), min(stop, end) - first

    def _splice(self, start: int, stop: int, pages: list[Page], lengths: Sequence[int]) -> None:
        """Replace a range of the pages by others, which have these numbers of elements. A MemoryError changes nothing."""
        bounds, old = self._bounds, self._pages[start:stop]
        if self._before is not None:
            old_lengths = [bounds[number + 1] - bounds[number] for number in range(start, stop)]
            self._before[object()] = start, start + len(pages), old, old_lengths
        growth = sum(lengths) - (bounds[stop] - bounds[start])
        if growth and start < len(self._pages) - stop:
            changed = [bound - growth for bound in bounds[:start]]
            changed += accumulate(lengths, initial=bounds[start] - growth)
            bounds = array("q", changed) + bounds[stop + 1 :]
        else:
            later = array("q", [bound + growth for bound in bounds[stop + 1 :]]) if growth else bounds[stop + 1 :]
            bounds = bounds[:start] + (array("q", accumulate(lengths, initial=bounds[start])) + later)
        length = self.paged_length + growth
        size = self.paged_bytes + sum([len(page.record) for page in pages]) - sum([len(page.record) for page in old])
        self._pages[start:stop] = pages
        self._bounds, self.paged_length, self.paged_bytes = bounds, length, size

    # ---------------------------------------------------------------- reading
    def __len__(self) -> int:
        return len(self.head) + self.paged_length + len(self.tail)

    def __iter__(self) -> Iterator[bytes]:
        return chain.from_iterable(map(self._part, range(-1, len(self._pages) + 1)))

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ListValue | PagedList) and len(self) == len(other) and all(map(eq, self, other))

    __hash__ = None  # type: ignore[assignment]  # a list is mutable

    def __getitem__(self, index: int) -> bytes:
        number = self._number_at(index := index + len(self) if index < 0 else index)
        return self._part(number)[index - self._start(number)]

    def slice(self, start: int, stop: int) -> list[bytes]:
        found = []
        for number, first, end in self._spans(start, stop):
            found += self._part(number).slice(first, end)
        return found

    def find(self, element: bytes, stop: int, most: int, examine: Callable[[int], None] | None = None, /) -> list[int]:
        """``examine`` gets the length of the elements that were compared, a part at a time."""
        found, passed, step = list[int](), 0, -1 if most < 0 else 1
        for number in range(-1, len(self._pages) + 1)[::step]:
            if passed >= stop or len(found) == abs(most):
                break
            part = self._part(number)
            offsets = part.find(element, count := min(len(part), stop - passed), most - step * len(found))
            found += [passed + offset for offset in offsets]
            if examine is not None:
                count = offsets[-1] + 1 if len(found) == abs(most) else count
                examine(part.bytes_between(len(part) - count, len(part)) if most < 0 else part.bytes_between(0, count))
            passed += len(part)
        return found

    def bytes_between(self, start: int, stop: int) -> int:
        """At most two pages are read."""
        if stop - start == len(self):  # this case only saves time
            size = self.paged_bytes - _LENGTH_BYTES * (self.paged_length + len(self._pages))
            return size + sum([end.bytes_between(0, len(end)) for end in (self.head, self.tail)])
        size, bounds = 0, self._bounds
        for number, first, end in self._spans(start, stop):
            if 0 <= number < len(self._pages) and end - first == bounds[number + 1] - bounds[number]:
                size += len(self._pages[number].record) - _LENGTH_BYTES * (end + 1)
            else:
                size += self._part(number).bytes_between(first, end)
        return size

    def memory(self, samples: int) -> int:
        return (
            self.head.memory(samples) + self.tail.memory(samples) + _INDEX_BYTES * len(self._pages) + self.paged_bytes
        )

    def pieces(self) -> Iterator[bytes]:
        """Return the elements as packed lists of bounded size. More may be paged out while they are read."""
        return chain(split_container(self.head), read_pages(self._pages[:]), split_container(self.tail))

    def hashed_chunks(self) -> Iterator[bytes]:
        """Yield what :func:`raftkv.store.parts.hash_parts` hashes for the elements, without making an object of each."""
        for piece in self.pieces():
            (count,) = struct.unpack_from("<I", piece)
            yield struct.pack(f"<{count}Q", *struct.unpack_from(f"<{count}I", piece, _LENGTH_BYTES))
        for piece in self.pieces():
            yield piece[_LENGTH_BYTES * (1 + struct.unpack_from("<I", piece)[0]) :]

    # ---------------------------------------------------------------- changing
    def append(self, element: bytes, /) -> None:
        self.tail.append(element)

    def appendleft(self, element: bytes, /) -> None:
        self.head.appendleft(element)

    def extend(self, elements: Iterable[bytes], /) -> None:
        self.tail.extend(elements)

    def extendleft(self, elements: Iterable[bytes], /) -> None:
        self.head.extendleft(elements)

    def popleft(self) -> bytes:
        if self._pages and not self.head:
            self._load_first(self._pages_to_pop(self._pages[:_POPPED_PAGES_MAX]))
        return (self.head or self.tail).popleft()

    def pop(self) -> bytes:
        if self._pages and not self.tail:
            self._load_last(self._pages_to_pop(self._pages[-_POPPED_PAGES_MAX:]))
        return (self.tail or self.head).pop()

    def _pages_to_pop(self, nearest: list[Page]) -> int:
        """Return how many pages to load at an end. Each load shifts the others, so a longer list takes more at once."""
        if self._before is not None or sum([len(page.record) for page in nearest]) > 2 * PAGE_BYTES * len(nearest):
            return 1
        return min(1 + len(self._pages) // _PAGES_PER_POPPED, len(nearest))

    def _load_first(self, count: int = 1) -> None:
        for record in read_pages(self._pages[:count]):
            self.head.extend(unpack_parts(record)[0])
        self._splice(0, count, [], [])

    def _load_last(self, count: int = 1) -> None:
        for record in read_pages(self._pages[-count:][::-1]):
            self.tail.extendleft(reversed(unpack_parts(record)[0]))
        self._splice(len(self._pages) - count, len(self._pages), [], [])

    def trim(self, start: int, stop: int, /) -> None:
        if self._pages and (number := self._number_at(stop)) < len(self._pages):
            self.tail.clear()
            self._splice(number + 1, len(self._pages), [], [])
            if self._pages:
                self._load_last()
        self.tail.trim(0, max(stop - len(self.head) - self.paged_length, 0))
        self.head.trim(0, min(stop, len(self.head)))
        if self._pages and start > len(self.head):
            start -= self._start(number := self._number_at(start))
            self.head.clear()
            self._splice(0, number, [], [])
            if self._pages:
                self._load_first()
        self.tail.trim(max(start - len(self.head), 0), len(self.tail))
        self.head.trim(min(start, len(self.head)), len(self.head))

    def _editable(self, number: int) -> ListValue:
        return self._part(number).copy() if 0 <= number < len(self._pages) else self._part(number)

    def _put_back(self, number: int, part: ListValue) -> None:
        if not 0 <= number < len(self._pages):
            return
        pager, record = self._pages[number].pager, pack_container(part)
        if part and len(record) <= 2 * pager.page_bytes:
            self._splice(number, number + 1, [Page(pager, record)], [len(part)])
        else:
            self._replace_pages(number, number + 1, pager, [*_cut(part, pager.page_bytes)])

    def _replace_pages(self, start: int, stop: int, pager: Pager, runs: list[list[bytes]]) -> None:
        self._splice(start, stop, [Page(pager, pack_parts(run)) for run in runs], [*map(len, runs)])

    def insert(self, index: int, element: bytes, /) -> None:
        part = self._editable(number := self._number_at(index))
        part.insert(index - self._start(number), element)
        self._put_back(number, part)

    def __setitem__(self, index: int, element: bytes, /) -> None:
        part = self._editable(number := self._number_at(index := index + len(self) if index < 0 else index))
        part[index - self._start(number)] = element
        self._put_back(number, part)

    def delete_at(self, offsets: list[int], /) -> None:
        by_part = [(number, self._start(number), [*found]) for number, found in groupby(offsets, self._number_at)]
        for number, first, found in reversed(by_part):
            part = self._editable(number)
            part.delete_at([offset - first for offset in found])
            self._put_back(number, part)

    # ---------------------------------------------------------------- savepoints
    def save(self, log: UndoLog) -> bool:
        self.head.save(log)
        self.tail.save(log)
        return super().save(log)

    def stop_logging(self) -> None:
        self.head.stop_logging()
        self.tail.stop_logging()
        super().stop_logging()

    def _restore(self, before: dict[Any, Any], /) -> None:
        for inverse in reversed(before.values()):
            self._splice(*inverse)

    # ---------------------------------------------------------------- Pageable
    def fixed_bytes(self) -> int:
        return 2 * PAGE_BYTES // SHORT_PAGE_SHARE + _INDEX_BYTES * len(self._pages)

    def _own_ends(self) -> None:
        """Leave an end to whoever else holds it, such as a reader of :meth:`pieces`."""
        if sys.getrefcount(self.head) > _SOLE_REFERENCES:
            self.head = self.head.copy()
        if sys.getrefcount(self.tail) > _SOLE_REFERENCES:
            self.tail = self.tail.copy()

    def page_out(self, pager: Pager, wanted: int) -> int:
        self._own_ends()
        before = self.paged_bytes
        for end in (self.tail, self.head):
            while (left := wanted - self.paged_bytes + before) > 0 and (runs := self._full_runs(end, pager, left)):
                self._give_up(end, pager, runs)
        for end in (self.tail, self.head) if self.paged_bytes == before else ():  # each has at most one run left
            if end and len(pack_container(end)) >= pager.page_bytes // SHORT_PAGE_SHARE:
                self._give_up(end, pager, [[*end]])
        return self.paged_bytes - before

    def _full_runs(self, end: ListValue, pager: Pager, wanted: int) -> list[list[bytes]]:
        """Return the innermost runs of an end that fill a page, up to about ``wanted`` bytes. One element is left."""
        runs, left, wanted = [], len(end), min(wanted, _BATCH_PAGES * pager.page_bytes)
        for run in _cut(end if end is self.tail else reversed(end), pager.page_bytes):
            if not (left := left - len(run)):
                break
            runs.append(run)
            if (wanted := wanted - max(pager.page_bytes, len(run[-1]))) <= 0:
                break
        return runs if end is self.tail else [run[::-1] for run in reversed(runs)]

    def _give_up(self, end: ListValue, pager: Pager, runs: list[list[bytes]]) -> None:
        length, at = len(self), len(self._pages) if end is self.tail else 0
        try:
            self._replace_pages(at, at, pager, runs)
            self._drop_copies(end, length)
        except MemoryError:
            self._drop_copies(end, length)
            raise

    def page_in(self) -> None:
        self._own_ends()
        length = len(self)
        try:
            self._load_last()
        except MemoryError:
            self._drop_copies(self.tail, length)
            raise

    def _drop_copies(self, end: ListValue, length: int) -> None:
        """Return to ``length`` elements, by removing those of an end that are also in the page next to it."""
        copies = len(self) - length
        end.trim(*((copies, len(end)) if end is self.tail else (0, len(end) - copies)))


def _cut(elements: Iterable[bytes], page_bytes: int) -> Iterator[list[bytes]]:
    """Divide elements into runs that each fill a page, except for the last."""
    run, size = [], 0
    for element in elements:
        run.append(element)
        size += len(element)
        if size >= page_bytes or len(run) == _PAGE_LENGTH_MAX:
            yield run
            run, size = [], 0
    if run:
        yield run
