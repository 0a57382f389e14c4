"""The hash slots by which a keyspace is divided, and their states on a shard."""

from __future__ import annotations

from typing import Final

from raftkv.fast import key_slot
from raftkv.protocol.slots import SLOTS

__all__ = ["FOREIGN", "FROZEN", "LOCKED", "OWNED", "SLOTS", "key_slot"]

OWNED: Final = 0
FROZEN: Final = 1
FOREIGN: Final = 2
LOCKED: Final = 3
"""The states of a slot on a shard. A frozen slot is about to move, and serves only reads that are not logged. A locked
slot is owned, but a transaction across shards has locked some of its keys.
"""
