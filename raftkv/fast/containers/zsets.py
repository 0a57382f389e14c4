"""The sorted set type in Python: a dict of scores by member, plus an index ordered by (score, member).

The index is a list of chunks. Each chunk is an array of scores with a parallel list of members, at most ``2 * CHUNK``
long:

* a lookup bisects the chunks' last entries, then the scores of one chunk, then the members with one score;
* an entry's rank is its offset plus the sizes of the preceding chunks, which a Fenwick tree sums;
* an insertion shifts at most the tail of one chunk, and splits a chunk that grows too long.

An index entry costs 17 bytes, against 64 in a sorted list of ``(score, member)`` tuples. Measured on a million members
against ``sortedcontainers.SortedList`` of such tuples, in microseconds: add 1.8 vs 3.0, remove 2.0 vs 3.0, rank 1.7 vs
3.1, score update plus rank 7.2 vs 8.1, ten members by rank 3.2 vs 3.7. Only building is slower.

The index is built lazily by the first ordered query, or when the set outgrows :data:`LAZY_MAX`, so a query on a set
that grew incrementally never stalls for long. Whether the index exists depends on the reads that a node has served, so
no reply may depend on it.

Scores are never NaN. A score of -0.0 is stored as 0.0, as in the compact encoding of Redis: the two compare equal, and
which one a node holds must not depend on its history.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from heapq import merge
from itertools import islice
from operator import itemgetter
from typing import Final

from raftkv.fast.containers.rows import Rows
from raftkv.fast.plain_accounting import NUMBER_BYTES, measure_objects, measure_strings
from raftkv.util.chunking import in_chunks
from raftkv.util.undo import UndoLog

CHUNK: Final = 512
"""The number of members in a chunk after a build or a split. A chunk is split when it exceeds twice this size."""
CHUNK_MIN: Final = CHUNK // 4
"""A chunk that shrinks below this many members joins a neighbour."""
LAZY_MAX: Final = 16_384
"""The size above which an insertion builds the index. Building it at this size takes about 5 ms."""

_SCORE: Final = itemgetter(0)


class FenwickTree:
    """A Fenwick tree over chunk lengths, with updates, prefix sums and rank lookups in O(log chunks).

    Source: P. Fenwick, A New Data Structure for Cumulative Frequency Tables (1994).
    """

    __slots__ = ("_top", "_tree")

    def __init__(self, lengths: Iterable[int]) -> None:
        self._tree = tree = [0, *lengths]
        for at in range(1, len(tree)):
            parent = at + (at & -at)
            if parent < len(tree):
                tree[parent] += tree[at]
        self._top = 1 << (len(tree) - 1).bit_length()

    def change(self, chunk: int, difference: int) -> None:
        """Add ``difference`` to the length of ``chunk``."""
        tree = self._tree
        at = chunk + 1
        while at < len(tree):
            tree[at] += difference
            at += at & -at

    def before(self, chunk: int) -> int:
        """Return the number of entries in the chunks before ``chunk``."""
        tree, total = self._tree, 0
        while chunk:
            total += tree[chunk]
            chunk &= chunk - 1
        return total

    def locate(self, rank: int) -> tuple[int, int]:
        """Return the chunk that holds the entry of ``rank``, and the entry's offset in that chunk."""
        tree, chunk, step = self._tree, 0, self._top
        while step:
            ahead = chunk + step
            if ahead < len(tree) and tree[ahead] <= rank:
                chunk = ahead
                rank -= tree[ahead]
            step >>= 1
        return chunk, rank


