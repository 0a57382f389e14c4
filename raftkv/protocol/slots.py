"""Hash slots, as Redis Cluster defines them (CRC16/XMODEM modulo 16384, hash tags in braces).

Source: https://redis.io/docs/latest/operate/oss_and_stack/reference/cluster-spec/
"""

from __future__ import annotations

from binascii import crc_hqx
from collections.abc import Callable
from typing import Final, TypeAlias

SLOTS: Final = 16384
TAG_START: Final = ord("{")
"""A number, because ``b"{" in key`` raises and discards a TypeError internally, and takes several times as long."""
SlotOf: TypeAlias = Callable[[bytes], int]
PlacedPrefixes: TypeAlias = tuple[tuple[bytes, int], ...]
"""Key prefixes, none of which begins with another, each with the slot that an operator has given its keys."""


def key_slot(key: bytes) -> int:
    """Return the hash slot of ``key``. If the first ``{...}`` in the key is non-empty, only its content is hashed."""
    if TAG_START in key:
        start = key.find(b"{") + 1
        end = key.find(b"}", start)
        if end > start:
            key = key[start:end]
    return crc_hqx(key, 0) & 0x3FFF


def slot_function(placed: PlacedPrefixes, unplaced: SlotOf = key_slot) -> SlotOf:
    """Return the function that gives the slot of a key's prefix in ``placed``, or else calls ``unplaced``."""

    def slot_of(key: bytes) -> int:
        for prefix, slot in placed:
            if key.startswith(prefix):
                return slot
        return unplaced(key)

    return slot_of if placed else unplaced
