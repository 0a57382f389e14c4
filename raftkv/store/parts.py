"""Packs a list of byte strings into one for snapshots: the count, each length, then the contents."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from itertools import accumulate, pairwise

from xxhash import xxh3_128_digest

from raftkv.errors import InvariantError


def corrupt_snapshot(what: str) -> InvariantError:
    """Return the error for corrupt snapshot data."""
    return InvariantError(f"snapshot data is damaged: {what}. Restore this node from a peer or an older snapshot")


def pack_parts(parts: Sequence[bytes | bytearray]) -> bytes:
    """Serialize a list of byte strings."""
    return b"".join([struct.pack(f"<I{len(parts)}I", len(parts), *map(len, parts)), *parts])


def hash_parts(parts: list[bytes]) -> bytes:
    """Hash a list of byte strings. The lengths are hashed too, so that different lists never yield the same input."""
    lengths = struct.pack(f"<{len(parts)}Q", *map(len, parts))
    return xxh3_128_digest(lengths + b"".join(parts))


def unpack_parts(raw: bytes) -> tuple[list[bytes], int]:
    """Deserialize the output of :func:`pack_parts`. Return the byte strings and the offset at which they end."""
    (count,) = struct.unpack_from("<I", raw)
    lengths = struct.unpack_from(f"<{count}I", raw, 4)
    return split_by_lengths(raw, lengths, 4 + 4 * count)


def split_by_lengths(raw: bytes, lengths: Iterable[int], start: int) -> tuple[list[bytes], int]:
    """Split ``raw`` from ``start`` into slices of the given lengths. Return the slices and their end offset.

    Raises InvariantError if the lengths run past the end of ``raw``.
    """
    ends = list(accumulate(lengths, initial=start))
    if ends[-1] > len(raw):
        raise corrupt_snapshot("lengths run over the end of a frame")
    return [raw[a:b] for a, b in pairwise(ends)], ends[-1]