class _OrderedIndex:
    """Entries ordered by (score, member). The caller keeps the index in sync with the dict of scores."""

    __slots__ = ("_counts", "_lasts", "_members", "_scores")

    def __init__(self, scores: Mapping[bytes, float]) -> None:
        self._scores: list[array[float]] = []
        self._members: list[list[bytes]] = []
        self._lasts: list[tuple[float, bytes]] = []
        self._counts: FenwickTree | None = None
        """The chunk lengths, rebuilt by the first rank query after a chunk was added or removed."""
        entries = _sorted_entries(scores)
        while part := [*islice(entries, CHUNK)]:
            self._put_chunk(len(self._lasts), array("d", [score for score, _ in part]), [member for _, member in part])

    def containers(self) -> list[object]:
        """Return the Python objects that hold the index's data, such as its lists and arrays, for memory measurement.
        The members inside them are not included.
        """
        return [self, self._scores, self._members, self._lasts, *self._scores, *self._members, *self._lasts]

    # ---------------------------------------------------------------- change
    def insert(self, score: float, member: bytes) -> None:
        """Insert an entry, which must not be present."""
        entry = (score, member)
        chunk = bisect_left(self._lasts, entry)
        if chunk == len(self._lasts):
            if not chunk:
                self._put_chunk(0, array("d", (score,)), [member])
                return
            chunk -= 1
            self._lasts[chunk] = entry
        at = self._offset_in(chunk, score, member)
        self._scores[chunk].insert(at, score)
        self._members[chunk].insert(at, member)
        if self._counts is not None:
            self._counts.change(chunk, 1)
        if len(self._members[chunk]) > 2 * CHUNK:
            self._split(chunk)

    def remove(self, score: float, member: bytes) -> None:
        """Remove an entry, which must be present."""
        chunk = bisect_left(self._lasts, (score, member))
        at = self._offset_in(chunk, score, member)
        self._cut(chunk, at, at + 1)
        self._rebalance(chunk)

    def remove_span(self, start: int, stop: int) -> None:
        """Remove the entries of ranks ``start`` to ``stop``, chunk by chunk."""
        chunk, at = self._locate(start)
        left = stop - start
        while left > 0:
            count = min(left, len(self._members[chunk]) - at)
            stays = self._cut(chunk, at, at + count)
            left -= count
            chunk, at = chunk + stays, 0
        for edge in (chunk, chunk - 1):
            self._rebalance(edge)

    def _cut(self, chunk: int, start: int, stop: int) -> bool:
        """Remove a range of entries from one chunk, and the chunk itself if it becomes empty. Return whether the chunk
        remains.
        """
        scores, members = self._scores[chunk], self._members[chunk]
        del scores[start:stop]
        del members[start:stop]
        if not members:
            self._take_chunk(chunk)
            return False
        self._lasts[chunk] = (scores[-1], members[-1])
        if self._counts is not None:
            self._counts.change(chunk, start - stop)
        return True

    def _rebalance(self, chunk: int) -> None:
        """Merge ``chunk`` with a neighbour if it is too short. Do nothing if the chunk does not exist or is the only
        one.
        """
        if not 0 <= chunk < len(self._members) or len(self._members[chunk]) >= CHUNK_MIN or len(self._members) == 1:
            return
        first = max(chunk - 1, 0)
        scores, members = self._take_chunk(first)
        scores.extend(self._scores[first])
        members.extend(self._members[first])
        self._take_chunk(first)
        self._put_chunk(first, scores, members)
        if len(members) > 2 * CHUNK:
            self._split(first)

    def _split(self, chunk: int) -> None:
        scores, members = self._take_chunk(chunk)
        half = len(members) // 2
        self._put_chunk(chunk, scores[half:], members[half:])
        self._put_chunk(chunk, scores[:half], members[:half])

    def _put_chunk(self, chunk: int, scores: array[float], members: list[bytes]) -> None:
        self._scores.insert(chunk, scores)
        self._members.insert(chunk, members)
        self._lasts.insert(chunk, (scores[-1], members[-1]))
        self._counts = None

    def _take_chunk(self, chunk: int) -> tuple[array[float], list[bytes]]:
        del self._lasts[chunk]
        self._counts = None
        return self._scores.pop(chunk), self._members.pop(chunk)

    # ---------------------------------------------------------------- look-up
    def rank(self, score: float, member: bytes) -> int:
        """Return the number of entries before (score, member), which need not be present itself."""
        chunk = bisect_left(self._lasts, (score, member))
        before = self._ranks().before(chunk)
        return before + self._offset_in(chunk, score, member) if chunk < len(self._lasts) else before

    def count_up_to(self, score: float) -> int:
        """Return the number of entries with a score of at most ``score``."""
        chunk = bisect_right(self._lasts, score, key=_SCORE)
        before = self._ranks().before(chunk)
        return before + bisect_right(self._scores[chunk], score) if chunk < len(self._lasts) else before

    def at(self, rank: int) -> tuple[bytes, float]:
        """Return the member and score at ``rank``, which must exist."""
        chunk, at = self._locate(rank)
        return self._members[chunk][at], self._scores[chunk][at]

    def entries(self, start: int, stop: int) -> list[tuple[bytes, float]]:
        """Return the members and scores at ranks ``start`` to ``stop`` (exclusive), which must all exist."""
        found: list[tuple[bytes, float]] = []
        chunk, at = self._locate(start)
        left = stop - start
        while left > 0:
            members = self._members[chunk][at : at + left]
            found.extend(zip(members, self._scores[chunk][at : at + left], strict=True))
            left -= len(members)
            chunk, at = chunk + 1, 0
        return found

    def members(self) -> Iterator[bytes]:
        """Yield all members in order."""
        for chunk in self._members:
            yield from chunk

    def _offset_in(self, chunk: int, score: float, member: bytes) -> int:
        scores = self._scores[chunk]
        low = bisect_left(scores, score)
        high = bisect_right(scores, score, low)
        return bisect_left(self._members[chunk], member, low, high)

    def _ranks(self) -> FenwickTree:
        if self._counts is None:
            self._counts = FenwickTree(map(len, self._members))
        return self._counts

    def _locate(self, rank: int) -> tuple[int, int]:
        if rank < len(self._members[0]):
            return 0, rank
        return self._ranks().locate(rank)


