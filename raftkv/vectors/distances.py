"""Distances between the vectors of search indexes. A vector is a string of little-endian numbers.

The results are identical on every machine. BLAS and ``numpy.sum`` choose their order of addition by processor, so
this module uses only elementwise operations, which IEEE 754 defines exactly.
"""

from __future__ import annotations

import struct
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

ITEM_BYTES: Final = {"FLOAT32": 4, "FLOAT64": 8, "FLOAT16": 2, "BFLOAT16": 2, "INT8": 1, "UINT8": 1}
METRICS: Final = ("L2", "IP", "COSINE")
DIMENSIONS_MAX: Final = 32_768

_CODES: Final = {"FLOAT32": "f", "FLOAT64": "d", "FLOAT16": "e", "BFLOAT16": "H", "INT8": "b", "UINT8": "B"}
_FLOAT32_MAX: Final = float.fromhex("0x1.fffffep127")
_BLOCK_ITEMS: Final = 24 * 1024
"""The numbers that are processed at once, so that intermediate results stay in the processor's cache."""


def items(buffer: Any, kind: str) -> NDArray[Any]:
    """Return the numbers of type ``kind`` in a buffer: as float64 for FLOAT64, and otherwise as float32."""
    import numpy as np

    stored = np.frombuffer(buffer, "<" + _CODES[kind])
    if kind == "BFLOAT16":  # the upper half of a float32
        bits: NDArray[np.uint32] = np.left_shift(stored, 16, dtype=np.uint32)
        return bits.view(np.float32)
    return stored if kind == "FLOAT64" else stored.astype(np.float32, copy=False)


def is_valid(blob: bytes, kind: str, dimensions: int) -> bool:
    """Return whether ``blob`` consists of ``dimensions`` finite numbers of type ``kind``."""
    import numpy as np

    return len(blob) == dimensions * ITEM_BYTES[kind] and bool(np.isfinite(items(blob, kind)).all())


def pack(numbers: Sequence[float], kind: str) -> bytes | None:
    """Return ``numbers`` as a vector, or None if one of them is not a finite number of type ``kind``."""
    is_short = ITEM_BYTES[kind] == 2
    try:
        blob = struct.pack(f"<{len(numbers)}{'f' if is_short else _CODES[kind]}", *numbers)
    except (OverflowError, struct.error):
        return None
    if is_short and is_valid(blob, "FLOAT32", len(numbers)):
        blob = _shortened(items(blob, "FLOAT32"), kind)
    return blob if is_valid(blob, kind, len(numbers)) else None


def _shortened(numbers: NDArray[np.float32], kind: str) -> bytes:
    """Round finite numbers to a 16-bit type. As in Redis, BFLOAT16 rounds ties to even, and FLOAT16 away from zero."""
    import numpy as np

    bits = numbers.view(np.uint32)
    if kind == "BFLOAT16":
        return ((bits + 0x7FFF + (bits >> 16 & 1)) >> 16).astype("<u2").tobytes()
    with np.errstate(all="ignore"):
        return (bits | 1).view(np.float32).astype("<f2").tobytes()


def is_normalized(kind: str, metric: str) -> bool:
    """Return whether vectors are compared by IP after :func:`normalized`.

    Redis computes every cosine of floats in that way, but only with 16 bits is the rounding coarse enough to show.
    """
    return metric == "COSINE" and ITEM_BYTES[kind] == 2


def normalized(blob: bytes, kind: str) -> bytes:
    """Return a valid vector of a 16-bit type, scaled to length 1 unless it is zero."""
    import numpy as np

    numbers = items(blob, kind).astype(np.float64)
    norm = np.sqrt(_sums(numbers * numbers))
    return _shortened((numbers / norm).astype(np.float32), kind) if norm else blob


def distances(query: bytes, vectors: Sequence[bytes | bytearray], kind: str, metric: str) -> list[float]:
    """Return the distance from ``query`` to each vector. All must be valid and equally long.

    As in RediSearch, L2 is the squared Euclidean distance, IP is 1 minus the dot product, and COSINE is 1 minus the
    cosine. A zero vector has cosine 0. Results are rounded to float32 unless ``kind`` is FLOAT64, and one that
    overflows becomes the largest finite number.
    """
    import numpy as np

    dtype, largest = (np.float64, sys.float_info.max) if kind == "FLOAT64" else (np.float32, _FLOAT32_MAX)
    target = items(query, kind).astype(np.float64)[:, None]
    step = max(1, _BLOCK_ITEMS // target.size)
    found: list[float] = []
    with np.errstate(all="ignore"):
        for start in range(0, len(vectors), step):
            # With one vector per column, each addition in _sums covers contiguous memory.
            block = items(b"".join([query, *vectors[start : start + step]]), kind)
            columns = block.reshape(-1, target.size).T.astype(np.float64, order="C")
            if metric == "L2":
                columns -= target
                result = _sums(np.multiply(columns, columns, out=columns))
            elif metric == "IP":
                result = 1 - _sums(np.multiply(columns, target, out=columns))
            else:
                squares = _sums(columns * columns)
                norms = np.sqrt(squares * squares[0])
                cosines = np.where(norms > 0, _sums(np.multiply(columns, target, out=columns)) / norms, 0)
                result = 1 - np.minimum(np.maximum(cosines, -1), 1)
            found += np.maximum(np.fmin(result[1:], largest), -largest).astype(dtype).tolist()  # fmin replaces NaN
    return found


def _sums(columns: NDArray[np.float64]) -> Any:
    """Return the sums along the first axis, by adding its halves repeatedly. This overwrites ``columns``."""
    height = len(columns)
    while height > 1:
        half = height // 2
        upper = columns[:half]
        upper += columns[height - half : height]
        height -= half
    return columns[0]
