"""How much memory a value takes in this process.

That depends on its past (a dict that has shrunk keeps its table), on the reads that were served (the index of a sorted
set) and on the interpreter. So replicas differ in it, and no log entry may use it.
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
"""A key's share of the dict of its slot,"""
NOTE_BYTES: Final = 48 if FORM == "c" else 160
"""and of a ledger."""
DEADLINE_BYTES: Final = 96 if FORM == "c" else 144
"""A number, its share of a dict, and an item of the expiry index."""
_NUMBER_BYTES: Final = 32
_SHARED_NUMBERS: Final = 257
"""Python has 0 to 256 anyway."""
_TEXT_SAVES: Final = 49 - getsizeof("")
"""What a str takes less here than in Python 3.11, whose sizes a document counts on every replica."""


def _objects(objects: Iterable[object]) -> int:
    """Without what they refer to."""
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
    """Of one type."""

    measure: Callable[[Any, int], int]
    """Bytes of a value, judging by so many of its elements (0: all)."""
    walks: bool = True
    """That takes the longer, the more elements (``len``) it has."""


WEIGHTS: Final = {
    "string": Weight(lambda value, _: weigh((value,)), walks=False),
    "list": Weight(lambda value, samples: getsizeof(value) + _strings(value, samples)),
    "hash": Weight(_hash),
    "set": Weight(_set),
    "zset": Weight(_zset),
    "stream": Weight(_stream),
    TYPE_NAME: Weight(lambda value, _: value.memory - _TEXT_SAVES * value.strings, walks=False),
}
"""A row for each of :data:`raftkv.store.kinds.KINDS`."""


def weight_of(value: Any) -> Weight:
    """The row of ``value``'s type."""
    return WEIGHTS[kind_of(value).name]
