"""Measures the actual memory use of values in this process.

The result depends on a value's history (a dict that shrank keeps its table), on the reads served (the lazy index of a
sorted set) and on the interpreter. It therefore differs between replicas, and no log entry may depend on it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from itertools import islice
from sys import getsizeof
from typing import Any, Final, NamedTuple

from raftkv.documents.document import TYPE_NAME
from raftkv.fast import FORM, weigh
from raftkv.fast.plain_accounting import GRAIN
from raftkv.store.sets import IndexedSet
from raftkv.store.stream import Stream
from raftkv.store.value_types import value_type_of
from raftkv.store.zset import ZSet

KEY_BYTES: Final = 40
"""A key's share of its slot's dict, in bytes."""
ACCOUNTING_BYTES: Final = 48 if FORM == "c" else 160
"""A key's share of the memory accounting table, in bytes."""
DEADLINE_BYTES: Final = 96 if FORM == "c" else 144
"""The cost of a TTL: an integer, its share of a dict, and an entry in the expiry index."""
_NUMBER_BYTES: Final = 32
_SHARED_NUMBERS: Final = 257
"""The number of small integers (0 to 256) that CPython preallocates."""
_STR_SIZE_DELTA: Final = 49 - getsizeof("")
"""How much smaller a str is in this interpreter than in Python 3.11, whose sizes documents use on every replica."""


def _objects(objects: Iterable[object]) -> int:
    """Return the total shallow size of the objects, each rounded up to the allocator's granularity."""
    return sum([size + GRAIN - 1 & -GRAIN for size in map(getsizeof, objects)])


def _strings(strings: Collection[bytes], samples: int) -> int:
    if not samples or len(strings) <= samples:
        return weigh(strings)
    return weigh(islice(strings, samples)) * len(strings) // samples


def _hash(value: dict[bytes, bytes], samples: int) -> int:
    return getsizeof(value) + _strings(value, samples) + _strings(value.values(), samples)


def _set(value: IndexedSet, samples: int) -> int:
    return (
        _objects(value.containers()) + _strings(value, samples) + _NUMBER_BYTES * max(len(value) - _SHARED_NUMBERS, 0)
    )


def _zset(value: ZSet, samples: int) -> int:
    return _objects(value.containers()) + _strings(value.scores, samples) + _NUMBER_BYTES * len(value)


def _stream(value: Stream, _samples: int) -> int:
    blocks = value.blocks
    fields = {id(block.fields): block.fields for block in blocks}.values()  # neighbours may share them
    parts = [part for block in blocks for part in (block, block.first, block.rows, block.data)]
    groups = sum([group.memory() for group in value.groups.values()])
    return _objects((*value.containers(), *parts, *fields)) + sum(map(weigh, fields)) + groups


class Sizer(NamedTuple):
    """Describes how to measure the memory use of one value type."""

    measure: Callable[[Any, int], int]
    """Returns a value's size in bytes, estimated from the given number of sampled elements (0 for all)."""
    is_linear: bool = True
    """Whether measuring takes time proportional to the number of elements."""


SIZERS: Final = {
    "string": Sizer(lambda value, _: weigh((value,)), is_linear=False),
    "list": Sizer(lambda value, samples: getsizeof(value) + _strings(value, samples)),
    "hash": Sizer(_hash),
    "set": Sizer(_set),
    "zset": Sizer(_zset),
    "stream": Sizer(_stream),
    TYPE_NAME: Sizer(lambda value, _: value.memory - _STR_SIZE_DELTA * value.strings, is_linear=False),
}
"""The sizer for each type in :data:`raftkv.store.value_types.VALUE_TYPES`, by type name."""


def sizer_of(value: Any) -> Sizer:
    """Return the sizer for ``value``'s type."""
    return SIZERS[value_type_of(value).name]
