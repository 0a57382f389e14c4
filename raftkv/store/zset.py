"""The sorted set type: scores by member, and the members in order of (score, member).

The scores are a dict. The order is an index of chunks, each a machine array of scores beside a list of
members, at most ``2 * CHUNK`` long:

* a look-up bisects the chunks' last entries, then the scores of one chunk, then the members of one score;
* the rank of an entry is its offset plus the entries of the chunks before, which a Fenwick tree counts;
* an insertion moves at most one chunk's tail, and splits a chunk that grew too long.

An entry of the index costs 17 bytes; an entry of a sorted list of ``(score, member)`` tuples costs 64. Measured
on a million members beside ``sortedcontainers.SortedList`` of such tuples: add 1.8 against 3.0 microseconds, remove
2.0 against 3.0, rank 1.7 against 3.1, a new score and its rank 7.2 against 8.1, ten members by rank 3.2 against 3.7;
only the build is slower, 1.2 against 0.7 seconds.

The index is built by the first question about order and kept up to date from then on, or once the set
outgrows :data:`LAZY_MAX`, so that a question about a set that grew member by member never waits long. Whether it exists
depends on the reads that a node served; hence no answer may depend on it, nor on the dict's insertion order,
which a restored snapshot does not keep. Every range is therefore reduced to a *span*, a half-open range of
ascending ranks, that is a function of the contents alone.

Scores are never NaN. A score of -0.0 is stored as 0.0, as Redis' compact encoding does: the two compare equal, and
which of them a node held must not depend on its history.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from operator import itemgetter
from typing import Final

from raftkv.steps import in_order

CHUNK: Final = 512
"""Members a chunk holds after a build or a split; it is split beyond twice as many."""
CHUNK_MIN: Final = CHUNK // 4
"""A chunk that shrinks below this many members joins a neighbour."""
LAZY_MAX: Final = 16_384
"""A larger set keeps its index from the next insertion on (building it up to here takes about 5 ms)."""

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
        """No score at all can lie in it."""
        return self.low > self.high or (self.low == self.high and (self.low_open or self.high_open))


@dataclass(frozen=True, slots=True)
class LexRange:
    """Members between ``low`` and ``high`` in byte order; None: unbounded; an open end excludes its bound."""

    low: bytes | None
    high: bytes | None
    low_open: bool = False
    high_open: bool = False

    @property
    def empty(self) -> bool:
        """No member at all can lie in it."""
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
    """Lengths of chunks as a Fenwick tree: prefix sums and their inverse in O(log chunks), as are changes.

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
        """Say that ``chunk`` grew or shrank."""
        tree = self._tree
        at = chunk + 1
        while at < len(tree):
            tree[at] += difference
            at += at & -at

    def before(self, chunk: int) -> int:
        """Entries in the chunks before ``chunk``."""
        tree, total = self._tree, 0
        while chunk:
            total += tree[chunk]
            chunk &= chunk - 1
        return total

    def locate(self, rank: int) -> tuple[int, int]:
        """The chunk that holds entry number ``rank``, and its offset there."""
        tree, chunk, step = self._tree, 0, self._top
        while step:
            ahead = chunk + step
            if ahead < len(tree) and tree[ahead] <= rank:
                chunk = ahead
                rank -= tree[ahead]
            step >>= 1
        return chunk, rank


class _OrderedIndex:
    """Entries in order of (score, member). Knows no dict: the caller says what to insert and to remove."""

    __slots__ = ("_counts", "_lasts", "_members", "_scores")

    def __init__(self, scores: Mapping[bytes, float]) -> None:
        entries = _sorted_entries(scores)
        parts = [entries[at : at + CHUNK] for at in range(0, len(entries), CHUNK)]
        self._scores = [array("d", [score for score, _ in part]) for part in parts]
        self._members = [[member for _, member in part] for part in parts]
        self._lasts = [part[-1] for part in parts]
        self._counts: _Counts | None = None
        """Built by the first question about ranks after a chunk came or went."""

    def frame(self) -> list[object]:
        """The objects that it is made of, without members."""
        return [self, self._scores, self._members, self._lasts, *self._scores, *self._members, *self._lasts]

    # ---------------------------------------------------------------- change
    def insert(self, score: float, member: bytes) -> None:
        """Add an entry that is not there."""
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
        """Remove an entry that is there."""
        chunk = bisect_left(self._lasts, (score, member))
        at = self._offset_in(chunk, score, member)
        self._cut(chunk, at, at + 1)
        self._mend(chunk)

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
            self._mend(edge)

    def _cut(self, chunk: int, start: int, stop: int) -> bool:
        """Remove entries of one chunk, and the chunk if none is left; True if it stays."""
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

    def _mend(self, chunk: int) -> None:
        """Merge a chunk that is too short, if it exists, with a neighbour, if there is one."""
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
        """How many entries stand before (score, member), which need not be there itself."""
        chunk = bisect_left(self._lasts, (score, member))
        before = self._ranks().before(chunk)
        return before + self._offset_in(chunk, score, member) if chunk < len(self._lasts) else before

    def rank_of_score(self, score: float, *, after: bool) -> int:
        """How many entries have a score below ``score``; with ``after``, at most ``score``."""
        bisect = bisect_right if after else bisect_left
        chunk = bisect(self._lasts, score, key=_SCORE)
        before = self._ranks().before(chunk)
        return before + bisect(self._scores[chunk], score) if chunk < len(self._lasts) else before

    def at(self, rank: int) -> tuple[bytes, float]:
        """Member and score of a rank that exists."""
        chunk, at = self._locate(rank)
        return self._members[chunk][at], self._scores[chunk][at]

    def entries(self, start: int, stop: int) -> list[tuple[bytes, float]]:
        """Members and scores of ranks ``start`` to ``stop``, which all exist."""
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
        """All members in order."""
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
    """Linear when ``scores`` is in order already, as when a snapshot was loaded."""
    return in_order(zip(scores.values(), scores, strict=True))


