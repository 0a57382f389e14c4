"""The loops over replies of any length, in Python. ``replies.c`` has them in C."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Final

from raftkv.util.chunking import CHUNK_SIZE

_CACHED: Final = 1024
_BULK: Final = tuple(b"$%d\r\n" % size for size in range(_CACHED))


def encode_parts(
    shapes: tuple[type, ...], values: Iterable[Any], proto: int, encode: Callable[[Any], bytes], /
) -> list[bytes]:
    """Encode replies, and return the result as parts to be joined.

    ``encode`` gets all but bulk strings and lists. In C, it gets only what :func:`raftkv.fast.encode_reply` would decline.
    """
    joined: list[bytes] = []
    parts: list[bytes] = []
    for value in values:
        if type(value) is bytes:
            size = len(value)
            parts += (_BULK[size] if size < _CACHED else b"$%d\r\n" % size, value, b"\r\n")
        elif type(value) is list:  # one stack frame for each level of a deep document, instead of four
            parts += (b"*%d\r\n" % len(value), *encode_parts(shapes, value, proto, encode))
        else:
            parts.append(encode(value))
        if len(parts) > 3 * CHUNK_SIZE:
            joined.append(b"".join(parts))
            parts.clear()
    return joined + parts


def measure_payload(measure: Callable[[Any], int], reply: Any, /) -> int:
    """Return ``measure(reply)``, the total length of the strings in a reply. The C version measures built-in types
    itself, and calls ``measure`` for the parts that have other types or are nested deeply.
    """
    return measure(reply)
