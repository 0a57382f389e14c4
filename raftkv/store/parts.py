"""Packs, unpacks and hashes lists of byte strings, in the form of :mod:`raftkv.fast.plain_parts`."""

from __future__ import annotations

import struct
import sys
from array import array
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from typing import Any

from xxhash import xxh3_128_digest

from raftkv.errors import InvariantError
from raftkv.fast import pack_parts, unpack_parts
from raftkv.fast.plain_parts import CHUNK_PARTS, compacted, split_by_lengths

__all__ = [
    "CHUNK_PARTS",
    "compacted",
    "corrupt_snapshot",
    "each_part",
    "hash_parts",
    "little_endian",
    "pack_parts",
    "split_by_lengths",
    "unpack_parts",
]


def corrupt_snapshot(what: str) -> InvariantError:
    """Return the error for corrupt snapshot data."""
    return InvariantError(f"snapshot data is damaged: {what}. Restore this node from a peer or an older snapshot")


def hash_parts(parts: Sequence[bytes]) -> bytes:
    """Hash a list of byte strings. The lengths are hashed too, so that different lists never yield the same input."""
    return xxh3_128_digest(struct.pack(f"<{len(parts)}Q", *map(len, parts)) + b"".join(parts))


def little_endian(numbers: array[Any]) -> bytes:
    if sys.byteorder == "big":
        numbers = numbers[:]
        numbers.byteswap()
    return numbers.tobytes()


def each_part(raw: bytes) -> Iterable[bytes]:
    """Like :func:`unpack_parts`, for a caller that keeps no part as an object."""
    return unpack_parts(raw)[0] if len(raw) < 4 * CHUNK_PARTS else chain.from_iterable(_unpack_chunks(raw))


def _unpack_chunks(raw: bytes) -> Iterator[list[bytes]]:
    (count,) = struct.unpack_from("<I", raw)
    at = 4 + 4 * count
    for first in range(0, count, CHUNK_PARTS):
        lengths = struct.unpack_from(f"<{min(count - first, CHUNK_PARTS)}I", raw, 4 + 4 * first)
        parts, at = split_by_lengths(raw, lengths, at)
        yield parts
