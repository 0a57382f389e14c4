"""A merging t-digest (Dunning and Ertl, 2019).

Observations collect in a buffer behind the sorted centroids. When it is full, all are sorted and neighbours are merged,
as far as the scale function allows, which keeps the centroids small near both ends of the distribution.

Redis also merges the buffer for each query. A read must not change replicated state, so here it merges a copy.
"""

from __future__ import annotations

import math
import struct
import sys
from array import array
from collections.abc import Sequence
from itertools import pairwise
from operator import delitem, itemgetter
from typing import Final, Self

from raftkv.store.probabilistic.distribution import Distribution
from raftkv.store.probabilistic.sketch import LOGARITHM_STEPS, Sketch, logarithm, require
from raftkv.util.undo import UndoLog
from raftkv.work import WorkBudget

COMPRESSION_MAX: Final = 100_000
NODE_BYTES: Final = 16
_WEIGHT_MAX: Final = 2**62
_MERGE_STEPS: Final = 4
"""The work of sorting and merging, for each node."""
_HEADER: Final = struct.Struct("<IIIQdd")


def capacity_for(compression: int) -> int:
    """Return the number of centroids and buffered observations that a digest has room for."""
    return 6 * compression + 10


class TDigest(Sketch):
    """Estimates the quantiles of a stream of numbers, most precisely near 0 and 1."""

    __slots__ = ("_view", "compression", "compressions", "high", "low", "means", "merged", "weight", "weights")

    def __init__(self, compression: int) -> None:
        """Create an empty digest. Raises ValueError."""
        super().__init__()
        require(0 < compression <= COMPRESSION_MAX, f"its compression is not between 1 and {COMPRESSION_MAX}")
        self.compression = compression
        self._size += 400 + NODE_BYTES * capacity_for(compression)
        self.reset()

    def reset(self) -> None:
        """Forget all observations."""
        self.means, self.weights = array("d"), array("q")
        self.merged = 0
        """The number of leading nodes that are centroids. The others are the buffer."""
        self.weight = self.compressions = 0
        self.low, self.high = sys.float_info.max, -sys.float_info.max
        self._view: Distribution | None = None

    def load(self, nodes: Sequence[tuple[float, int]], merged: int, compressions: int, low: float, high: float) -> None:
        """Fill an empty digest with decoded state. Raises ValueError."""
        require(merged <= len(nodes) <= capacity_for(self.compression), "it has too many nodes")
        require(all(math.isfinite(mean) and weight > 0 for mean, weight in nodes), "a centroid is invalid")
        require(all(left[0] <= right[0] for left, right in pairwise(nodes[:merged])), "its centroids are not sorted")
        self.weight = sum(weight for _, weight in nodes)
        require(max(self.weight, compressions) <= _WEIGHT_MAX, "its counts are invalid")
        if nodes:
            require(-math.inf < low <= high < math.inf, "its range is invalid")
            self.low, self.high = low, high
        self.means, self.weights = array("d", [node[0] for node in nodes]), array("q", [node[1] for node in nodes])
        self.merged, self.compressions = merged, compressions

    def header(self) -> bytes:
        count = len(self.means)
        fields = _HEADER.pack(self.compression, count, self.merged, self.compressions, self.low, self.high)
        return fields + struct.pack(f"<{count}d{count}q", *self.means, *self.weights)

    @classmethod
    def from_header(cls, header: bytes) -> Self:
        compression, count, *state = _HEADER.unpack_from(header)
        numbers = struct.unpack(f"<{count}d{count}q", header[_HEADER.size :])
        value = cls(compression)
        value.load(list(zip(numbers[:count], numbers[count:], strict=True)), *state)
        return value

    def copy(self) -> Self:
        other = super().copy()
        other.means, other.weights = self.means[:], self.weights[:]
        return other

    def save(self, log: UndoLog) -> bool:
        added = slice(len(self.means), None)  # the arrays are only ever appended to or replaced
        log += (delitem, self.means, added), (delitem, self.weights, added)
        return super().save(log)

    @property
    def merge_steps(self) -> int:
        """The work of merging the buffer. It does not depend on whether this replica has the result cached."""
        return LOGARITHM_STEPS + _MERGE_STEPS * len(self.means)

    def distribution(self) -> Distribution:
        """Return the centroids with the buffer merged in, without changing the digest."""
        if self._view is None:
            nodes = (self.means[:], self.weights[:]) if self.merged == len(self.means) else self._centroids()
            self._view = Distribution(*nodes, self.low, self.high)
        return self._view

    @property
    def _room(self) -> int:
        """The number of nodes that can be added without a merge."""
        return capacity_for(self.compression) - 1 - len(self.means)

    def add(self, means: Sequence[float], weights: Sequence[int], work: WorkBudget) -> None:
        """Add weighted values. Raises OverflowError or CommandError, with nothing changed."""
        work.spend(len(means))
        if self.weight + sum(weights) > _WEIGHT_MAX:
            raise OverflowError
        draft, at = self if len(means) <= self._room else self.copy(), 0  # a merge may fail
        while at < len(means):
            if draft._room <= 0:
                work.spend(draft.merge_steps)
                draft._compress()
            if draft._room < 0:
                raise OverflowError
            end = at + max(draft._room, 1)
            draft.means.extend(means[at:end])
            draft.weights.extend(weights[at:end])
            draft.weight += sum(weights[at:end])
            at = end
        self.means, self.weights, self.weight = draft.means, draft.weights, draft.weight
        self.merged, self.compressions, self._view = draft.merged, draft.compressions, None
        self.low, self.high = min([self.low, *means]), max([self.high, *means])

    def absorb(self, other: TDigest, work: WorkBudget) -> None:
        """Add the observations of another digest. Raises OverflowError or CommandError."""
        work.spend(self.merge_steps + other.merge_steps)
        self._compress()
        source = other.distribution()
        self.add(source.means, source.weights, work)
        self.low, self.high = min(self.low, other.low), max(self.high, other.high)

    def compressed(self) -> Self:
        """Return a copy whose buffer is merged into its centroids."""
        other = self.copy()
        other._compress()
        return other

    def _compress(self) -> None:
        if self.merged < len(self.means):
            self.means, self.weights = self._centroids()
            self.merged, self.compressions = len(self.means), min(self.compressions + 1, _WEIGHT_MAX)

    def _centroids(self) -> tuple[array[float], array[int]]:
        nodes = iter(sorted(zip(self.means, self.weights, strict=True), key=itemgetter(0)))
        total = float(self.weight)
        scale = self.compression / (2 * math.pi * total * logarithm(total)) if total > 1 else 0.0
        means, weights = array("d"), array("q")
        (mean, weight), before, limit = next(nodes), 0, 0.0
        for next_mean, next_weight in nodes:
            joint = weight + next_weight
            size, end = joint * scale, (before + joint) / total
            if size <= limit and size <= end * (1 - end):
                moved = mean + (next_mean - mean) * next_weight / joint
                if not math.isfinite(moved):
                    moved = max(mean, mean * (weight / joint) + next_mean * (next_weight / joint))
                mean, weight = min(moved, next_mean), joint
            else:
                means.append(mean)
                weights.append(weight)
                before += weight
                mean, weight, limit = next_mean, next_weight, before / total * (1 - before / total)
        means.append(mean)
        weights.append(weight)
        return means, weights
