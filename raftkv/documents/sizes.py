"""What the parts of a document take in CPython 3.11 on a 64-bit machine.

Computed from lengths, not asked of the interpreter: replicas must agree, whatever their version and their past.
"""

from __future__ import annotations

from typing import Any


def block(size: int) -> int:
    """What the allocator gives for so many bytes."""
    return (size + 15) & ~15


def own_bytes(value: Any) -> int:
    """Of a value without those in it. Small integers, single letters, booleans and null exist once for all."""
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
    """Bytes a character: as many as the widest needs."""
    if len(text.encode("latin-1", "ignore")) == len(text):
        return 1
    return 2 if len(text.encode("utf-16-le")) == 2 * len(text) else 4


def _dict_bytes(count: int) -> int:
    if count <= 5:
        return 192 if count else 64
    slots = 1 << ((3 * count - 1) // 2).bit_length()  # at most two thirds are used
    return 96 + slots * (1 if slots <= 1 << 7 else 2 if slots <= 1 << 15 else 4) + 16 * (2 * slots // 3)
