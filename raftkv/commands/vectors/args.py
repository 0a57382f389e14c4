"""The arguments that several vector set commands share."""

from __future__ import annotations

import re
from typing import Final

from raftkv.commands.args import parse_float, parse_int
from raftkv.commands.registry import Argv, Context
from raftkv.errors import CommandError, LimitError, RefusedError
from raftkv.vectors.distances import pack
from raftkv.vectors.layout import DIMENSIONS_MAX, Layout
from raftkv.vectors.vector_set import VectorSet

GROUP: Final = "vectorset"
_INVALID_VECTOR: Final = "invalid vector specification"
_EFFORT_MAX: Final = 1_000_000
_NOT_DECIMAL: Final = re.compile(rb"[^0-9.eE+-]")


def vector_set(ctx: Context, key: bytes) -> VectorSet | None:
    """Return the set at ``key``, or None if the key is missing. Raises WrongTypeError."""
    found: VectorSet | None = ctx.db.typed(key, VectorSet)
    return found


def parse_vector(argv: Argv) -> tuple[bytes, int]:
    """Parse the ``FP32 blob`` or ``VALUES count value ...`` after the key. Return the vector as float32 numbers, and
    the index of the next argument.
    """
    form = argv[2].upper()
    if form == b"REDUCE":
        raise RefusedError("REDUCE is not supported: reduce the dimensions before sending the vectors")
    if form == b"FP32" and argv[3] and len(argv[3]) % 4 == 0:
        _check_dimensions(len(argv[3]) // 4)
        return argv[3], 4
    if form == b"VALUES":
        end = 4 + parse_int(argv[3], _INVALID_VECTOR, low=1, high=len(argv) - 4)
        _check_dimensions(end - 4)
        blob = pack(_parse_numbers(argv[4:end]), "FLOAT32")
        if blob is not None:
            return blob, end
    raise CommandError(_INVALID_VECTOR)


def _check_dimensions(count: int) -> None:
    if count > DIMENSIONS_MAX:
        raise LimitError(f"{_INVALID_VECTOR}: a vector has at most {DIMENSIONS_MAX} dimensions, not {count}")


def _parse_numbers(words: Argv) -> list[float]:
    if _NOT_DECIMAL.search(b"".join(words)):
        return [parse_float(word, _INVALID_VECTOR) for word in words]
    try:
        return list(map(float, words))  # several times faster
    except ValueError:
        raise CommandError(_INVALID_VECTOR) from None


def to_record(layout: Layout, blob: bytes) -> bytes:
    """Return the record of a float32 vector. Raises CommandError if a set with this layout cannot hold it."""
    from raftkv.vectors.records import encode

    if len(blob) != 4 * layout.dimensions:
        raise CommandError(f"Vector dimension mismatch - got {len(blob) // 4} but set has {layout.dimensions}")
    record = encode(layout, blob)
    if record is None:
        raise CommandError(f"{_INVALID_VECTOR}: the components and the norm must be finite 32-bit floats")
    return record


def parse_effort(word: bytes) -> int:
    """Parse the value of the option EF."""
    return parse_int(word, "invalid EF", low=1, high=_EFFORT_MAX)
