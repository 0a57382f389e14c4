"""Packs a list of byte strings into one for snapshots: the count, each length, then the contents.

A short element takes many times its size as an object, so a large collection is processed in chunks.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from io import BytesIO
from itertools import accumulate, chain, islice, pairwise, takewhile
from typing import Any, Final

CHUNK_PARTS: Final = 1024
PIECE_BYTES: Final = 256 * 1024
_LONG_BYTES: Final = 256


def pack_parts(parts: Iterable[bytes | bytearray], /) -> bytes:
    """Serialize a list of byte strings."""
    if len(chunk := [*islice(rest := iter(parts), CHUNK_PARTS)]) < CHUNK_PARTS:
        return b"".join([struct.pack(f"<I{len(chunk)}I", len(chunk), *map(len, chunk)), *chunk])
    head, packed = bytearray(4), BytesIO()  # which grows in place, and gives up its buffer without a copy
    while chunk:
        head += struct.pack(f"<{len(chunk)}I", *map(len, chunk))
        packed.writelines(_compacted(chunk))
        chunk = [*islice(rest, CHUNK_PARTS)]
    struct.pack_into("<I", head, 0, len(head) // 4 - 1)
    packed.write(head)
    with packed.getbuffer() as view:  # the lengths come first
        view[len(head) :] = view[: -len(head)]
        view[: len(head)] = head
    return packed.getvalue()


def compacted(parts: Iterable[bytes]) -> Iterator[bytes]:
    """Yield fewer byte strings with the same concatenation."""
    rest = iter(parts)
    while chunk := [*islice(rest, CHUNK_PARTS)]:
        yield from _compacted(chunk)


def _compacted(chunk: list[Any]) -> list[bytes]:
    """Join short parts. Long ones are shared with their collection."""
    return [b"".join(chunk)] if sum(map(len, chunk)) < _LONG_BYTES * len(chunk) else chunk


def unpack_parts(raw: bytes, /) -> tuple[list[bytes], int]:
    """Deserialize the output of :func:`pack_parts`. Return the byte strings and the offset at which they end."""
    (count,) = struct.unpack_from("<I", raw)
    lengths = struct.unpack_from(f"<{count}I", raw, 4)
    return split_by_lengths(raw, lengths, 4 + 4 * count)


def split_by_lengths(raw: bytes, lengths: Iterable[int], start: int) -> tuple[list[bytes], int]:
    """Split ``raw`` from ``start`` into slices of the given lengths. Return the slices and their end offset.

    Raises ValueError if the lengths run past the end of ``raw``.
    """
    ends = list(accumulate(lengths, initial=start))
    if ends[-1] > len(raw):
        raise ValueError("lengths run over the end of a frame")
    return [raw[a:b] for a, b in pairwise(ends)], ends[-1]


def pack_pieces(*columns: Iterable[bytes]) -> Iterator[bytes]:
    """Yield columns of equal length in pieces. Each has one row, or up to CHUNK_PARTS rows of up to PIECE_BYTES in all."""
    rests, chunk = [*map(iter, columns)], [list[bytes]() for _ in columns]
    while (chunk := [[*kept, *islice(rest, CHUNK_PARTS - len(kept))] for kept, rest in zip(chunk, rests, strict=True)])[
        0
    ]:
        sizes = accumulate(map(sum, zip(*[map(len, column) for column in chunk], strict=True)))
        count = len([*takewhile(PIECE_BYTES.__ge__, sizes)]) or 1
        yield pack_parts(chain(*[column[:count] for column in chunk]))
        chunk = [column[count:] for column in chunk]


def unpack_rows(piece: bytes, width: int) -> list[list[bytes]]:
    """Return the columns in a piece from :func:`pack_pieces`."""
    parts, end = unpack_parts(piece)
    rows, rest = divmod(len(parts), width)
    if rest or end != len(piece):
        raise ValueError("a piece of a large value has an incomplete row")
    return [parts[number * rows : (number + 1) * rows] for number in range(width)]
