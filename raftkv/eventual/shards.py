"""Shards: ranges of hash slots. Each shard has its own version vector and digest, and is the unit of a full sync."""

from __future__ import annotations

from typing import Annotated, Final, TypeAlias

import msgspec

from raftkv.store.slots import SLOTS, key_slot

SHARD_BITS: Final = 6
SHARDS: Final = SLOTS >> SHARD_BITS
ShardNumber: TypeAlias = Annotated[int, msgspec.Meta(ge=0, lt=SHARDS)]
"""A shard number that is range-checked when it is decoded."""


def shard_of(key: bytes) -> int:
    return key_slot(key) >> SHARD_BITS
