"""Selects the first few of many matches without sorting them all."""

from __future__ import annotations

import heapq
from collections.abc import Callable
from itertools import islice
from typing import Final

from raftkv.commands.search.number_sets import KeySet, charge
from raftkv.indexes.numbering import Floats, Numbers
from raftkv.indexes.search_index import SearchIndex
from raftkv.work import WorkBudget

_KEYS_PER_STEP: Final = 8


def lowest_keys(index: SearchIndex, numbers: Numbers, count: int, work: WorkBudget) -> list[bytes]:
    """Return the first ``count`` keys of some documents, in order."""
    work.spend(len(numbers) // _KEYS_PER_STEP + min(count, len(numbers)))
    keys = KeySet(index.numbering, numbers)
    if len(numbers) > 64 * count:  # then they are probably among the first keys of the index
        found = [*islice(filter(keys.__contains__, islice(index.keys, len(numbers) // 8)), count)]
        if len(found) == count:
            return found
    return heapq.nsmallest(count, keys) if 8 * count < len(numbers) else sorted(keys)[:count]


def shortlist(
    index: SearchIndex, numbers: Numbers, ranks: Floats, count: int, is_exact: Callable[[float], bool], work: WorkBudget
) -> list[bytes]:
    """Return keys among which are the first ``count`` by rank and then by key. A rank of NaN comes last.

    ``is_exact`` says whether the documents of one rank are really tied. If not, they are all included.
    """
    import numpy as np

    keys_of = index.numbering.keys_of
    if len(numbers) <= count:
        return keys_of(numbers)
    charge(work, len(numbers))
    last = float(np.partition(ranks, count - 1)[count - 1])
    if np.isnan(last):
        is_tied = np.isnan(ranks)
        before = numbers[~is_tied]
    else:
        before, is_tied = numbers[ranks < last], ranks == last
        if not is_exact(last):
            return keys_of(before) + keys_of(numbers[is_tied])
    return keys_of(before) + lowest_keys(index, numbers[is_tied], count - len(before), work)
