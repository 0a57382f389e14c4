"""The query planner of JSON.FIND, which selects the documents that a query must examine.

A plan is a list of index ranges that together cover every document that may satisfy the condition. The condition is
then evaluated on each candidate in key order, so an index affects only the speed of a query, never its result.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from operator import itemgetter
from typing import Any, Final, NamedTuple

from raftkv.documents.evaluator import Expression, Literals, Operation, Query
from raftkv.indexes.collection import RANKS, AfterAllKeys
from raftkv.indexes.definitions import Index, JsonCollection
from raftkv.work import WorkBudget

_MIRRORED: Final = {"==": "==", "<": ">", "<=": ">=", ">": "<", ">=": "<="}
_ENTRIES_PER_STEP: Final = 4


class Range(NamedTuple):
    """A half-open range of positions in an index."""

    of: Index
    start: int
    stop: int


def _size(ranges: list[Range]) -> int:
    return sum([max(0, item.stop - item.start) for item in ranges])


def plan(collection: JsonCollection, test: Expression) -> list[Range] | None:
    """Return index ranges that cover all possible matches of ``test``, or None if no index applies."""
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
    """Choose the index ranges to scan for an AND condition. ``plans`` holds one list of ranges per operand.

    Return the list that covers the fewest index entries. If several operands each give one range on the same index, the
    intersection of those ranges is also considered. Ranges are not intersected on an index that can hold several values
    per document, because a different value may satisfy each operand.
    """
    cut: dict[Index, Range] = {}
    for ranges in plans:
        if len(ranges) == 1 and ranges[0].of.is_definite:
            index, start, stop = ranges[0]
            known = cut.get(index, ranges[0])
            cut[index] = Range(index, max(start, known.start), min(stop, known.stop))
    return min(plans + [[item] for item in cut.values()], key=_size, default=None)


def _range(index: Index, comparison: str, value: Any) -> Range:
    rank, position = RANKS[type(value)], index.entries.bisect_left
    before, after = (rank, value), (rank, value, AfterAllKeys())
    low = (rank,) if "<" in comparison else after if comparison == ">" else before
    high = (rank + 1,) if ">" in comparison else before if comparison == "<" else after
    return Range(index, position(low), position(high))


def candidates(
    collection: JsonCollection, ranges: list[Range] | None, after: bytes | None, wanted: int, work: WorkBudget
) -> Iterator[bytes]:
    """Yield, in order and without duplicates, the keys that a query must examine according to the index ``ranges``.

    ``wanted`` is the number of keys that the caller expects to need. Raises CommandError if the work budget runs out.
    """
    keys = collection.keys.irange(after, inclusive=(False, True))
    if ranges is None:
        yield from keys
        return
    ranges = [item for item in ranges if item.start < item.stop]
    size = _size(ranges)
    steps = size // _ENTRIES_PER_STEP
    if wanted * len(collection.keys) * len(ranges) < steps * size:
        # The ranges are dense, so a scan in key order should find enough keys early. Give up once the scan has cost as
        # much as collecting all keys from the ranges would.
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
