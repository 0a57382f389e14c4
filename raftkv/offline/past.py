"""Finds what must be written to return the keys under a prefix to an earlier state."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

import msgspec

from raftkv.errors import RaftKVError
from raftkv.machine.machine import StateMachine
from raftkv.machine.shards.transaction_orders import TransactionId
from raftkv.offline.cuts import Progress, conflicts, parts_to_commit, progress_of
from raftkv.offline.diff import DiffCounts, Difference, compare_keys
from raftkv.store.keyspace import Database
from raftkv.store.rdb import writer
from raftkv.store.slots import SLOTS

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
    points: bytes = b""
    """In a shard's last batch, its encoded :class:`ShardPoint` of then and of now."""


class ShardPoint(NamedTuple):
    """What shows whether the states of several shards fit together."""

    number: int
    ranges: list[tuple[int, int]]
    """The first slot, and the one after the last, of each range that the shard owns."""
    progress: Progress
    writers: list[TransactionId]
    """The prepared parts that may write keys under the prefix."""


def shard_point(machine: StateMachine, number: int, prefix: bytes) -> ShardPoint:
    """Describe a group that is the shard ``number``, or will become it."""
    ranges = [(item.first, item.last + 1) for item in machine.shards.map.ranges() if item.shard == number]
    writers = [
        name
        for name, part in machine.transactions.prepared.items()
        if part.writes and (part.keys is None or any(key.startswith(prefix) for key in part.keys))
    ]
    return ShardPoint(number, ranges, progress_of(machine), writers)


def check_points(encoded: Sequence[bytes]) -> None:
    """Raise RaftKVError unless the shards' past keys have every key once, and every transaction whole."""
    then, now = zip(
        *(msgspec.msgpack.decode(item, type=tuple[ShardPoint, ShardPoint]) for item in encoded), strict=True
    )
    if not _has_each_slot_once(now):
        raise RaftKVError("slots have moved during the rollback; try again when the rebalance has ended")
    if not _has_each_slot_once(then):
        raise RaftKVError(
            "at that time, some slots were moving, or on a shard that has been removed since; choose another time, or "
            "restore a backup"
        )
    cut = {point.number: point.progress for point in then}
    if any(conflicts(cut)) or any({*point.writers} & {*parts_to_commit(cut, point.number)} for point in then):
        raise RaftKVError(
            "at that time, a transaction or a move had reached only some of its shards; choose a slightly earlier time"
        )


def _has_each_slot_once(points: Sequence[ShardPoint]) -> bool:
    ranges = sorted(item for point in points for item in point.ranges)
    return [*(first for first, _ in ranges), SLOTS] == [0, *(end for _, end in ranges)]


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
