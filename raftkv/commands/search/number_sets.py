"""Operations on sets of document numbers. Their cost in steps depends only on the sizes of the sets."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from functools import cached_property
from typing import Any, Final

from raftkv.indexes.numbering import Mask, Numbering, Numbers
from raftkv.work import WorkBudget

_CALL_STEPS: Final = 8
_ITEMS_PER_STEP: Final = 32
_KEPT_PER_STEP: Final = 8
_SPARSE: Final = 32
"""A set with less than one in this many numbers is quicker to search or sort than to spread over a table."""


def charge(work: WorkBudget, items: int) -> None:
    """Charge for a few passes over arrays of ``items`` items."""
    work.spend(_CALL_STEPS + items // _ITEMS_PER_STEP)


def kept(numbers: Numbers, work: WorkBudget) -> Numbers:
    """Charge for a set that stays in memory until the query ends, so that the budget also bounds memory."""
    work.spend(len(numbers) // _KEPT_PER_STEP)
    return numbers


def nothing() -> Numbers:
    """Return the empty set."""
    import numpy as np

    return np.empty(0, np.int64)


def _table(numbers: Numbers, size: int) -> Mask:
    import numpy as np

    table = np.zeros(size, np.bool_)
    table[numbers] = True
    return table


def locate(numbers: Numbers, others: Numbers, work: WorkBudget) -> Numbers:
    """Return the positions in ``numbers`` of those that are also in ``others``."""
    import numpy as np

    fewer = min(len(numbers), len(others))
    charge(work, 2 * fewer)
    if not fewer:
        return nothing()
    if numbers is others:
        return np.arange(fewer)
    size = int(max(numbers[-1], others[-1])) + 1
    if fewer * _SPARSE > size:
        return _table(others, size).take(numbers).nonzero()[0]
    if len(numbers) == fewer:
        found: Mask = others.take(others.searchsorted(numbers), mode="clip") == numbers
        return found.nonzero()[0]
    at: Numbers = numbers.searchsorted(others)
    return at.compress(numbers.take(at, mode="clip") == others)


def difference(numbers: Numbers, others: Numbers, work: WorkBudget) -> Numbers:
    """Return those of ``numbers`` that are not in ``others``."""
    charge(work, len(numbers))
    return kept(numbers[~_table(locate(numbers, others, work), len(numbers))], work)


def union(sets: Sequence[Numbers], work: WorkBudget) -> Numbers:
    """Return the numbers that are in any of the sets."""
    import numpy as np

    sets = [numbers for numbers in sets if len(numbers)]
    if len(sets) < 2:
        return sets[0] if sets else nothing()
    charge(work, sum(map(len, sets)))
    joined, size = np.concatenate(sets), max([int(numbers[-1]) for numbers in sets]) + 1
    if len(joined) * _SPARSE > size:
        return kept(_table(joined, size).nonzero()[0], work)
    joined.sort()
    return kept(joined.take(run_starts(joined)), work)


def run_starts(items: Numbers) -> Numbers:
    """Return the position of each item that differs from the one before it."""
    import numpy as np

    is_new = np.ones(len(items), np.bool_)
    is_new[1:] = items[1:] != items[:-1]
    return is_new.nonzero()[0]


class KeySet(Collection[bytes]):
    """The keys of a set of documents, in no defined order. They are looked up only when needed."""

    def __init__(self, numbering: Numbering, numbers: Numbers) -> None:
        self._numbering, self._numbers = numbering, numbers

    def __len__(self) -> int:
        return len(self._numbers)

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._numbering.keys_of(self._numbers))

    def __contains__(self, key: Any) -> bool:
        number = self._numbering.numbers.get(key)
        return number is not None and number < len(self._flags) and bool(self._flags[number])

    @cached_property
    def _flags(self) -> Sequence[int]:
        return _table(self._numbers, int(self._numbers[-1]) + 1).data if len(self._numbers) else ()
