"""The records in which the versions of a range of slots move to another shard.

A rule has one horizon for all its keys, so the target's rises to the source's if that is later. If the source did not
record under some rule, the past of the arriving keys is unknown, and the target's rule begins a new baseline.

If the move shifts deadlines, versions still keep their times, so that a past time gives the same answer on both shards.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import astuple, replace

from raftkv.history.rule import Rule
from raftkv.history.versions import (
    CommitTime,
    Natural,
    PartVersion,
    Version,
    in_batches,
    shard_index,
    with_commit_times,
)
from raftkv.serialization import encode_msgpack
from raftkv.store.placement import Placement
from raftkv.store.value_types.registry import BY_NUMBER


class MovedVersions(Struct, array_like=True):
    """A recording rule of the source with its horizon, and some of its versions. Those of one key come oldest first."""

    database: Natural
    prefix: bytes
    oldest_index: Natural
    oldest_ms: Natural
    versions: list[Version]
    shift_ms: int = 0
    passed: CommitTime = (0, 0)
    """Release 0.2.0 ignores these two fields, which are 0 below cluster version 11."""


class _Decoded(MovedVersions):
    versions: list[PartVersion]  # type: ignore[assignment]  # it reads both forms


_decode: Final = msgspec.msgpack.Decoder(_Decoded).decode


def decode_moved(record: bytes) -> MovedVersions:
    moved = _decode(record)
    versions = [with_commit_times(version, version.commit_times) for version in moved.versions]
    return replace(MovedVersions(*astuple(moved)), versions=versions)


def pack_versions(rules: list[tuple[int, Rule]], slots: range, shift_ms: int) -> Iterator[bytes]:
    """Return at least one record for each rule that is recording. Later trimming does not affect them."""
    records = [
        MovedVersions(number, rule.prefix, rule.oldest_index, rule.oldest_ms, batch, shift_ms, rule.passed)
        for number, rule in rules
        if rule.state == "recording"
        for batch in [*in_batches(rule.versions_in(slots))] or [[]]
    ]
    return map(encode_msgpack, records)


def limit_to_present(records: list[MovedVersions], now_ms: int, newest_index: int) -> None:
    """Give the versions and horizons that lie in this shard's future its present time, and its next indexes in order.

    The part of a transaction keeps its commit time, which the parts on other shards have too.
    """
    points = {(moved.oldest_index, moved.oldest_ms) for moved in records}
    points.update((version.index, version.time_ms) for moved in records for version in moved.versions)
    first = shard_index(now_ms, max([newest_index, *(index for index, time_ms in points if time_ms <= now_ms)]))
    future = sorted({index for index, time_ms in points if time_ms > now_ms})
    indexes = {old: new for new, old in enumerate(future, first)}
    for moved in records:
        if moved.oldest_ms > now_ms:
            moved.oldest_index, moved.oldest_ms = indexes[moved.oldest_index], now_ms
        for at, version in enumerate(moved.versions):
            if version.time_ms > now_ms:
                moved.versions[at] = replace(version, index=indexes[version.index], time_ms=now_ms)


def check_versions(record: bytes, slots: range, placement: Placement) -> None:
    """Raise ValueError unless a record holds only versions that its rule could have recorded in ``slots``."""
    moved = decode_moved(record)
    for version in moved.versions:
        key, slot_of = version.key, placement[moved.database]
        if not (key.startswith(moved.prefix) and slot_of(key) in slots and version.type_number in BY_NUMBER):
            raise ValueError("a version does not belong to its move")
