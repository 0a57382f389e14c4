"""Describes a database that began as a copy of another, its *source*, by how the two differ now.

Snapshots hold a branch in this form, so that it shares its source's data again after loading. A delta has two parts:
the copy's *own* keys, whose values the source lacks, and a :class:`Layout` for each slot that differs. The layout
restores the order of the keys, which replies reveal. From cluster version 11, it may also take keys from *relatives*: earlier
databases that still share what the source has replaced.

Replicas may describe the same copy differently, since a value on disk is never read just to compare it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import islice, starmap, zip_longest
from operator import eq
from typing import Annotated, Any, Final

import msgspec

from raftkv.fast import KeyTable
from raftkv.store.cold import is_cold
from raftkv.store.database.undoing import LONG_STRING_BYTES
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
    """The position and deadline of each key whose deadline is not that of the same key where it is taken from, or in
    the source for an own key.
    """
    relatives: list[tuple[_Count, _Count]] = []
    """The number of each run that is a range in a relative's slot instead, with the number of that database."""

    @property
    def fields(self) -> tuple[object, ...]:
        """The stored form. Without relatives, it is that of the earlier cluster versions."""
        return msgspec.structs.astuple(self)[: None if self.relatives else -1]


def differences(
    copy: Database, source: Database, relatives: Mapping[int, Database], written: Callable[[int], Collection[bytes]]
) -> Iterator[tuple[Layout, dict[bytes, Any]]]:
    """Yield the layout and the own keys of each slot in which ``copy`` differs from ``source``.

    The keys that are ``written`` in a slot are not shared again, because their copies have been paid for
    (:mod:`raftkv.branches.copies`).
    """
    for slot in sorted(copy.differing_slots(source)):
        bucket, theirs, rows = copy.bucket(slot), source.bucket(slot), written(slot)
        tables: dict[int | None, KeyTable] = {None: theirs}
        lenders: dict[bytes, int | None] = dict.fromkeys(_lent(bucket, theirs, bucket, rows))
        layout = _layout(slot, bucket, tables, lenders)
        if not rows and layout == Layout(slot, [(0, len(theirs))] if theirs else [], []):
            continue
        own = {key: value for key, value in bucket.items() if key not in lenders}
        for number, relative in relatives.items() if bucket else ():
            if (table := relative.bucket(slot)) is theirs:
                continue
            if table is bucket or (not rows and _is_whole(bucket, table)):  # so that the table is shared too
                lenders, own, tables = dict.fromkeys(bucket, number), {}, {None: theirs, number: table}
                break
            for key in [*_lent(bucket, table, own, rows)]:
                lenders[key], tables[number] = number, table
                del own[key]
        yield _layout(slot, bucket, tables, lenders) if len(tables) > 1 else layout, own


def share_again(copy: Database, source: Database, slot: int, written: Collection[bytes]) -> None:
    """Let ``copy`` share what a slot has in common with that of ``source``, after a move has brought both in full."""
    bucket, table = copy.bucket(slot), source.bucket(slot)
    if bucket is table:
        return
    shared = [*_lent(bucket, table, bucket, written)]
    if written or len(shared) < len(bucket) or shared != [*table] or bucket.deadlines() != table.deadlines():
        theirs, table = table, bucket.copy()
        for key in shared:
            table.put_shared(theirs, key)
            table.set_deadline(key, bucket.deadline(key))
    copy.reshare_slot(slot, table, shared)


def _lent(bucket: KeyTable, table: KeyTable, keys: Iterable[bytes], rows: Collection[bytes]) -> Iterator[bytes]:
    """Yield those of the ``keys`` of ``bucket`` that can take their value from ``table``."""
    for key in keys:
        if bucket.shares(table, key):
            yield key
        elif (other := table.get(key)) is not None:
            is_short = type(other) is bytes and len(other) <= LONG_STRING_BYTES
            if (is_short or key not in rows) and _is_equal(bucket.get(key), other):
                yield key


