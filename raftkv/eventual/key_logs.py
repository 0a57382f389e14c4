"""Extracts the records of quarantined keys from a snapshot and the log after it.

A quarantined key is not in memory, so snapshots and full syncs carry these records in place of its state. They are only
decoded and filtered here, and never merged, because merging is what may have failed.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple, TypeAlias

from msgspec.structs import replace

from raftkv.eventual.chunks import CHUNK_BYTES, CHUNK_MARK, Chunk, KeyLog
from raftkv.eventual.merging import Record, decode_record
from raftkv.eventual.operations import Operation, decode_operation, decode_row, encode
from raftkv.eventual.states import STRIPE_MARK, StripeState
from raftkv.eventual.stripes import stripe_of
from raftkv.eventual.timestamps import Timestamp, VersionVector, covers

History: TypeAlias = tuple[Iterable[Record | KeyLog], Iterable[Record]]
"""The records of a node's snapshot and of its log. Together they hold all that it has received."""
PAUSE_AFTER: Final = 2000
"""The number of operations and rows that are searched between two pauses."""


class _Event(NamedTuple):
    """An operation, or a whole full sync. A node whose version vector covers ``stamps`` does not need it."""

    stamps: Sequence[Timestamp]
    records: list[bytes]


class _Filter:
    """Reduces the records of a stripe to the events of one key."""

    def __init__(self, database: int, key: bytes) -> None:
        self._name = database, key
        self._staged: dict[bytes, list[Chunk]] = {}

    def events(self, record: Record) -> Iterator[_Event]:
        """A full sync counts even without a row, which means that the key was deleted."""
        if isinstance(record, Operation):
            if self._is_affected(record):
                yield _Event([record.stamp], [encode(record)])
        elif isinstance(record, StripeState):
            yield _Event(record.vector, [STRIPE_MARK + encode(replace(record, rows=self._rows(record)))])
        else:
            if not record.number:
                self._staged[record.sender] = []
            own = replace(
                record,
                rows=self._rows(record),
                operations=[raw for raw in record.operations if self._is_affected(decode_operation(raw))],
                logs=[log for log in record.logs if (log.database, log.key) == self._name],
            )
            if own.rows or own.operations or own.logs or own.vector is not None:
                self._staged[own.sender].append(own)
            if own.vector is not None:
                yield from self._sync_events(self._staged.pop(own.sender), own.vector)

    def _sync_events(self, chunks: list[Chunk], vector: list[Timestamp]) -> Iterator[_Event]:
        if logs := [log for chunk in chunks for log in chunk.logs]:
            # The sender's events are taken one by one, so that the next full sync can leave out those that it has.
            for records in (*(log.records for log in logs), *(chunk.operations for chunk in chunks)):
                yield from _events_in(records, *self._name)
        else:
            yield _Event(vector, [CHUNK_MARK + encode(replace(chunk, number=at)) for at, chunk in enumerate(chunks)])

    def _rows(self, sync: Chunk | StripeState) -> list[bytes]:
        return [raw for raw in sync.rows if ((row := decode_row(raw)).database, row.key) == self._name]

    def _is_affected(self, operation: Operation) -> bool:
        return operation.database == self._name[0] and (operation.stripe >= 0 or operation.key == self._name[1])


def _events_in(records: list[bytes], database: int, key: bytes) -> Iterator[_Event]:
    own = _Filter(database, key)
    for raw in records:
        yield from own.events(decode_record(raw))


class _Collector:
    """Gathers the events of one key that ``known`` does not cover, in pieces of bounded size."""

    def __init__(self, database: int, key: bytes, known: VersionVector) -> None:
        self.piece = KeyLog(stripe_of(key), database, key, [])
        self._filter, self._known, self._size = _Filter(database, key), known, 0
        self._has_log = False

    def add(self, record: Record | KeyLog, *, in_snapshot: bool) -> Iterator[KeyLog]:
        piece = self.piece
        if not isinstance(record, KeyLog):
            events = self._filter.events(record)
        elif (record.database, record.key) == (piece.database, piece.key):
            if not self._has_log:  # it replaces the snapshot's chunks, which lack the key
                piece.records, self._size, self._has_log = [], 0, True
            events = _events_in(record.records, piece.database, piece.key)
        else:
            return
        for stamps, records in events:
            if not all(covers(self._known, stamp) for stamp in stamps):
                piece.records += records
                self._size += sum(map(len, records))
            if self._size >= CHUNK_BYTES and (self._has_log or not in_snapshot):
                yield KeyLog(piece.stripe, piece.database, piece.key, piece.records, is_last=False)
                piece.records, self._size = [], 0


def extract(keys: Iterable[tuple[int, bytes]], history: History, known: VersionVector) -> Iterator[KeyLog | None]:
    """Yield the logs of these keys, without the events that ``known`` covers. None marks a place to pause."""
    collectors: defaultdict[int, list[_Collector]] = defaultdict(list)
    for database, key in keys:
        collectors[stripe_of(key)].append(_Collector(database, key, known))
    searched = 0
    parts: dict[bool, Iterable[Record | KeyLog]] = {True: history[0], False: history[1]}
    for in_snapshot, records in parts.items():
        for record in records:
            stripe = record.target_stripe if isinstance(record, Operation) else record.stripe
            for collector in collectors.get(stripe, ()):
                yield from collector.add(record, in_snapshot=in_snapshot)
            searched += 1
            if not isinstance(record, Operation):
                searched += len(record.records if isinstance(record, KeyLog) else record.rows)
            if searched >= PAUSE_AFTER:
                searched = 0
                yield None
    yield from (collector.piece for found in collectors.values() for collector in found)
