"""Encodes and measures listpacks, the format in which Redis stores small containers and stream nodes.

Each element ends with its own length, so that a listpack can be traversed backwards. The decoder is
:func:`raftkv.store.rdb.encodings.listpack`.

Source: https://github.com/antirez/listpack/blob/master/listpack.md
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

FRAME_BYTES: Final = 7
"""The size of an empty listpack: total length, element count and end marker."""

_INTEGER_BYTES_MAX: Final = 20
_COUNT_UNKNOWN: Final = 0xFFFF
_WIDTHS: Final = ((2, 0xF1), (3, 0xF2), (4, 0xF3), (8, 0xF4))


def integer_in(text: bytes) -> int | None:
    """Return the integer that ``text`` spells if it is in canonical form and fits in 64 bits, or else None."""
    if not 0 < len(text) <= _INTEGER_BYTES_MAX or not text[-1:].isdigit():
        return None
    try:
        number = int(text)
    except ValueError:
        return None
    return number if b"%d" % number == text and -(1 << 63) <= number < 1 << 63 else None


def _number(number: int) -> bytes:
    if 0 <= number < 1 << 7:
        return bytes([number])
    if -(1 << 12) <= number < 1 << 12:
        return (0xC000 | number & 0x1FFF).to_bytes(2, "big")
    width, mark = next((width, mark) for width, mark in _WIDTHS if -(1 << 8 * width - 1) <= number < 1 << 8 * width - 1)
    return bytes([mark]) + number.to_bytes(width, "little", signed=True)


def _string_head(size: int) -> bytes:
    if size < 1 << 6:
        return bytes([0x80 | size])
    if size < 1 << 12:
        return (0xE000 | size).to_bytes(2, "big")
    return b"\xf0" + size.to_bytes(4, "little")


def _backlen(size: int) -> bytes:
    """Encode an element's trailing length: seven bits per byte, with the high bit set on all bytes but the first."""
    limits = (127, 16382, 2097150, 268435454)
    count = next((count for count, limit in enumerate(limits, 1) if size <= limit), 5)
    return bytes([size >> 7 * at & 127 | (128 if at < count - 1 else 0) for at in reversed(range(count))])


def integer(number: int) -> bytes:
    """Encode a 64-bit integer as a listpack element."""
    head = _number(number)
    return head + _backlen(len(head))


def element(text: bytes) -> bytes:
    """Encode a string as a listpack element, using the integer encoding if the string is a canonical integer."""
    number = integer_in(text)
    if number is not None:
        return integer(number)
    head = _string_head(len(text))
    return head + text + _backlen(len(head) + len(text))


def integer_bytes(number: int) -> int:
    """Return the size of :func:`integer`'s result without building it."""
    return 2 if 0 <= number < 1 << 7 else len(_number(number)) + 1


def element_bytes(text: bytes) -> int:
    """Return the size of :func:`element`'s result without building it."""
    number = integer_in(text)
    if number is not None:
        return integer_bytes(number)
    if len(text) < 1 << 6:
        return len(text) + 2
    size = len(text) + len(_string_head(len(text)))
    return size + len(_backlen(size))


def listpack(elements: Sequence[bytes]) -> bytes:
    """Assemble encoded elements into a listpack."""
    body = b"".join(elements)
    count = min(len(elements), _COUNT_UNKNOWN)
    return (len(body) + FRAME_BYTES).to_bytes(4, "little") + count.to_bytes(2, "little") + body + b"\xff"