def _is_whole(bucket: KeyTable, table: KeyTable) -> bool:
    """Return whether two tables have the same keys in the same order, with the same values and deadlines."""
    if len(bucket) != len(table) or [*bucket] != [*table] or bucket.deadlines() != table.deadlines():
        return False
    return all(starmap(eq, zip_longest(bucket, _lent(bucket, table, bucket, ()))))


def _layout(
    slot: int, bucket: KeyTable, tables: Mapping[int | None, KeyTable], lenders: Mapping[bytes, int | None]
) -> Layout:
    """``lenders`` gives the table of each key that is not an own key: that of a relative, or None for the source."""
    positions = {number: dict(zip(table, range(len(table)), strict=True)) for number, table in tables.items()}
    layout, following = Layout(slot, [], []), None
    runs, has_deadlines = layout.runs, bucket.expiring or any(table.expiring for table in tables.values())
    for position, key in enumerate(bucket):
        number = lenders.get(key)
        start = positions[number][key] if key in lenders else OWN
        if (number, start) == following:
            runs[-1] = runs[-1][0], runs[-1][1] + 1
        else:
            if number is not None:
                layout.relatives.append((len(runs), number))
            runs.append((start, 1))
        following = number, OWN if start == OWN else start + 1
        if has_deadlines and (at_ms := bucket.deadline(key)) != tables[number].deadline(key):
            layout.deadlines.append((position, at_ms))
    return layout


def _is_equal(value: Any, other: Any) -> bool:
    """Return whether two values are known to be interchangeable. The order of their elements matters too."""
    if type(value) is not type(other) or is_cold(value) or len(value) != len(other):
        return False
    value_type = value_type_of(value)
    if value_type.is_large(value):
        return all(starmap(eq, zip_longest(value_type.split(value), value_type.split(other))))
    return value_type.pack(value) == value_type.pack(other)


def assemble(copy: Database, source: Database, own: Database, layout: Layout, databases: Sequence[Database]) -> None:
    """Give a slot of ``copy``, which shares the data of ``source``, the content that ``layout`` describes. ``own`` holds
    the copy's own keys. Raises InvariantError or IndexError if they do not fit together.
    """
    theirs, mine, bucket = source.bucket(layout.slot), own.bucket(layout.slot), KeyTable()
    relatives = {run: databases[number] for run, number in layout.relatives}
    if any(relative is copy or relative not in copy.family for relative in relatives.values()):
        raise corrupt_snapshot("a branch takes keys from an unrelated database")
    names = {lender: list(lender.bucket(layout.slot)) for lender in {source, *relatives.values()}}
    own_items, labelled = mine.items(), [(own, [*mine])]
    for run, (start, count) in enumerate(layout.runs):
        if start == OWN:
            for key, value in islice(own_items, count):
                bucket.put(key, value)
                bucket.set_deadline(key, theirs.deadline(key))
            continue
        lender = relatives.get(run, source)
        table, taken = lender.bucket(layout.slot), names[lender][start : start + count]
        for key in taken:
            bucket.put_shared(table, key)
        if lender is not source:
            labelled.append((lender, taken))
            if len(layout.runs) == 1 and count == len(table) and not layout.deadlines:
                bucket = table
    if len(bucket) != sum(count for _, count in layout.runs) or next(own_items, None) is not None:
        raise corrupt_snapshot("the keys of a branch do not match its layout")
    keys = list(bucket)
    for position, at_ms in layout.deadlines:
        if bucket.set_deadline(keys[position], at_ms) is None and at_ms is None:
            raise corrupt_snapshot("a branch removes a deadline that its source lacks")
    copy.restore_slot(layout.slot, bucket)
    for lender, taken in labelled:
        for key in taken:
            if is_cold(value := bucket.get(key)) and known_type_of(value) is TIME_SERIES:
                copy.index_labels(key, () if lender.labels is None else lender.labels.of(key))
