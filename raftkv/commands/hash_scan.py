"""Stateless cursors for HSCAN and ZSCAN. A cursor is a position in the 32-bit hash space of field or member names.

A call returns the names whose hash falls in a window that starts at the cursor, and the end of that window is the next
cursor. The hash of a name never changes, so a name that exists throughout the scan is returned exactly once. This holds
across additions, removals, rewrites and snapshot restores, and whichever node serves each call.

The cost is that every call hashes every name (about 80 ns each), because a dict cannot be iterated from the middle. A
window therefore covers at least 1 / CALLS_MAX of the space. A full scan of N names costs O(CALLS_MAX * N) rather than
O(N * N / COUNT), and a call may return more than COUNT names, which SCAN allows.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final
from zlib import crc32

SMALL_MAX: Final = 128
"""Collections up to this size are returned in one call regardless of COUNT, like the compact encodings of Redis."""
CALLS_MAX: Final = 64
"""The maximum number of calls in a full scan, provided the number of names does not change."""
_SPACE: Final = 1 << 32


def scan_page(names: Collection[bytes], cursor: int, count: int) -> tuple[int, list[bytes]]:
    """Return the next cursor (0 at the end) and about ``count`` names, possibly none, in byte order.

    A collection of at most SMALL_MAX names is returned whole, in its own order.
    """
    size = len(names)
    if size <= SMALL_MAX:
        return 0, list(names)
    wanted = max(count, -(-size // CALLS_MAX))
    end = cursor + max(_SPACE * wanted // size, 1)
    page = sorted(name for name in names if cursor <= crc32(name) < end)
    return (end if end < _SPACE else 0), page
