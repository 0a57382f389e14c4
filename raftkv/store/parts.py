"""Packs a list of byte strings into one for snapshots: the count, each length, then the contents.

A short element takes many times its size as an object, so a large collection is processed in chunks.
"""

from __future__ import annotations

import struct
import sys
from array import array
from collections.abc import Iterable, Iterator, Sequence
from io import BytesIO
from itertools import accumulate, chain, islice, pairwise
from typing import Any, Final

from xxhash import xxh3_128_digest

from raftkv.errors import InvariantError

CHUNK_PARTS: Final = 1024
_LONG_BYTES: Final = 256


def corrupt_snapshot(what: str) -> InvariantError:
    """Return the error for corrupt snapshot data."""
    return InvariantError(f"snapshot data is damaged: {what}. Restore this node from a peer or an older snapshot")


def pack_parts(parts: Iterable[bytes | bytearray], suffix: bytes = b"") -> bytes:
    """Serialize a list of byte strings, followed by ``suffix``."""
    if len(chunk := [*islice(rest := iter(parts), CHUNK_PARTS)]) < CHUNK_PARTS:
        return b"".join([struct.pack(f"<I{len(chunk)}I", len(chunk), *map(len, chunk)), *chunk, suffix])
    head, packed = bytearray(4), BytesIO()  # which grows in place, and gives up its buffer without a copy
    while chunk:
        head += struct.pack(f"<{len(chunk)}I", *map(len, chunk))
        packed.writelines(_compacted(chunk))
        chunk = [*islice(rest, CHUNK_PARTS)]
    struct.pack_into("<I", head, 0, len(head) // 4 - 1)
    packed.writelines((suffix, head))
    with packed.getbuffer() as view:  # the lengths come first
        view[len(head) :] = view[: -len(head)]
        view[: len(head)] = head
    return packed.getvalue()


def hash_parts(parts: Sequence[bytes]) -> bytes:
    """Hash a list of byte strings. The lengths are hashed too, so that different lists never yield the same input."""
    return xxh3_128_digest(struct.pack(f"<{len(parts)}Q", *map(len, parts)) + b"".join(parts))


def little_endian(numbers: array[Any]) -> bytes:
    if sys.byteorder == "big":
        numbers = numbers[:]
        numbers.byteswap()
    return numbers.tobytes()


def compacted(parts: Iterable[bytes]) -> Iterator[bytes]:
    """Yield fewer byte strings with the same concatenation."""
    rest = iter(parts)
    while chunk := [*islice(rest, CHUNK_PARTS)]:
        yield from _compacted(chunk)


def _compacted(chunk: list[Any]) -> list[bytes]:
    """Join short parts. Long ones are shared with their collection."""
    return [b"".join(chunk)] if sum(map(len, chunk)) < _LONG_BYTES * len(chunk) else chunk


def unpack_parts(raw: bytes) -> tuple[list[bytes], int]:
    """Deserialize the output of :func:`pack_parts`. Return the byte strings and the offset at which they end."""
    (count,) = struct.unpack_from("<I", raw)
    lengths = struct.unpack_from(f"<{count}I", raw, 4)
    return split_by_lengths(raw, lengths, 4 + 4 * count)


def each_part(raw: bytes) -> Iterable[bytes]:
    """Like :func:`unpack_parts`, for a caller that keeps no part as an object."""
    return unpack_parts(raw)[0] if len(raw) < 4 * CHUNK_PARTS else chain.from_iterable(_unpack_chunks(raw))


def suffix_of(raw: bytes) -> memoryview:
    """Return the suffix that was given to :func:`pack_parts`."""
    (count,), view = struct.unpack_from("<I", raw), memoryview(raw)
    return view[4 + 4 * count + sum(chain.from_iterable(struct.iter_unpack("<I", view[4 : 4 + 4 * count]))) :]


def _unpack_chunks(raw: bytes) -> Iterator[list[bytes]]:
    (count,) = struct.unpack_from("<I", raw)
    at = 4 + 4 * count
    for first in range(0, count, CHUNK_PARTS):
        lengths = struct.unpack_from(f"<{min(count - first, CHUNK_PARTS)}I", raw, 4 + 4 * first)
        parts, at = split_by_lengths(raw, lengths, at)
        yield parts


def split_by_lengths(raw: bytes, lengths: Iterable[int], start: int) -> tuple[list[bytes], int]:
    """Split ``raw`` from ``start`` into slices of the given lengths. Return the slices and their end offset.

    Raises InvariantError if the lengths run past the end of ``raw``.
    """
    ends = list(accumulate(lengths, initial=start))
    if ends[-1] > len(raw):
        raise corrupt_snapshot("lengths run over the end of a frame")
    return [raw[a:b] for a, b in pairwise(ends)], ends[-1]
