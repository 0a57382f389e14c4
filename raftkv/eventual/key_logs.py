"""Extracts the records of quarantined keys from a snapshot and the log after it, so that both can be deleted.

A quarantined key is not in memory, so the next snapshot carries these records in place of its state. They are only
decoded and filtered here, and never merged, because merging is what may have failed.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from itertools import chain

from msgspec.structs import replace

from raftkv.eventual.chunks import CHUNK_MARK, Chunk
from raftkv.eventual.disk_format import KeyLog, entry_records, snapshot_records
from raftkv.eventual.operations import Operation, decode_operation, decode_row, encode
from raftkv.eventual.states import STRIPE_MARK, StripeState
from raftkv.eventual.store import Store
from raftkv.eventual.stripes import stripe_of


def extract(store: Store, snapshot: Iterable[bytes] | None, entries: Iterable[bytes]) -> list[KeyLog]:
    """Return the log of each quarantined key. ``snapshot`` and ``entries`` must hold all that the store has received."""
    logs: defaultdict[int, list[KeyLog]] = defaultdict(list)
    for number, view in store.views.items():
        for key in view.quarantined:
            logs[stripe_of(key)].append(KeyLog(stripe_of(key), number, key, []))
    older = () if snapshot is None else snapshot_records(store, snapshot)
    for record in chain(older, chain.from_iterable(map(entry_records, entries))):
        for log in logs.get(record.target_stripe if isinstance(record, Operation) else record.stripe, ()):
            _add(log, record)
    return [*chain.from_iterable(logs.values())]


def _add(log: KeyLog, record: Operation | Chunk | StripeState | KeyLog) -> None:
    name = log.database, log.key
    if isinstance(record, KeyLog):
        if (record.database, record.key) == name:
            log.records = record.records  # they replace the snapshot's chunks, which lack the key
    elif isinstance(record, Operation):
        if _affects(record, log):
            log.records.append(encode(record))
    else:  # it counts even without a row, which means that the key was deleted
        rows = [raw for raw in record.rows if ((row := decode_row(raw)).database, row.key) == name]
        if isinstance(record, StripeState):
            log.records.append(STRIPE_MARK + encode(replace(record, rows=rows)))
        else:
            operations = [raw for raw in record.operations if _affects(decode_operation(raw), log)]
            log.records.append(CHUNK_MARK + encode(replace(record, rows=rows, operations=operations)))


def _affects(operation: Operation, log: KeyLog) -> bool:
    return operation.database == log.database and (operation.stripe >= 0 or operation.key == log.key)
