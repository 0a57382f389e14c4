"""The search in sorted rows of equal width, which hold the IDs of streams and of their pending entries."""

from __future__ import annotations

from bisect import bisect_left


def count_rows_below(rows: bytearray, start: int, width: int, key: bytes, /) -> int:
    """Return the number of rows from offset ``start`` on whose first bytes are below ``key``, which must fit in a row."""
    size = len(key)
    return bisect_left(range(start, len(rows) - width + 1, width), bytearray(key), key=lambda at: rows[at : at + size])
