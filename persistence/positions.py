"""The table of each log entry's position on disk.

The thread that writes the log and the thread that reads it share the table, so every access holds ``lock``.
"""

from __future__ import annotations

import threading
from array import array
from bisect import bisect_right
from typing import NamedTuple

from persistence.records import HEADER_BYTES


class Position(NamedTuple):
    """The location of one entry on disk."""

    segment: int
    offset: int
    stored_bytes: int


class EntrySpan(NamedTuple):
    """The locations of consecutive entries within one segment."""

    segment: int
    offsets: array[int]
    end: int
    """The offset just past the last entry."""


class Positions:
    """The locations and terms of the on-disk entries ``first .. last``, at 24 bytes per entry."""

    __slots__ = ("_offsets", "_segments", "_sizes", "_terms", "first", "lock", "sequence")

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.first = 1
        self.sequence = 0
        """The number of written log records that the table reflects. Entries among those records can be read from disk,
        so the log may evict them from its cache.
        """
        self._terms = array("Q")
        self._segments = array("I")
        self._offsets = array("Q")
        self._sizes = array("I")

    def __len__(self) -> int:
        return len(self._offsets)

    @property
    def last(self) -> int:
        """The index of the last entry, or 0 if the table is empty."""
        return self.first + len(self._offsets) - 1 if self._offsets else 0

    def add(self, index: int, term: int, segment: int, offset: int, stored_bytes: int) -> None:
        """Append an entry. ``index`` must be ``last + 1`` unless the table is empty."""
        if not self._offsets:
            self.first = index
        self._terms.append(term)
        self._segments.append(segment)
        self._offsets.append(offset)
        self._sizes.append(stored_bytes)

    def extend(self, later: Positions) -> None:
        """Append the entries of ``later``, which must start at ``last + 1`` unless either table is empty."""
        if later and self:
            assert later.first == self.last + 1  # recovery has already rejected gaps
        self.first = self.first if self else later.first
        self._terms += later._terms
        self._segments += later._segments
        self._offsets += later._offsets
        self._sizes += later._sizes

    def term(self, index: int) -> int:
        return self._terms[index - self.first]

    def position(self, index: int) -> Position:
        slot = index - self.first
        return Position(self._segments[slot], self._offsets[slot], self._sizes[slot])

    def span(self, index: int, count: int, bytes_max: int) -> EntrySpan:
        """Locate up to ``count`` consecutive entries, starting with entry ``index``, which is always included.

        The entries lie in one segment, and each starts within ``bytes_max`` bytes of the first.
        """
        first = index - self.first
        segment, offset = self._segments[first], self._offsets[first]
        stop = min(first + count, len(self._offsets))
        stop = bisect_right(self._segments, segment, first, stop)
        stop = bisect_right(self._offsets, offset + bytes_max, first, stop)
        end = self._offsets[stop - 1] + HEADER_BYTES + self._sizes[stop - 1]
        return EntrySpan(segment, self._offsets[first:stop], end)

    def truncate_from(self, index: int) -> None:
        """Forget the entries from ``index`` on."""
        self._keep(slice(0, max(0, index - self.first)))

    def compact_to(self, index: int) -> None:
        """Forget the entries below ``index``."""
        dropped = min(max(0, index - self.first), len(self._offsets))
        if dropped:
            self._keep(slice(dropped, None))
            self.first += dropped

    def clear(self) -> None:
        self._keep(slice(0, 0))

    def _keep(self, kept: slice) -> None:
        self._terms = self._terms[kept]
        self._segments = self._segments[kept]
        self._offsets = self._offsets[kept]
        self._sizes = self._sizes[kept]
