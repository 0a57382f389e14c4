"""Helpers with which value types measure their actual memory use in this process.

The result depends on a value's history (a dict that shrank keeps its table), on the reads served (the lazy index of a
sorted set) and on the interpreter. It therefore differs between replicas, and no log entry may depend on it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from itertools import islice
from sys import getsizeof
from typing import Final

from raftkv.fast import FORM, weigh
from raftkv.fast.plain_accounting import GRAIN

KEY_BYTES: Final = 40
"""A key's share of its slot's dict, in bytes."""
ACCOUNTING_BYTES: Final = 48 if FORM == "c" else 160
"""A key's share of the memory accounting table, in bytes."""
DEADLINE_BYTES: Final = 96 if FORM == "c" else 144
"""The cost of a TTL: an integer, its share of a dict, and an entry in the expiry index."""
NUMBER_BYTES: Final = 32
"""The size of an int or float object."""


def measure_objects(objects: Iterable[object]) -> int:
    """Return the total shallow size of the objects, each rounded up to the allocator's granularity."""
    return sum([size + GRAIN - 1 & -GRAIN for size in map(getsizeof, objects)])


def measure_strings(strings: Collection[bytes], samples: int) -> int:
    """Return the total size of the strings, extrapolated from the first ``samples`` (0 for all)."""
    if not samples or len(strings) <= samples:
        return weigh(strings)
    return weigh(islice(strings, samples)) * len(strings) // samples
