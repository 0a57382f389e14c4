"""Which documents a query has to look at.

A plan is ranges of indexes that together hold every document for which the condition may be true. The condition itself is
then tested on each, in the order of the keys: an index changes how long an answer takes, never what it is.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from operator import itemgetter
from typing import Any, Final, NamedTuple

from raftkv.documents.indexes import RANKS, Collection, Index
from raftkv.documents.walk import Expression, Literals, Operation, Query
from raftkv.documents.work import Work

_MIRRORED: Final = {"==": "==", "<": ">", "<=": ">=", ">": "<", ">=": "<="}
_ENTRIES_A_STEP: Final = 4


class _AfterAllKeys:
    def __lt__(self, _key: object) -> bool:
        return False

    def __gt__(self, _key: object) -> bool:
        return True


class Range(NamedTuple):
    """Entries of an index, by position."""

    of: Index
    start: int
    stop: int


def _size(ranges: list[Range]) -> int:
    return sum([max(0, one.stop - one.start) for one in ranges])


def plan(collection: Collection, test: Expression) -> list[Range] | None:
    """None: no index helps."""
    match test:
        case Operation("&&"):
            return _narrowest([found for part in _parts(test) if (found := plan(collection, part)) is not None])
        case Operation("||", (left, right)):
            one, other = plan(collection, left), plan(collection, right)
            return None if one is None or other is None else one + other
        case Operation(name, (Literals() as literals, Query() as query)) if name in _MIRRORED:
            return plan(collection, Operation(_MIRRORED[name], (query, literals)))
        case Operation(name, (Query(segments), Literals(values))) if name in _MIRRORED:
            index = collection.index_on(segments)
            if index is not None and all(type(value) in RANKS for value in values):
                return [_range(index, name, value) for value in values]
    return None


def _parts(test: Expression) -> list[Expression]:
    if isinstance(test, Operation) and test.name == "&&":
        return _parts(test.operands[0]) + _parts(test.operands[1])
    return [test]


def _narrowest(plans: list[list[Range]]) -> list[Range] | None:
    """Of conditions that must all hold. Ranges of one index cut each other, unless a document has several values in it."""
    cut: dict[Index, Range] = {}
    for ranges in plans:
        if len(ranges) == 1 and ranges[0].of.is_definite:
            index, start, stop = ranges[0]
            known = cut.get(index, ranges[0])
            cut[index] = Range(index, max(start, known.start), min(stop, known.stop))
    return min(plans + [[one] for one in cut.values()], key=_size, default=None)


def _range(index: Index, comparison: str, value: Any) -> Range:
    rank, position = RANKS[type(value)], index.entries.bisect_left
    before, after = (rank, value), (rank, value, _AfterAllKeys())
    low = (rank,) if "<" in comparison else after if comparison == ">" else before
    high = (rank + 1,) if ">" in comparison else before if comparison == "<" else after
    return Range(index, position(low), position(high))


def candidates(
    collection: Collection, ranges: list[Range] | None, after: bytes | None, wanted: int, work: Work
) -> Iterator[bytes]:
    """The keys of a plan, in order, each once; the caller hopes to need only ``wanted``. Raises CommandError."""
    keys = collection.keys.irange(after, inclusive=(False, True))
    if ranges is None:
        yield from keys
        return
    ranges = [one for one in ranges if one.start < one.stop]
    size = _size(ranges)
    steps = size // _ENTRIES_A_STEP
    if wanted * len(collection.keys) * len(ranges) < steps * size:
        # So many are in the ranges that the first keys should do. Tried for as long as gathering them all would take.
        bounds = [(index.by_key, index.entries[start], index.entries[stop - 1]) for index, start, stop in ranges]
        until = work.left - steps
        for key in keys:
            inside = [low <= entry <= high for by_key, low, high in bounds for entry in by_key.get(key, ())]
            work.spend(len(bounds) + len(inside))
            if any(inside):
                yield key
            after = key
            if work.left < until:
                break
    work.spend(steps)
    found = {key for index, start, stop in ranges for key in map(itemgetter(2), index.entries.islice(start, stop))}
    heap = [key for key in found if after is None or key > after]
    heapq.heapify(heap)
    while heap:
        yield heapq.heappop(heap)