class ZSet:
    """A sorted set. Ranks count from 0 at the lowest score; spans are half-open and must lie in ``0..len``."""

    __slots__ = ("_index", "_scores")

    def __init__(self, scores: Mapping[bytes, float] | Iterable[tuple[bytes, float]] = ()) -> None:
        """A set of ``scores``; of a member that comes twice, the last score counts. No score may be NaN."""
        pairs = scores.items() if isinstance(scores, Mapping) else scores
        self._scores: dict[bytes, float] = {member: score + 0.0 for member, score in pairs}
        self._index: _OrderedIndex | None = None

    def frame(self) -> list[object]:
        """The objects that it is made of, without members and scores."""
        return [self, self._scores, *(() if self._index is None else self._index.frame())]

    def copy(self) -> ZSet:
        """An independent set with the same contents."""
        made = ZSet()
        made._scores = self._scores.copy()
        return made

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
        """Member to score. Read only; its order is no part of the state and must not be observable."""
        return self._scores

    def score(self, member: bytes) -> float | None:
        """The score of ``member``, or None. O(1)."""
        return self._scores.get(member)

    def add(self, member: bytes, score: float) -> bool:
        """Add ``member`` or give it another score; True if it was not there. O(log n), O(1) without index."""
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
        """Remove ``member``; True if it was there. O(log n), O(1) without index."""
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
        """Members in order. Does not build the index: a snapshot of all sets must not inflate them."""
        if self._index is not None:
            return self._index.members()
        return (member for _, member in _sorted_entries(self._scores))

    def items(self) -> Iterator[tuple[bytes, float]]:
        """Members with scores in order; like iteration, does not build the index."""
        scores = self._scores
        return ((member, scores[member]) for member in self)

    def rank(self, member: bytes) -> int | None:
        """How many members stand before ``member``; None if it is not there."""
        score = self._scores.get(member)
        return None if score is None else self._ordered().rank(score, member)

    def at(self, rank: int) -> tuple[bytes, float]:
        """Member and score of ``rank``, in ``range(len(self))``."""
        return self._ordered().at(rank)

    def slice(self, start: int, stop: int, *, reverse: bool = False) -> list[tuple[bytes, float]]:
        """Members and scores of a span, in descending order with ``reverse``. O(log n + length)."""
        if start >= stop:
            return []
        found = self._ordered().entries(start, stop)
        if reverse:
            found.reverse()
        return found

    def remove_span(self, start: int, stop: int) -> int:
        """Remove a span; how many members that were. O(log n + length)."""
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
    def span_of_scores(self, wanted: ScoreRange) -> tuple[int, int]:
        """The span of the members whose scores lie in ``wanted``. O(log n)."""
        if wanted.empty or not self._scores:
            return 0, 0
        index = self._ordered()
        start = index.rank_of_score(wanted.low, after=wanted.low_open)
        return start, index.rank_of_score(wanted.high, after=not wanted.high_open)

    def span_of_members(self, wanted: LexRange, *, reverse: bool = False, skip: int = 0) -> tuple[int, int]:
        """The span of the members that lie in ``wanted``, without the first ``skip`` of them (the last, if
        ``reverse``).

        O(log n) when all scores are equal.

        With different scores the members do not stand in byte order, and Redis calls the answer unspecified.
        Replicas must agree all the same, so it is defined here, in O(n), as what Redis' compact encoding
        answers: the run that begins at the first member not below the range, up to the first above it
        (``reverse``: the run that ends at the last member not above it, down to the first below it). Skipping is blind
        there: the run goes on from where it ended, whatever was passed over.
        """
        if wanted.empty or not self._scores:
            return 0, 0
        index = self._ordered()
        score = index.at(0)[1]
        if score != index.at(len(self) - 1)[1]:
            return _span_of_unordered(list(index.members()), wanted, reverse=reverse, skip=skip)
        start, stop = 0, len(self)
        if wanted.low is not None:
            start = index.rank(score, _successor(wanted.low) if wanted.low_open else wanted.low)
        if wanted.high is not None:
            stop = index.rank(score, wanted.high if wanted.high_open else _successor(wanted.high))
        return (start, max(stop - skip, start)) if reverse else (min(start + skip, stop), stop)


def _successor(member: bytes) -> bytes:
    """The least byte string above ``member``."""
    return member + b"\x00"


def _span_of_unordered(members: list[bytes], wanted: LexRange, *, reverse: bool, skip: int) -> tuple[int, int]:
    if not wanted.above_low(members[-1]) or not wanted.below_high(members[0]):
        return 0, 0
    if reverse:
        members.reverse()
    enters, stays = (wanted.below_high, wanted.above_low) if reverse else (wanted.above_low, wanted.below_high)
    count = len(members)
    entry = next((at for at in range(count) if enters(members[at])), count)
    if entry == count or not stays(members[entry]):
        return 0, 0
    first = min(entry + skip, count)
    end = next((at for at in range(first, count) if not stays(members[at])), count)
    return (count - end, count - first) if reverse else (first, end)
