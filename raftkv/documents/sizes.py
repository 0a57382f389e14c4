"""The memory sizes of JSON values in 64-bit CPython 3.11.

Sizes are computed from lengths rather than measured, because replicas must agree regardless of their Python version and
allocation history.
"""

from __future__ import annotations

from typing import Any


def block(size: int) -> int:
    """Round a size up to the allocator's 16-byte granularity."""
    return (size + 15) & ~15


def shallow_size(value: Any) -> int:
    """Return the memory size of a JSON value in bytes, excluding its children.

    Small integers, single ASCII characters, booleans and null count as 0, because CPython shares one object for each.
    """
    kind = type(value)
    if kind is str:
        if value.isascii():
            return block(49 + len(value)) if len(value) > 1 else 0
        return block(72 + (len(value) + 1) * _width(value))
    if kind is int:
        return 0 if -5 <= value <= 256 else 32
    if kind is dict:
        return _dict_bytes(len(value))
    if kind is list:
        return 64 + block(8 * len(value))
    return 32 if kind is float else 0


def _width(text: str) -> int:
    """Return the bytes per character that CPython uses for a string, which depends on its widest character."""
    if len(text.encode("latin-1", "ignore")) == len(text):
        return 1
    return 2 if len(text.encode("utf-16-le")) == 2 * len(text) else 4


def _dict_bytes(count: int) -> int:
    if count <= 5:
        return 192 if count else 64
    slots = 1 << ((3 * count - 1) // 2).bit_length()  # at most two thirds are used
    return 96 + slots * (1 if slots <= 1 << 7 else 2 if slots <= 1 << 15 else 4) + 16 * (2 * slots // 3)