def _sorted_entries(scores: Mapping[bytes, float]) -> Iterator[tuple[float, bytes]]:
    """Return the sorted (score, member) pairs. Holding them all would take four times the memory of the index."""
    runs = [*in_chunks(scores)]
    for run in runs:
        run.sort()
        run.sort(key=scores.__getitem__)
    return iter(merge(*[zip(map(scores.__getitem__, run), run, strict=True) for run in runs]))


class Scores(Rows[float]):
    """The scores of a sorted set by member, in insertion order."""

    __slots__ = ()


class ZSet:
    """A sorted set. Ranks count from 0 at the lowest score. A *span* is a half-open range of ranks, and must lie in
    ``0..len``.
    """

    __slots__ = ("_index", "_scores")

    def __init__(self, scores: Mapping[bytes, float] | Iterable[tuple[bytes, float]] = ()) -> None:
        """Create a sorted set. If a member appears twice, its last score wins. No score may be NaN."""
        pairs = scores.items() if isinstance(scores, Mapping) else scores
        self._scores = Scores((member, score + 0.0) for member, score in pairs)
        self._index: _OrderedIndex | None = None

    @classmethod
    def from_distinct(cls, pairs: Collection[tuple[bytes, float]], /) -> ZSet:
        """Create a sorted set in which no member repeats. The C type builds it faster than its constructor."""
        return cls(pairs)

    @classmethod
    def queue(cls, scores: Mapping[bytes, float], /) -> ZSet:
        """Create a sorted set that is seldom ranked beyond its first members. The C type keeps it packed for longer."""
        return cls(scores)

    def memory(self, samples: int) -> int:
        """Return the bytes in use, extrapolated from ``samples`` members (0 for all)."""
        containers = [self, self._scores, *(() if self._index is None else self._index.containers())]
        return measure_objects(containers) + measure_strings(self._scores, samples) + NUMBER_BYTES * len(self)

    def copy(self) -> ZSet:
        """Return an independent set with the same contents."""
        result = ZSet()
        result._scores = Scores(self._scores)
        return result

    def save(self, log: UndoLog, /) -> bool:
        """Save the scores (:meth:`Rows.save`). A rollback drops the index, which is built again when it is needed."""
        log.append((setattr, self, "_index", None))
        return self._scores.save(log)

    def stop_logging(self) -> None:
        self._scores.stop_logging()

    def __len__(self) -> int:
        return len(self._scores)

    def __contains__(self, member: object) -> bool:
        return member in self._scores

    def __eq__(self, other: object) -> bool:
        return self._scores == other._scores if isinstance(other, ZSet) else NotImplemented

    __hash__ = None  # type: ignore[assignment]  # mutable, as dict is

    def __repr__(self) -> str:
        return f"ZSet({dict(self.items())!r})"

    # ---------------------------------------------------------------- by member
    @property
    def scores(self) -> Scores:
        """The mapping from member to score, which is read-only."""
        return self._scores

    def score(self, member: bytes) -> float | None:
        """Return the score of ``member``, or None. O(1)."""
        return self._scores.get(member)

    def add(self, member: bytes, score: float) -> bool:
        """Add ``member`` or update its score. Return True if it is new. O(log n), or O(1) if the sorted index has not
        been built yet.
        """
        score += 0.0  # turns -0.0 into 0.0
        before = self._scores.get(member)
        self._scores.set_row(member, score)
        index = self._index
        if index is not None:
            if before is None:
                index.insert(score, member)
            elif before != score:
                index.remove(before, member)
                index.insert(score, member)
        elif len(self._scores) > LAZY_MAX:
            self._index = _OrderedIndex(self._scores)
        return before is None

    def remove(self, member: bytes) -> bool:
        """Remove ``member``. Return True if it was present. O(log n), or O(1) if the sorted index has not been built
        yet.
        """
        score = self._scores.pop(member, None)
        if score is None:
            return False
        if self._index is not None:
            self._index.remove(score, member)
        return True

    def popitem(self) -> tuple[bytes, float]:
        """Remove and return the member that was added last, and its score, without building the index."""
        member, score = self._scores.popitem()
        if self._index is not None:
            self._index.remove(score, member)
        return member, score

    # ---------------------------------------------------------------- by order
    def _ordered(self) -> _OrderedIndex:
        if self._index is None:
            self._index = _OrderedIndex(self._scores)
        return self._index

    def __iter__(self) -> Iterator[bytes]:
        """Iterate over the members in order without building the index, so that visiting all sets does not increase
        memory use.
        """
        if self._index is not None:
            return self._index.members()
        return (member for _, member in _sorted_entries(self._scores))

    def items(self) -> Iterator[tuple[bytes, float]]:
        """Iterate over (member, score) pairs in order, without building the index."""
        scores = self._scores
        return ((member, scores[member]) for member in self)

    def rank(self, member: bytes) -> int | None:
        """Return the rank of ``member``, or None if it is absent."""
        score = self._scores.get(member)
        return None if score is None else self._ordered().rank(score, member)

    def at(self, rank: int) -> tuple[bytes, float]:
        """Return the member and score at ``rank``, which must be in ``range(len(self))``."""
        return self._ordered().at(rank)

    def items_at(self, ranks: Sequence[int], /) -> list[tuple[bytes, float]]:
        """Like :meth:`at`, for several ranks."""
        return [*map(self._ordered().at, ranks)]

    def count_before(self, score: float, member: bytes) -> int:
        """Return the number of members before (score, member), which need not be present itself."""
        return self._ordered().rank(score, member)

    def count_up_to(self, score: float) -> int:
        """Return the number of members with a score of at most ``score``."""
        return self._ordered().count_up_to(score)

    def slice(self, start: int, stop: int) -> list[tuple[bytes, float]]:
        """Return the members and scores at ranks ``start`` to ``stop`` (exclusive). O(log n + number returned)."""
        return self._ordered().entries(start, stop) if start < stop else []

    def members(self, start: int, stop: int) -> list[bytes]:
        """Like :meth:`slice`, without the scores."""
        return [member for member, _ in self.slice(start, stop)]

    def remove_span(self, start: int, stop: int) -> None:
        """Remove the members of a span, without holding them all at once."""
        for left in range(stop - start, 0, -CHUNK):
            self.pop_span(start, start + min(left, CHUNK))

    def pop_span(self, start: int, stop: int) -> list[tuple[bytes, float]]:
        """Like :meth:`slice`, and remove those members."""
        gone = self.slice(start, stop)
        if gone:
            self._ordered().remove_span(start, stop)
        for member, _ in gone:
            self._scores.pop(member)
        return gone
