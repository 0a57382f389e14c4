"""The inner loops of RDB files and DUMP payloads.

The C versions take only common, valid input, and leave the rest to :mod:`raftkv.store.rdb`, which defines the format and
its errors. These versions leave everything to it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

STRINGS: Final = 0
PAIRS: Final = 1
SCORED: Final = 2
"""The layouts of a container's elements: one string, two strings, or a string and a binary score."""


def encode_rdb_items(_items: Sequence[bytes | float], _size_max: int, /) -> bytes | None:
    """Encode strings with their lengths, and binary scores. Return None if they take more than ``size_max`` bytes."""
    return None


def decode_rdb_elements(_data: bytes, start: int, _count: int, _layout: int, /) -> tuple[list[Any], int]:
    """Return up to ``count`` elements from offset ``start`` on, and their end. Stop at a compressed string."""
    return [], start


def decode_listpack(_data: bytes, /) -> list[bytes] | None:
    """Return the elements of a listpack."""
    return None


def expand_lzf(_data: bytes, _size: int, /) -> bytes | None:
    """Decompress LZF data that expands to exactly ``size`` bytes."""
    return None


def append_stream_node(_stream: Any, _block_type: type, _first: bytes, _node: bytes, /) -> bool:
    """Append the entries of a listpack node to a new stream, as XADD would. False means that nothing was changed."""
    return False
