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
from raftkv.fast.plain_ledger import GRAIN
from raftkv.store.kinds import kind_of
from raftkv.store.sets import IndexedSet
from raftkv.store.stream import Stream
from raftkv.store.zset import ZSet

KEY_BYTES: Final = 40
"""A key's share of its slot's dict, in bytes."""
NOTE_BYTES: Final = 48 if FORM == "c" else 160
"""A key's share of the memory accounting table, in bytes."""
DEADLINE_BYTES: Final = 96 if FORM == "c" else 144
"""The cost of a TTL: an integer, its share of a dict, and an entry in the expiry index."""
_NUMBER_BYTES: Final = 32
_SHARED_NUMBERS: Final = 257
"""The number of small integers (0 to 256) that CPython preallocates."""
_TEXT_SAVES: Final = 49 - getsizeof("")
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
    return _objects(value.frame()) + _strings(value, samples) + _NUMBER_BYTES * max(len(value) - _SHARED_NUMBERS, 0)


def _zset(value: ZSet, samples: int) -> int:
    return _objects(value.frame()) + _strings(value.scores, samples) + _NUMBER_BYTES * len(value)


def _stream(value: Stream, _samples: int) -> int:
    blocks = value.blocks
    fields = {id(block.fields): block.fields for block in blocks}.values()  # neighbours may share them
    parts = [part for block in blocks for part in (block, block.first, block.rows, block.data)]
    groups = sum([group.memory() for group in value.groups.values()])
    return _objects((*value.frame(), *parts, *fields)) + sum(map(weigh, fields)) + groups


class Weight(NamedTuple):
    """Describes how to measure the memory use of one value type."""

    measure: Callable[[Any, int], int]
    """Returns a value's size in bytes, estimated from the given number of sampled elements (0 for all)."""
    walks: bool = True
    """Whether measuring takes time proportional to the number of elements."""


WEIGHTS: Final = {
    "string": Weight(lambda value, _: weigh((value,)), walks=False),
    "list": Weight(lambda value, samples: getsizeof(value) + _strings(value, samples)),
    "hash": Weight(_hash),
    "set": Weight(_set),
    "zset": Weight(_zset),
    "stream": Weight(_stream),
    TYPE_NAME: Weight(lambda value, _: value.memory - _TEXT_SAVES * value.strings, walks=False),
}
"""The sizer for each type in :data:`raftkv.store.kinds.KINDS`, by type name."""


def weight_of(value: Any) -> Weight:
    """Return the sizer for ``value``'s type."""
    return WEIGHTS[kind_of(value).name]
