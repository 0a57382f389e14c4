"""The records in which the versions of a range of slots move to another shard.

A rule has one horizon for all its keys, so the target's rises to the source's if that is later. If the source did not
record under some rule, the past of the arriving keys is unknown, and the target's rule begins a new baseline.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import msgspec
from msgspec import Struct

from raftkv.history.rule import Rule
from raftkv.history.versions import Natural, Version, in_batches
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


decode_moved: Final = msgspec.msgpack.Decoder(MovedVersions).decode


def pack_versions(rules: list[tuple[int, Rule]], slots: range) -> Iterator[bytes]:
    """Return at least one record for each rule that is recording. Later trimming does not affect them."""
    records = [
        MovedVersions(number, rule.prefix, rule.oldest_index, rule.oldest_ms, batch)
        for number, rule in rules
        if rule.state == "recording"
        for batch in [*in_batches(rule.versions_in(slots))] or [[]]
    ]
    return map(encode_msgpack, records)


def check_versions(record: bytes, slots: range, placement: Placement) -> None:
    """Raise ValueError unless a record holds only versions that its rule could have recorded in ``slots``."""
    moved = decode_moved(record)
    for version in moved.versions:
        key, slot_of = version.key, placement[moved.database]
        if not (key.startswith(moved.prefix) and slot_of(key) in slots and version.type_number in BY_NUMBER):
            raise ValueError("a version does not belong to its move")
