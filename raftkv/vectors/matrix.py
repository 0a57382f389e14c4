"""The vectors of a search index's field, and the exact search among them.

The exact distances (:mod:`raftkv.vectors.distances`) are slow, so a search first *screens* the vectors: BLAS estimates
every distance, and only the vectors that the estimate's error bound cannot rule out are measured. Which vectors those
are depends on the processor, but they always include the result, so the result does not.

A float32 dot product of D terms, added in any order, is off by at most about ``D * 2**-24 * |x| * |y|`` (Higham,
*Accuracy and Stability of Numerical Algorithms*, section 3.1). The bound used here is over twice that, which also covers
the norms, the rounding of the exact distance, and underflow for the norms that are screened.
"""

from __future__ import annotations

import math
from array import array
from collections.abc import Container, Iterable, Sequence
from typing import TYPE_CHECKING, Any, Final

from raftkv.vectors import distances
from raftkv.vectors.layout import Space
from raftkv.vectors.table import Name, Row, Table

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

    from raftkv.vectors.graph import Graph

_SQUARE_MIN, _SQUARE_MAX = 1e-24, 1e24
"""The squared norms between which a dot product neither overflows nor loses accuracy by underflow."""
_UNSCREENED_MAX: Final = 32
"""Up to this many vectors, measuring all is as fast as screening."""
_BLOCK_ITEMS: Final = 64 * 1024
_WIDENING: Final = 8
_QUANTIZED_DIMENSIONS_MIN: Final = 128
"""With fewer dimensions, neighbours are too close for a graph of rounded vectors to tell them apart."""
_HALF_SCALE: Final = 2.0**112
"""Corrects for the different exponent biases of FLOAT16 and float32."""
_INT8_MAX: Final = 127
_GRAPH_METRICS: Final = {"L2": "l2sq", "IP": "ip", "COSINE": "cos"}


