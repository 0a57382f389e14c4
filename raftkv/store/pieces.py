"""Helps the value types to save, load and hash a large value without holding a second copy of it.

A snapshot stores such a value as *pieces*, which its type makes with ``split`` and puts together with ``join``
(:class:`raftkv.store.value_types.base.ValueType`). A digest is the same whether or not its input was ever whole.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Collection, Generator, Iterable, Iterator
from dataclasses import dataclass
from itertools import chain, islice, pairwise
from typing import Any, Final, TypeAlias, TypeVar

from xxhash import xxh3_128, xxh3_128_digest

from raftkv.fast import plain_parts
from raftkv.store.parts import CHUNK_PARTS, compacted

T = TypeVar("T")

LARGE_BYTES: Final = 4 * 1024 * 1024
"""A value that takes more memory is large. Processing one whole takes up to eight times its size."""
PIECE_BYTES: Final = plain_parts.PIECE_BYTES
_SORTED_AT_ONCE: Final = 100_000
_RANGES: Final = 4
_SAMPLES: Final = 1024

Joining: TypeAlias = Generator[None, bytes, T]
"""Is sent the pieces of a value, and returns the value after the last. Corrupt pieces raise as in ``unpack``."""


def pack_rows(*columns: Iterable[bytes]) -> Iterator[bytes]:
    """Yield columns of equal length as pieces of some rows each, and then an empty piece."""
    yield from plain_parts.pack_pieces(*columns)
    yield b""


@dataclass(slots=True)
class LongPart:
    """A byte string that is generated anew each time it is read."""

    size: int
    chunks: Callable[[], Iterable[bytes]]

    def __len__(self) -> int:
        return self.size


Part: TypeAlias = bytes | LongPart


def joined(chunks: Callable[[], Iterable[bytes]]) -> Part:
    """Return the concatenation of what ``chunks`` generates, as ``bytes`` unless it is large."""
    kept, size = [], 0
    for chunk in chunks():
        size += len(chunk)
        if size <= LARGE_BYTES:
            kept.append(chunk)
    return b"".join(kept) if size <= LARGE_BYTES else LongPart(size, chunks)


def hash_generated(parts_of: Callable[[T], Iterable[Part]], value: T) -> bytes:
    """Return :func:`raftkv.store.parts.hash_parts` of ``parts_of(value)``, which is called twice if its result is large."""
    first: list[Any] = [*islice(rest := iter(parts_of(value)), CHUNK_PARTS)]
    if len(first) < CHUNK_PARTS and sum(lengths := [*map(len, first)]) <= LARGE_BYTES:
        return xxh3_128_digest(struct.pack(f"<{len(first)}Q", *lengths) + b"".join(first))
    hashed = xxh3_128()
    for chunk in _lengths_and_contents("Q", chain(first, rest), lambda: parts_of(value)):
        hashed.update(chunk)
    return hashed.digest()


def pack_generated(parts: Callable[[], Iterable[Part]]) -> Iterator[bytes]:
    """Yield :func:`pack_parts` of ``parts()`` in chunks."""
    yield struct.pack("<I", sum(map(len, _in_chunks(parts()))))
    yield from _lengths_and_contents("I", parts(), parts)


def _lengths_and_contents(code: str, parts: Iterable[Part], again: Callable[[], Iterable[Part]]) -> Iterator[bytes]:
    kept, size = list[bytes](), 0
    for chunk in _in_chunks(parts):
        lengths = [*map(len, chunk)]
        yield struct.pack(f"<{len(chunk)}{code}", *lengths)
        if (size := size + sum(lengths)) <= LARGE_BYTES:
            kept += compacted(chunk)
    for chunk in [kept] if size <= LARGE_BYTES else _in_chunks(again()):
        if LongPart in map(type, chunk):
            for part in chunk:
                yield from part.chunks() if type(part) is LongPart else (part,)
        else:
            yield from compacted(chunk)


def _in_chunks(parts: Iterable[Part]) -> Iterator[list[Any]]:
    rest = iter(parts)
    while chunk := [*islice(rest, CHUNK_PARTS)]:
        yield chunk


def in_order(names: Collection[bytes]) -> Iterable[bytes]:
    """Return distinct names in ascending order. Many are sorted one range at a time, since each becomes an object."""
    return sorted(names) if len(names) <= _SORTED_AT_ONCE else chain.from_iterable(_sorted_ranges(names))


def _sorted_ranges(names: Collection[bytes]) -> Iterator[list[bytes]]:
    sample = sorted(islice(names, 0, None, len(names) // _SAMPLES + 1))
    bounds = [b"", *(sample[len(sample) * number // _RANGES] for number in range(1, _RANGES))]
    for low, high in pairwise(bounds):
        yield sorted(name for name in names if low <= name < high)
    yield sorted(filter(bounds[-1].__le__, names))
