"""Finds what must be written to return the keys under a prefix to an earlier state."""

from __future__ import annotations

import heapq
from collections.abc import Iterator, Sequence
from itertools import starmap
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
    if_decided: bool = False
    """Whether it is the value that a prepared part left. That counts only if its transaction was decided by then."""


class PastBatch(NamedTuple):
    """Some of the keys, and the timestamp of the earlier state."""

    time_ms: int
    keys: list[PastKey]
    points: bytes = b""
    """In a shard's first batch, its encoded :class:`ShardPoint` of then and of now."""


class ShardPoint(NamedTuple):
    """What shows whether the states of several shards fit together."""

    number: int
    ranges: list[tuple[int, int]]
    """The first slot, and the one after the last, of each range that the shard owns."""
    progress: Progress
    writers: dict[TransactionId, list[bytes] | None]
    """The prepared parts that may write under the prefix, each with the keys that it changed, or None until it ends."""


def shard_point(machine: StateMachine, number: int, prefix: bytes) -> ShardPoint:
    """Describe a group that is the shard ``number``, or will become it."""
    ranges = [(item.first, item.last + 1) for item in machine.shards.map.ranges() if item.shard == number]
    writers = [
        name
        for name, part in machine.transactions.prepared.items()
        if part.writes and (part.keys is None or any(key.startswith(prefix) for key in part.keys))
    ]
    return ShardPoint(number, ranges, progress_of(machine), dict.fromkeys(writers))


class PastState:
    """Database ``number`` at the present point of a replay, which then continues.

    A shard cannot tell which of its prepared parts other shards have decided by that point. So it keeps the locked keys
    both as they are and as each part leaves them, and :func:`check_points` chooses.
    """

    def __init__(self, machine: StateMachine, number: int, prefix: bytes, point: ShardPoint | None) -> None:
        self._machine, self._number, self._prefix = machine, number, prefix
        self._writers = {} if point is None else point.writers
        self._parts = {name: machine.transactions.prepared[name] for name in self._writers}
        self._ended: list[tuple[Database, list[bytes]]] = []
        # A shard without slots had none of the cluster's keys.
        self._past = self._copy() if point is None or point.ranges else Database(machine.keyspace)
        machine.transactions.listeners.append(self._note_ended_parts)

    def _copy(self) -> Database:
        copy = Database(self._machine.keyspace)
        if self._number < self._machine.database_count:
            copy.share(self._machine.keyspace.databases[self._number])
        return copy

    def _note_ended_parts(self) -> None:
        for name in [name for name in self._parts if name not in self._machine.transactions.prepared]:
            part, after = self._parts.pop(name), self._copy()
            changed = _candidates(after, self._past, self._prefix)
            keys = sorted(changed if part.keys is None else {*part.keys}.intersection(changed))
            if part.slots is not None:
                slots, slot_of = {*part.slots}, self._machine.keyspace.placement[self._number]
                keys = [key for key in keys if slot_of(key) in slots]
            self._writers[name] = keys
            if keys:
                self._ended.append((after, keys))

    def differences(self) -> Iterator[list[PastKey]]:
        """Yield the keys that differ from the machine's present ones, in order and in batches."""
        present = self._machine.keyspace.databases[self._number]

        def compare(past: Database, keys: list[bytes]) -> Iterator[PastKey]:
            for difference, value in compare_keys(self._number, present, past, keys, DiffCounts()):
                yield PastKey(difference, None if value is None else writer.payload(value), past is not self._past)

        states = (self._past, sorted(_candidates(present, self._past, self._prefix))), *self._ended
        batch, size = list[PastKey](), 0
        for found in heapq.merge(*starmap(compare, states), key=lambda item: item.difference.key):
            batch.append(found)
            size += len(found.difference.key) + len(found.payload or b"")
            if len(batch) >= BATCH_KEYS or size >= BATCH_BYTES:
                yield batch
                batch, size = [], 0
        if batch:
            yield batch


def check_points(encoded: Sequence[bytes]) -> set[bytes]:
    """Return the keys whose past value is that of a prepared part.

    Raises RaftKVError unless the shards' past keys then have every key once, and every transaction whole.
    """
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
    decided = [point.writers.get(name, []) for point in then for name in parts_to_commit(cut, point.number)]
    if any(conflicts(cut)) or None in decided:
        raise RaftKVError(
            "at that time, a transaction or a move had reached only some of its shards; choose a slightly earlier time"
        )
    return {key for keys in decided for key in keys or ()}


def _has_each_slot_once(points: Sequence[ShardPoint]) -> bool:
    ranges = sorted(item for point in points for item in point.ranges)
    return [*(first for first, _ in ranges), SLOTS] == [0, *(end for _, end in ranges)]


def _candidates(present: Database, past: Database, prefix: bytes) -> Iterator[bytes]:
    """Yield the keys that exist in either database and that the two no longer share."""
    for slot in present.differing_slots(past):
        now, then = present.bucket(slot), past.bucket(slot)
        for key in {*now, *then}:
            is_shared = now.shares(then, key) and now.deadline(key) == then.deadline(key)
            if key.startswith(prefix) and not is_shared and (key in present or key in past):
                yield key