class Matrix(Table):
    """Valid vectors of one type and size. A key's distance is that of its nearest vector."""

    def __init__(self, kind: str, dimensions: int, metric: str, links: int) -> None:
        super().__init__(dimensions * distances.ITEM_BYTES[kind])
        self._kind, self._dimensions = kind, dimensions
        self._normalizes = distances.is_normalized(kind, metric)
        self._metric = "IP" if self._normalizes else metric
        self._squares = array("d")
        """The squared norm of each row, or NaN if the row cannot be screened."""
        self.graphs: list[Graph] = []
        """As :attr:`VectorSet.graphs`."""
        self.space = Space(_GRAPH_METRICS[metric], _graph_scalar(kind, dimensions, metric), dimensions, links)

    def prepared(self, vector: bytes) -> bytes:
        """Return a vector in the form that the other methods take."""
        return distances.normalized(vector, self._kind) if self._normalizes else vector

    def _append(self, name: Name, row: Row, content: bytes) -> None:
        self._squares.append(_square(distances.items(content, self._kind)))
        super()._append(name, row, content)
        for graph in self.graphs:
            graph.pending[name] = row

    def _remove(self, name: Name) -> None:
        self._squares[self.records[name].at] = self._squares[-1]
        self._squares.pop()
        super()._remove(name)
        for graph in self.graphs:
            graph.pending.pop(name, None)

    def graph_rows(self, records: Sequence[Row]) -> NDArray[Any]:
        """Return the vectors of some rows as the graph takes them."""
        return self.in_space(b"".join(self.read(records)))

    def in_space(self, vectors: bytes) -> NDArray[Any]:
        """Return consecutive vectors as the graph takes them."""
        import numpy as np

        rows = distances.items(vectors, self._kind).reshape(-1, self._dimensions)
        if self.space.metric == "cos":  # a cosine does not depend on the scale
            peaks = np.abs(rows).max(axis=1, keepdims=True)
            rows = rows / (peaks + (peaks == 0)) * _INT8_MAX
        return np.rint(rows).astype(np.int8) if self.space.scalar == "i8" else rows

    def measure(self, query: bytes, keys: Iterable[bytes]) -> dict[bytes, float]:
        """Return the exact distance of each of these keys that has a vector."""
        rows, found = self.rows_of(keys), dict[bytes, float]()
        step = max(1, 16 * _BLOCK_ITEMS // self._dimensions)
        for start in range(0, len(rows), step):
            batch = rows[start : start + step]
            measured = distances.distances(query, self.read(batch), self._kind, self._metric)
            for row, distance in zip(batch, measured, strict=True):
                if distance < found.get(row.key, math.inf):
                    found[row.key] = distance
        return found

    def screen(
        self, query: bytes, rows: list[Row], keys: Container[bytes] | None, count: int | None, radius: float
    ) -> set[bytes]:
        """Return keys of ``rows`` that are in ``keys``, among them the ``count`` nearest, or else all within ``radius``."""
        import numpy as np

        if len(rows) > _UNSCREENED_MAX:
            low, high = self._bounds(query, rows)
            limit = radius if count is None else _cutoff(rows, high, keys, count)
            rows = [rows[at] for at in np.flatnonzero(~(low > limit)).tolist()]
        return {row.key for row in rows if keys is None or row.key in keys}

    def _bounds(self, query: bytes, rows: list[Row]) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
        """Return a lower and an upper bound of each row's exact distance. Both are NaN if nothing is known."""
        import numpy as np

        target = distances.items(query, self._kind)
        positions = None if rows is self.rows else np.array([row.at for row in rows])
        square, slack = _square(target), (self._dimensions + 8) * 2.0**-23
        squares = np.array(self._squares) if positions is None else np.frombuffer(self._squares)[positions]
        with np.errstate(all="ignore"):
            dots = self._dots(target, positions)
            if self._metric == "L2":
                squares += square
                estimates, errors = squares - 2 * dots, slack * squares
            elif self._metric == "IP":
                estimates, errors = 1 - dots, slack * (np.sqrt(squares * square) + 1)
            else:
                estimates, errors = 1 - dots / np.maximum(np.sqrt(squares * square), _SQUARE_MIN), np.float64(slack)
            return estimates - errors, estimates + errors

    def _dots(self, target: NDArray[Any], positions: NDArray[np.intp] | None) -> NDArray[np.float64]:
        import numpy as np

        stored = np.frombuffer(self.buffer, np.uint8).reshape(-1, self.row_bytes)
        dots = np.empty(len(stored if positions is None else positions))
        is_in_place = positions is None and target.nbytes == self.row_bytes
        step = len(dots) if is_in_place else max(1, _BLOCK_ITEMS // self._dimensions)
        for start in range(0, len(dots), step):
            part = slice(start, start + step)
            block = stored[part] if positions is None else stored.take(positions[part], axis=0)
            if self._kind == "FLOAT16":
                dots[part] = _widened_halves(block) @ (target * _HALF_SCALE)
            else:
                dots[part] = distances.items(block, self._kind).reshape(-1, self._dimensions) @ target
        return dots


def _graph_scalar(kind: str, dimensions: int, metric: str) -> str:
    """Return the type of a graph's numbers. The smaller it is, the faster the graph."""
    is_quantized = dimensions >= _QUANTIZED_DIMENSIONS_MIN
    if (is_quantized and metric == "COSINE") or (kind == "INT8" and metric == "L2"):
        return "i8"
    return "f64" if kind == "FLOAT64" else "bf16" if is_quantized else "f32"


def _widened_halves(block: NDArray[np.uint8]) -> NDArray[np.float32]:
    """Return finite FLOAT16 numbers as float32, divided by ``_HALF_SCALE``. NumPy's own conversion is much slower."""
    import numpy as np

    bits: NDArray[np.int32] = np.left_shift(block.view("<i2"), 13, dtype=np.int32)
    bits &= ~0x70000000  # the copies of the sign
    return bits.view(np.float32)


def _square(vector: NDArray[Any]) -> float:
    import numpy as np

    wide = vector.astype(np.float64)
    with np.errstate(all="ignore"):
        square = float(wide.dot(wide))
    return square if _SQUARE_MIN <= square <= _SQUARE_MAX or not vector.any() else math.nan


def _cutoff(rows: list[Row], high: NDArray[np.float64], keys: Container[bytes] | None, count: int) -> float:
    """Return a distance within which at least ``count`` of ``keys`` lie, given an upper bound for each row."""
    import numpy as np

    taken = count if keys is None else _WIDENING * count
    while taken < len(rows):
        lowest, seen = np.argpartition(high, taken)[:taken], set()
        for at in lowest[high[lowest].argsort()].tolist():
            if keys is None or rows[at].key in keys:
                seen.add(rows[at].key)
                if len(seen) == count:
                    return float(high[at])
        taken *= _WIDENING
    return math.inf
