"""The inner loops of BITCOUNT and BITOP, in Python."""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterator
from functools import partial, reduce
from typing import Final, TypeAlias

CHUNK_BYTES: Final = 1 << 16
"""The number of bytes processed at a time. A chunk fits in the CPU cache, and other threads can run between chunks."""

_INVERSE: Final = bytes(range(255, -1, -1))

_Operator: TypeAlias = Callable[[Iterator[int]], int]
"""Combines the corresponding chunks of all source strings."""


def _any_of(chunks: Iterator[int]) -> int:
    return reduce(operator.or_, chunks)


def _exactly_one(chunks: Iterator[int]) -> int:
    seen = repeated = 0
    for chunk in chunks:
        repeated |= seen & chunk
        seen |= chunk
    return seen & ~repeated


_OPERATORS: Final[dict[bytes, _Operator]] = {
    b"DIFF": lambda chunks: next(chunks) & ~_any_of(chunks),
    b"DIFF1": lambda chunks: ~next(chunks) & _any_of(chunks),
    b"ANDOR": lambda chunks: next(chunks) & _any_of(chunks),
    b"AND": partial(reduce, operator.and_),
    b"OR": _any_of,
    b"XOR": partial(reduce, operator.xor),
    b"ONE": _exactly_one,
}


def count_bits(value: bytes, start: int, stop: int, /) -> int:
    """Count the set bits in the bytes from ``start`` to ``stop``, exclusive, which must be within the string."""
    parts = (value[at : min(at + CHUNK_BYTES, stop)] for at in range(start, stop, CHUNK_BYTES))
    return sum(int.from_bytes(part, "little").bit_count() for part in parts)


def combine_bits(name: bytes, values: list[bytes], /) -> bytes:
    """Combine strings with an operator of BITOP, padding the shorter strings with zeros."""
    size = max(map(len, values))
    starts = range(0, size, CHUNK_BYTES)
    if name == b"NOT":
        return b"".join(values[0][at : at + CHUNK_BYTES].translate(_INVERSE) for at in starts)
    found: list[bytes] = []
    for at in starts:
        joined = _OPERATORS[name](int.from_bytes(value[at : at + CHUNK_BYTES], "little") for value in values)
        found.append(joined.to_bytes(min(CHUNK_BYTES, size - at), "little"))
    return b"".join(found)
