"""Describes a database that began as a copy of another, its *source*, by how the two differ now.

Snapshots hold a branch in this form, so that it shares its source's data again after loading. A delta has two parts:
the copy's *own* keys, whose values the source lacks, and a :class:`Layout` for each slot that differs. The layout
restores the order of the keys, which replies reveal.

Replicas may describe the same copy differently, since a value on disk is never read just to compare it.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice, starmap, zip_longest
from operator import eq
from typing import Annotated, Any, Final

import msgspec

from raftkv.fast import KeyTable
from raftkv.store.cold import is_cold
from raftkv.store.keyspace import Database
from raftkv.store.parts import corrupt_snapshot
from raftkv.store.slots import SLOTS
from raftkv.store.value_types.registry import known_type_of, value_type_of
from raftkv.store.value_types.timeseries import TIME_SERIES

OWN: Final = -1
"""The start of a run that takes the next of the slot's own keys."""

_Count = Annotated[int, msgspec.Meta(ge=0, lt=1 << 32)]
_Deadline = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]


class Layout(msgspec.Struct, array_like=True):
    """How to assemble one slot of a copy."""

    slot: Annotated[int, msgspec.Meta(ge=0, lt=SLOTS)]
    runs: list[tuple[Annotated[int, msgspec.Meta(ge=OWN, lt=1 << 32)], _Count]]
    """The keys in order, as (start, count): a range of positions in the source's slot, or of the own keys."""
    deadlines: list[tuple[_Count, _Deadline | None]]
    """The position and deadline of each key whose deadline is not that of the same key in the source."""


def differences(copy: Database, source: Database) -> Iterator[tuple[Layout, dict[bytes, Any]]]:
    """Yield the layout and the own keys of each slot in which ``copy`` differs from ``source``."""
    for slot in sorted(copy.differing_slots(source)):
        bucket, theirs = copy.bucket(slot), source.bucket(slot)
        runs, own = _runs(bucket, theirs)
        deadlines = _changed_deadlines(bucket, theirs)
        if deadlines or runs != ([(0, len(theirs))] if theirs else []):
            yield Layout(slot, runs, deadlines), own


def _runs(bucket: KeyTable, theirs: KeyTable) -> tuple[list[tuple[int, int]], dict[bytes, Any]]:
    positions = dict(zip(theirs, range(len(theirs)), strict=True))
    runs: list[tuple[int, int]] = []
    own: dict[bytes, Any] = {}
    following = None
    for key, value in bucket.items():
        if bucket.shares(theirs, key) or _is_equal(value, theirs.get(key)):
            start = positions[key]
        else:
            start, own[key] = OWN, value
        if start == following:
            runs[-1] = runs[-1][0], runs[-1][1] + 1
        else:
            runs.append((start, 1))
        following = OWN if start == OWN else start + 1
    return runs, own


def _is_equal(value: Any, other: Any) -> bool:
    """Return whether two values are known to be interchangeable. The order of their elements matters too."""
    if type(value) is not type(other) or is_cold(value) or len(value) != len(other):
        return False
    value_type = value_type_of(value)
    if value_type.is_large(value):
        return all(starmap(eq, zip_longest(value_type.split(value), value_type.split(other))))
    return value_type.pack(value) == value_type.pack(other)


def _changed_deadlines(bucket: KeyTable, theirs: KeyTable) -> list[tuple[int, int | None]]:
    keys = enumerate(bucket) if bucket.expiring or theirs.expiring else ()
    return [(position, at_ms) for position, key in keys if (at_ms := bucket.deadline(key)) != theirs.deadline(key)]


def assemble(copy: Database, source: Database, own: Database, layout: Layout) -> None:
    """Give a slot of ``copy``, which shares the data of ``source``, the content that ``layout`` describes. ``own`` holds
    the copy's own keys. Raises InvariantError or IndexError if the three do not fit together.
    """
    theirs, mine, bucket = source.bucket(layout.slot), own.bucket(layout.slot), KeyTable()
    their_keys, own_items = list(theirs), mine.items()
    for start, count in layout.runs:
        if start == OWN:
            for key, value in islice(own_items, count):
                bucket.put(key, value)
                bucket.set_deadline(key, theirs.deadline(key))
        else:
            for key in their_keys[start : start + count]:
                bucket.put_shared(theirs, key)
    if len(bucket) != sum(count for _, count in layout.runs) or next(own_items, None) is not None:
        raise corrupt_snapshot("the keys of a branch do not match its layout")
    keys = list(bucket)
    for position, at_ms in layout.deadlines:
        if bucket.set_deadline(keys[position], at_ms) is None and at_ms is None:
            raise corrupt_snapshot("a branch removes a deadline that its source lacks")
    copy.restore_slot(layout.slot, bucket)
    for key, value in mine.items():
        if is_cold(value) and known_type_of(value) is TIME_SERIES:
            copy.index_labels(key, () if own.labels is None else own.labels.of(key))
