"""A sorted set of byte strings, called *rows*, most of which are on disk (:mod:`raftkv.store.pages`).

It is a B-tree of one level, whose leaves buffer their changes. A leaf has an immutable page, a mask of the rows that have
been removed from it, and a list of the rows that have been added. So a lookup reads at most one page, an insertion reads
none, and many scattered changes share the rewriting of a page.

If a few bytes of each row are random, a leaf can keep them in memory as *tags*. A lookup of a missing row then reads no page.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from itertools import accumulate, chain, compress, pairwise
from operator import itemgetter
from typing import Any, Final

from raftkv.fast import pack_parts, unpack_parts
from raftkv.fast.containers.zsets import FenwickTree
from raftkv.store.pages import PAGE_BYTES, Page, Pager, read_pages
from raftkv.util.undo import Journaled

_PAGE_ROWS_MAX: Final = 512
_ADDED_ROWS_MAX: Final = 4 * _PAGE_ROWS_MAX
_ADDED_BYTES_MAX: Final = 32 * PAGE_BYTES
"""Beyond either limit a leaf is split, so that neither an insertion nor the writing of a leaf takes long."""
_SPARSE_SHARE: Final = 4
"""A page is rewritten once only this fraction of its rows is left, and a leaf this small joins the next."""
ROW_BYTES: Final = 48
"""The memory of an added row, apart from its length."""
_LEAF_BYTES: Final = 224
_KEPT: Final = bytes.maketrans(b"01", b"\1\0")


def _unpack(record: bytes) -> list[bytes]:
    return unpack_parts(record)[0]


class _Leaf:
    __slots__ = ("added", "added_bytes", "page", "page_length", "removed", "tags")

    def __init__(
        self, added: list[bytes], page: Page | None = None, page_length: int = 0, tags: bytes = b"", removed: int = 0
    ) -> None:
        self.page, self.page_length, self.tags, self.removed = page, page_length, tags, removed
        self.added, self.added_bytes = added, sum(map(len, added)) + ROW_BYTES * len(added)

    def __len__(self) -> int:
        return self.page_length - self.removed.bit_count() + len(self.added)

    def copy(self) -> _Leaf:
        return _Leaf(self.added[:], self.page, self.page_length, self.tags, self.removed)

    @property
    def paged_bytes(self) -> int:
        return 0 if self.page is None else len(self.page.record)

    def rows(self, record: bytes | None = None) -> list[bytes]:
        """Return the rows in order, as a list that must not be changed. ``record`` saves reading the page."""
        if self.page is None:
            return self.added
        rows = self.page.decoded(_unpack) if record is None else _unpack(record)
        if self.removed:
            rows = [*compress(rows, f"{self.removed:0{len(rows)}b}".encode()[::-1].translate(_KEPT))]
        return sorted(rows + self.added) if self.added else rows


class PagedRows(Journaled, unsaved=("_counts", "_leaves", "_next", "_separators", "_tag")):
    """In a savepoint, ``_before`` has the inverse of each change. It refers to pages instead of holding their rows."""

    __slots__ = (
        "_counts",
        "_leaves",
        "_length",
        "_next",
        "_separators",
        "_tag",
        "added_bytes",
        "fixed_bytes",
        "paged_bytes",
    )

    def __init__(self, tag: slice | None = None) -> None:
        super().__init__()
        self._tag = tag
        self._leaves = [_Leaf([])]
        self._separators: list[bytes] = []
        """The lowest row that each leaf but the first may hold."""
        self._counts: FenwickTree | None = None
        """The lengths of the leaves, built by the first query of a rank after the leaves were replaced."""
        self._length = self._next = self.paged_bytes = 0
        self.added_bytes, self.fixed_bytes = 0, _LEAF_BYTES
        """The memory that :meth:`write_next` can free, and the rest."""

    def copy(self) -> PagedRows:
        copy = PagedRows(self._tag)
        copy._leaves = [*map(_Leaf.copy, self._leaves)]
        copy._separators, copy._length = self._separators[:], self._length
        copy.paged_bytes, copy.added_bytes, copy.fixed_bytes = self.paged_bytes, self.added_bytes, self.fixed_bytes
        return copy

    # ---------------------------------------------------------------- reading
    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[bytes]:
        yield from self._leaves[0].rows()  # many readers stop within it
        yield from chain.from_iterable(self.by_leaf(1))

    def by_leaf(self, start: int = 0) -> Iterator[list[bytes]]:
        """Return the rows of each leaf as they are now. Pages are read in batches, and only edited leaves are copied."""
        leaves = self._leaves[start:]
        pages = [leaf.page for leaf in leaves]
        edited = {at: leaf.copy() for at, leaf in enumerate(leaves) if leaf.added or leaf.removed}
        records = read_pages([*filter(None, pages)])
        return (
            edited.get(at, _Leaf([], page)).rows(None if page is None else next(records))
            for at, page in enumerate(pages)
        )

    def between(self, low: bytes, high: bytes, tag: bytes = b"") -> Iterator[bytes]:
        """Yield the rows from ``low`` to below ``high``, in no particular order. A page is read only once it is needed.

        Give a ``tag`` only if all those rows have it.
        """
        for leaf in self._leaves[bisect_right(self._separators, low) : bisect_left(self._separators, high) + 1]:
            if added := leaf.added:
                yield from added[bisect_left(added, low) : bisect_left(added, high)]
            if leaf.page is not None and tag in leaf.tags:
                rows = leaf.page.decoded(_unpack)
                for at in range(bisect_left(rows, low), bisect_left(rows, high)):
                    if not leaf.removed >> at & 1:
                        yield rows[at]

    def _ranks(self) -> FenwickTree:
        if self._counts is None:
            self._counts = FenwickTree(map(len, self._leaves))
        return self._counts

    def count_before(self, row: bytes) -> int:
        """Return the number of rows below ``row``, which need not be present itself."""
        leaf = self._leaves[number := bisect_right(self._separators, row)]
        at = 0 if leaf.page is None else bisect_left(leaf.page.decoded(_unpack), row)
        removed = (leaf.removed & (1 << at) - 1).bit_count()
        return self._ranks().before(number) + at - removed + bisect_left(leaf.added, row)

    def has_fewer_before(self, row: bytes, count: int) -> bool:
        """Return whether :meth:`count_before` is below ``count``. This reads a page only in a close case."""
        least = self._ranks().before(number := bisect_right(self._separators, row))
        return least < count and (least + len(self._leaves[number]) < count or self.count_before(row) < count)

    def span(self, start: int, stop: int) -> Iterator[bytes]:
        """Yield the rows of the ranks from ``start`` to below ``stop``."""
        number, at = self._ranks().locate(start) if start else (0, 0)
        left = stop - start
        while left > 0:
            yield from (rows := self._leaves[number].rows()[at : at + left])
            number, at, left = number + 1, 0, left - len(rows)

    def first_leaf(self) -> list[bytes]:
        """Return the lowest rows, which take one read."""
        return [*next(filter(None, self._leaves)).rows()]

    # ---------------------------------------------------------------- changing
    def add(self, row: bytes) -> None:
        """Add a row that is not present."""
        leaf = self._leaves[number := bisect_right(self._separators, row)]
        leaf.added.insert(at := bisect_left(leaf.added, row), row)
        self._changed(number, 1, len(row) + ROW_BYTES, leaf.added.pop, at)
        if len(leaf.added) > _ADDED_ROWS_MAX or (leaf.added_bytes > _ADDED_BYTES_MAX and len(leaf.added) > 1):
            self._rewrite(number, None)

    def remove(self, rows: list[bytes]) -> None:
        """Remove rows that are present. Each page is read once."""
        rows, start, separators = sorted(rows), 0, self._separators
        while start < len(rows):
            number = bisect_right(separators, rows[start])
            stop = bisect_left(rows, separators[number], start) if number < len(separators) else len(rows)
            self._remove_from(number, rows[start:stop])
            start = stop

    def _remove_from(self, number: int, rows: list[bytes]) -> None:
        leaf, paged = self._leaves[number], []
        for row in rows:
            if leaf.added[(at := bisect_left(leaf.added, row)) : at + 1] == [row]:
                self._changed(number, -1, -len(row) - ROW_BYTES, leaf.added.insert, at, leaf.added.pop(at))
            else:
                paged.append(row)
        if paged:
            assert leaf.page is not None
            before, stored = leaf.removed, leaf.page.decoded(_unpack)
            leaf.removed |= sum([1 << bisect_left(stored, row) for row in paged])
            self._changed(number, -len(paged), 0, setattr, leaf, "removed", before)
        if not leaf:
            self._rewrite(number, None)
        elif leaf.page is not None and (leaf.page_length - leaf.removed.bit_count()) * _SPARSE_SHARE < leaf.page_length:
            self._rewrite(number, leaf.page.pager)

    def _changed(self, number: int, rows: int, size: int, *inverse: Any) -> None:
        leaf = self._leaves[number]
        if self._before is not None:
            self._before[object()] = inverse
            self._before[object()] = setattr, leaf, "added_bytes", leaf.added_bytes
        leaf.added_bytes += size
        self.added_bytes += size
        self._length += rows
        if self._counts is not None:
            self._counts.change(number, rows)

    def _rewrite(self, number: int, pager: Pager | None) -> int:
        """Replace a leaf by some of the usual size, which are in memory unless there is a ``pager``. Return their number."""
        leaves, stop = self._leaves, number + 1
        rows, page_bytes = leaves[number].rows(), PAGE_BYTES if pager is None else pager.page_bytes
        is_small = len(rows) * _SPARSE_SHARE < _PAGE_ROWS_MAX and sum(map(len, rows)) * _SPARSE_SHARE < page_bytes
        if pager is not None and is_small and stop < len(leaves) and leaves[stop].paged_bytes <= 2 * page_bytes:
            rows, stop = rows + leaves[stop].rows(), stop + 1
        runs = _cut(rows, page_bytes)
        new = [_Leaf(run) if pager is None else self._paged_leaf(pager, run) for run in runs]
        if new or len(leaves) == 1:
            separators = [_separator(lower[-1], upper[0]) for lower, upper in pairwise(runs)]
            self._splice(slice(number, stop), new or [_Leaf([])], slice(number, stop - 1), separators)
        else:
            self._splice(slice(number, stop), [], slice(max(number - 1, 0), max(number, 1)), [])
        return len(new)

    def _paged_leaf(self, pager: Pager, rows: list[bytes]) -> _Leaf:
        tags = b"" if self._tag is None else b"".join(map(itemgetter(self._tag), rows))
        return _Leaf([], Page(pager, pack_parts(rows)), len(rows), tags)

    def _splice(self, of_leaves: slice, leaves: list[_Leaf], of_separators: slice, separators: list[bytes]) -> None:
        for sign, some, between in (
            (-1, self._leaves[of_leaves], self._separators[of_separators]),
            (1, leaves, separators),
        ):
            self.added_bytes += sign * sum([leaf.added_bytes for leaf in some])
            self.paged_bytes += sign * sum([leaf.paged_bytes for leaf in some])
            self.fixed_bytes += sign * (sum([_LEAF_BYTES + len(leaf.tags) for leaf in some]) + sum(map(len, between)))
        is_same = len(leaves) == 1 == of_leaves.stop - of_leaves.start
        self._counts = self._counts if is_same else None
        self._replace(self._leaves, of_leaves, leaves)
        self._replace(self._separators, of_separators, separators)

    def _replace(self, items: list[Any], where: slice, new: list[Any]) -> None:
        old, items[where] = items[where], new
        if self._before is not None:
            self._before[object()] = items.__setitem__, slice(where.start, where.start + len(new)), old

    def _restore(self, before: dict[Any, Any], /) -> None:
        self._counts = None
        for function, *args in reversed(before.values()):
            function(*args)

    # ---------------------------------------------------------------- moving to disk and back
    def next_bytes(self) -> int:
        """Return the memory that :meth:`write_next` would free. The leaves with more than the mean take turns."""
        leaves, mean = self._leaves, max(self.added_bytes // len(self._leaves), 1)
        start = min(self._next, len(leaves) - 1)
        for number in chain(range(start, len(leaves)), range(start)) if self.added_bytes else ():
            if leaves[number].added_bytes >= mean:
                self._next = number
                return leaves[number].added_bytes
        return 0

    def write_next(self, pager: Pager) -> None:
        """Move the rows of the leaf that :meth:`next_bytes` has found into pages."""
        self._next += self._rewrite(self._next, pager) - 1

    def load_page(self) -> None:
        """Bring the rows of one page into memory. There must be one."""
        leaves = self._leaves
        order = chain(range(start := min(self._next, len(leaves) - 1), len(leaves)), range(start))
        self._next = next(number for number in order if leaves[number].page is not None)
        self._rewrite(self._next, None)


def _cut(rows: list[bytes], page_bytes: int) -> list[list[bytes]]:
    """Divide rows evenly into runs that fill about a page. A longer row is alone in its run."""
    ends, runs, start = [*accumulate(map(len, rows), initial=0)], [], 0
    size = ends[-1] // max(round(ends[-1] / page_bytes), -(-len(rows) // _PAGE_ROWS_MAX), 1)
    while start < len(rows):
        stop = min(bisect_right(ends, ends[start] + size + size // 8) - 1, start + _PAGE_ROWS_MAX)
        runs.append(rows[start : max(stop, start + 1)])
        start += len(runs[-1])
    return runs


def _separator(lower: bytes, upper: bytes) -> bytes:
    """Return the shortest prefix of ``upper`` that is above ``lower``."""
    size = min(len(lower), len(upper))
    differing = int.from_bytes(lower[:size]) ^ int.from_bytes(upper[:size])
    return upper[: size - (differing.bit_length() + 7) // 8 + 1]
