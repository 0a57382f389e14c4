"""Finds what must be written to return the keys under a prefix to an earlier state."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from raftkv.offline.diff import DiffCounts, Difference, compare_keys
from raftkv.store.keyspace import Database
from raftkv.store.rdb import writer

BATCH_KEYS: Final = 500
BATCH_BYTES: Final = 1 << 20


class PastKey(NamedTuple):
    """A key that differs from its earlier state."""

    difference: Difference
    """The change from the present to the past."""
    payload: bytes | None
    """The DUMP payload of the past value. None if the key did not exist, or would have expired by now."""


class PastBatch(NamedTuple):
    """Some of the keys, and the timestamp of the earlier state."""

    time_ms: int
    keys: list[PastKey]


def past_keys(number: int, present: Database, past: Database, prefix: bytes) -> Iterator[list[PastKey]]:
    """Yield the keys that differ, in order and in batches. ``past`` must have begun as a shared copy of database
    ``number``, whose state is now ``present``.
    """
    batch: list[PastKey] = []
    size = 0
    keys = sorted(_candidates(present, past, prefix))
    for difference, value in compare_keys(number, present, past, keys, DiffCounts()):
        payload = None if value is None else writer.payload(value)
        batch.append(PastKey(difference, payload))
        size += len(difference.key) + len(payload or b"")
        if len(batch) >= BATCH_KEYS or size >= BATCH_BYTES:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch


def _candidates(present: Database, past: Database, prefix: bytes) -> Iterator[bytes]:
    """Yield the keys that exist in either database and that the two no longer share."""
    for slot in present.differing_slots(past):
        now, then = present.bucket(slot), past.bucket(slot)
        for key in {*now, *then}:
            is_shared = now.shares(then, key) and now.deadline(key) == then.deadline(key)
            if key.startswith(prefix) and not is_shared and (key in present or key in past):
                yield key
