"""The sorted set type: a dict of scores by member, plus an index ordered by (score, member).

The index is a list of chunks. Each chunk is an array of scores with a parallel list of members, at most ``2 * CHUNK``
long:

* a lookup bisects the chunks' last entries, then the scores of one chunk, then the members with one score;
* an entry's rank is its offset plus the sizes of the preceding chunks, which a Fenwick tree sums;
* an insertion shifts at most the tail of one chunk, and splits a chunk that grows too long.

An index entry costs 17 bytes, against 64 in a sorted list of ``(score, member)`` tuples. Measured on a million members
against ``sortedcontainers.SortedList`` of such tuples, in microseconds: add 1.8 vs 3.0, remove 2.0 vs 3.0, rank 1.7 vs
3.1, score update plus rank 7.2 vs 8.1, ten members by rank 3.2 vs 3.7. Only building is slower, 1.2 vs 0.7 seconds.

The index is built lazily by the first ordered query, or when the set outgrows :data:`LAZY_MAX`, so a query on a set
that grew incrementally never stalls for long. Whether the index exists depends on the reads that a node has served, so
no reply may depend on it. Nor may a reply depend on the dict's insertion order, which can differ after a snapshot
restore. Every range is therefore reduced to a *span*, a half-open range of ascending ranks that depends only on the
contents.

Scores are never NaN. A score of -0.0 is stored as 0.0, as in the compact encoding of Redis: the two compare equal, and
which one a node holds must not depend on its history.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from operator import itemgetter
from typing import Final

from raftkv.util.chunking import sorted_in_chunks

CHUNK: Final = 512
"""The number of members in a chunk after a build or a split. A chunk is split when it exceeds twice this size."""
CHUNK_MIN: Final = CHUNK // 4
"""A chunk that shrinks below this many members joins a neighbour."""
LAZY_MAX: Final = 16_384
"""The size above which an insertion builds the index. Building it at this size takes about 5 ms."""

_SCORE: Final = itemgetter(0)


@dataclass(frozen=True, slots=True)
class ScoreRange:
    """Scores between ``low`` and ``high``; an open end excludes its bound."""

    low: float
    high: float
    low_open: bool = False
    high_open: bool = False

    @property
    def empty(self) -> bool:
        """Whether no score can lie in the range."""
        return self.low > self.high or (self.low == self.high and (self.low_open or self.high_open))


@dataclass(frozen=True, slots=True)
class LexRange:
    """A lexicographic range of members. A bound of None is unbounded, and an open end excludes its bound."""

    low: bytes | None
    high: bytes | None
    low_open: bool = False
    high_open: bool = False

    @property
    def empty(self) -> bool:
        """Whether no member can lie in the range."""
        if self.low is None or self.high is None:
            return False
        return self.low > self.high or (self.low == self.high and (self.low_open or self.high_open))

    def above_low(self, member: bytes) -> bool:
        """True if ``member`` is not below the range."""
        return self.low is None or member > self.low or (member == self.low and not self.low_open)

    def below_high(self, member: bytes) -> bool:
        """True if ``member`` is not above the range."""
        return self.high is None or member < self.high or (member == self.high and not self.high_open)


class _Counts:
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
        entries = _sorted_entries(scores)
        parts = [entries[at : at + CHUNK] for at in range(0, len(entries), CHUNK)]
        self._scores = [array("d", [score for score, _ in part]) for part in parts]
        self._members = [[member for _, member in part] for part in parts]
        self._lasts = [part[-1] for part in parts]
        self._counts: _Counts | None = None
        """The chunk lengths, rebuilt by the first rank query after a chunk was added or removed."""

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

    def rank_of_score(self, score: float, *, after: bool) -> int:
        """Return the number of entries with a score below ``score``, or at most ``score`` if ``after`` is set."""
        bisect = bisect_right if after else bisect_left
        chunk = bisect(self._lasts, score, key=_SCORE)
        before = self._ranks().before(chunk)
        return before + bisect(self._scores[chunk], score) if chunk < len(self._lasts) else before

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

    def _ranks(self) -> _Counts:
        if self._counts is None:
            self._counts = _Counts(map(len, self._members))
        return self._counts

    def _locate(self, rank: int) -> tuple[int, int]:
        if rank < len(self._members[0]):
            return 0, rank
        return self._ranks().locate(rank)


def _sorted_entries(scores: Mapping[bytes, float]) -> list[tuple[float, bytes]]:
    """Return the sorted (score, member) pairs. This takes linear time if ``scores`` is already in order."""
    return sorted_in_chunks(zip(scores.values(), scores, strict=True))


class ZSet:
    """A sorted set. Ranks count from 0 at the lowest score. A *span* is a half-open range of ranks, and must lie in
    ``0..len``.
    """

    __slots__ = ("_index", "_scores")

    def __init__(self, scores: Mapping[bytes, float] | Iterable[tuple[bytes, float]] = ()) -> None:
        """Create a sorted set. If a member appears twice, its last score wins. No score may be NaN."""
        pairs = scores.items() if isinstance(scores, Mapping) else scores
        self._scores: dict[bytes, float] = {member: score + 0.0 for member, score in pairs}
        self._index: _OrderedIndex | None = None

    def containers(self) -> list[object]:
        """Return the Python objects that hold the set's data, such as its dict and the lists of its index, for memory
        measurement. The members and score objects inside them are not included.
        """
        return [self, self._scores, *(() if self._index is None else self._index.containers())]

    def copy(self) -> ZSet:
        """Return an independent set with the same contents."""
        result = ZSet()
        result._scores = self._scores.copy()
        return result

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
    def scores(self) -> Mapping[bytes, float]:
        """The read-only mapping from member to score. Its order is not part of the state and must not be observable."""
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
        self._scores[member] = score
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

    def slice(self, start: int, stop: int, *, reverse: bool = False) -> list[tuple[bytes, float]]:
        """Return the members and scores at ranks ``start`` to ``stop`` (exclusive), in descending order if ``reverse``
        is set. O(log n + number returned).
        """
        if start >= stop:
            return []
        found = self._ordered().entries(start, stop)
        if reverse:
            found.reverse()
        return found

    def remove_span(self, start: int, stop: int) -> int:
        """Remove the members at ranks ``start`` to ``stop`` (exclusive) and return their number. O(log n + number
        removed).
        """
        if start >= stop:
            return 0
        self._pop_span(start, stop)
        return stop - start

    def pop_min(self, count: int) -> list[tuple[bytes, float]]:
        """Remove and return the ``count`` lowest members, lowest first."""
        stop = min(count, len(self))
        return self._pop_span(0, stop) if stop > 0 else []

    def pop_max(self, count: int) -> list[tuple[bytes, float]]:
        """Remove and return the ``count`` highest members, highest first."""
        stop = len(self)
        start = max(stop - count, 0)
        return self._pop_span(start, stop)[::-1] if start < stop else []

    def _pop_span(self, start: int, stop: int) -> list[tuple[bytes, float]]:
        index = self._ordered()
        gone = index.entries(start, stop)
        index.remove_span(start, stop)
        for member, _ in gone:
            del self._scores[member]
        return gone

    # ---------------------------------------------------------------- spans
    def span_of_scores(self, bounds: ScoreRange) -> tuple[int, int]:
        """Return the half-open range of ranks, (start, stop), of the members whose scores lie in ``bounds``.
        O(log n).
        """
        if bounds.empty or not self._scores:
            return 0, 0
        index = self._ordered()
        start = index.rank_of_score(bounds.low, after=bounds.low_open)
        return start, index.rank_of_score(bounds.high, after=not bounds.high_open)

    def span_of_members(self, bounds: LexRange, *, reverse: bool = False, skip: int = 0) -> tuple[int, int]:
        """Return the half-open range of ranks of the members in the lexicographic range ``bounds``.

        The first ``skip`` members are omitted, or the last ``skip`` if ``reverse`` is set. This takes O(log n) when all
        scores are equal.

        With unequal scores the members are not in byte order, and Redis leaves the result unspecified. Replicas must
        still agree, so this method then does what Redis does for small sets, in O(n). It starts at the first member
        that is not below ``bounds`` and stops before the next member that is above ``bounds``. With ``reverse``, it
        does the same from the other end. Skipped members are not checked against ``bounds``.
        """
        if bounds.empty or not self._scores:
            return 0, 0
        index = self._ordered()
        score = index.at(0)[1]
        if score != index.at(len(self) - 1)[1]:
            return _span_of_unordered(list(index.members()), bounds, reverse=reverse, skip=skip)
        start, stop = 0, len(self)
        if bounds.low is not None:
            start = index.rank(score, _successor(bounds.low) if bounds.low_open else bounds.low)
        if bounds.high is not None:
            stop = index.rank(score, bounds.high if bounds.high_open else _successor(bounds.high))
        return (start, max(stop - skip, start)) if reverse else (min(start + skip, stop), stop)


def _successor(member: bytes) -> bytes:
    """Return the smallest byte string greater than ``member``."""
    return member + b"\x00"


def _span_of_unordered(members: list[bytes], bounds: LexRange, *, reverse: bool, skip: int) -> tuple[int, int]:
    if not bounds.above_low(members[-1]) or not bounds.below_high(members[0]):
        return 0, 0
    if reverse:
        members.reverse()
    enters, stays = (bounds.below_high, bounds.above_low) if reverse else (bounds.above_low, bounds.below_high)
    count = len(members)
    entry = next((at for at in range(count) if enters(members[at])), count)
    if entry == count or not stays(members[entry]):
        return 0, 0
    first = min(entry + skip, count)
    end = next((at for at in range(first, count) if not stays(members[at])), count)
    return (count - end, count - first) if reverse else (first, end)
