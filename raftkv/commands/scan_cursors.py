"""The cursors of SCAN.

A scan visits keys by hash slot, and within a slot by the CRC-32 of their names. Neither ever changes, so a key that exists
throughout the scan is returned exactly once, whatever else changes and whichever node serves each call.

The cursor of a slot's start is the slot's number. An *inner cursor*, ``(2**32 + crc) * SLOTS + slot``, can point anywhere
in a slot. It has 47 bits, so it is exact as a double. Any other number lies beyond the last key.
"""

from __future__ import annotations

from typing import Any, Final, TypeAlias
from zlib import crc32

from raftkv.protocol.replies import Reply
from raftkv.rules import versioned
from raftkv.store.slots import SLOTS, key_slot

Position: TypeAlias = tuple[int, int]
"""A slot and a CRC-32."""

CRC_END: Final = 1 << 32
END: Final[Position] = (SLOTS, 0)


@versioned
def has_inner_cursors(_version: int) -> bool:
    """Return whether all nodes of a group with this cluster version understand inner cursors."""
    return True


def inner_cursor(slot: int, crc: int = 0) -> int:
    return (CRC_END + crc) * SLOTS + slot


def cursor_at(slot: int, crc: int) -> int:
    """Return the cursor that a reply gives for a position, which is 0 at the end."""
    return inner_cursor(slot, crc) if crc else slot % SLOTS


def position_at(cursor: int) -> Position:
    """Return the position at which a call starts."""
    if cursor < SLOTS:
        return cursor, 0
    crc = cursor // SLOTS - CRC_END
    return (cursor % SLOTS, crc) if 0 <= crc < CRC_END else END


def page_end(cursor: bytes) -> Position:
    """Return the position before which the page with this cursor has ended."""
    return position_at(int(cursor) or SLOTS)


def merge_pages(pages: list[Any]) -> Reply:
    """Merge the replies of several shards to one call, up to where the first has stopped."""
    end = min(page_end(cursor) for cursor, _ in pages)
    keys = (key for _, page in pages for key in page if (key_slot(key), crc32(key)) < end)
    return [b"%d" % cursor_at(*end), sorted(keys, key=key_slot)]
