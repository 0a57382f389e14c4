"""The estimates that follow from the centroids of a t-digest.

Half of a centroid's weight lies on each side of its mean, and values between two means are interpolated. A centroid of
weight 1 is an exact observation, as are the minimum and the maximum, so their weight is not spread out.
"""

from __future__ import annotations

import math
from array import array
from bisect import bisect_left, bisect_right
from itertools import accumulate


def _share(low: float, value: float, high: float) -> float:
    """Return how far ``value`` is from ``low`` to a greater ``high``."""
    if math.isinf(high - low):
        return (value / 2 - low / 2) / (high / 2 - low / 2)
    return (value - low) / (high - low)


def _between(low: float, low_weight: float, high: float, high_weight: float) -> float:
    """Return the weighted mean of two ordered values."""
    total = low_weight + high_weight
    if total <= 0:  # only through rounding, at weights above 2**53
        return low
    mean = (low * low_weight + high * high_weight) / total
    if not math.isfinite(mean):
        mean = low * (low_weight / total) + high * (high_weight / total)
    return max(low, min(mean, high))


class Distribution:
    """Sorted centroids, with the smallest and the largest observation. Estimates need at least one centroid."""

    __slots__ = ("_before", "high", "low", "means", "total", "weights")

    def __init__(self, means: array[float], weights: array[int], low: float, high: float) -> None:
        self.means, self.weights, self.low, self.high = means, weights, low, high
        self._before = array("q", accumulate(weights, initial=0))
        self.total = self._before[-1]

    def _middle(self, node: int) -> float:
        """Return the weight below a centroid's mean."""
        return self._before[node] + self.weights[node] / 2

    def quantile(self, fraction: float) -> float:
        """Return the value below which a fraction of the observations lie."""
        means, weights, total = self.means, self.weights, self.total
        rank = fraction * total
        if len(means) == 1:
            return means[0]
        if rank < 1:
            return self.low
        if rank > total - 1:
            return self.high
        if rank < weights[0] / 2:
            return _between(self.low, weights[0] / 2 - rank, means[0], rank - 1)
        if weights[-1] > 1 and total - rank <= weights[-1] / 2:
            above = total - rank
            return self.high if above <= 1 else _between(means[-1], above - 1, self.high, weights[-1] / 2 - above)
        right = bisect_right(range(len(means)), rank, 1, len(means) - 1, key=self._middle)
        left = right - 1
        past, short = rank - self._middle(left), self._middle(right) - rank
        if weights[left] == 1 and past < 0.5:
            return means[left]
        if weights[right] == 1 and short <= 0.5:
            return means[right]
        return _between(means[left], short - (weights[right] == 1) / 2, means[right], past - (weights[left] == 1) / 2)

    def cdf(self, value: float) -> float:
        """Return the fraction of the observations that are below a value, counting half of those that equal it."""
        means, weights, total = self.means, self.weights, self.total
        if not self.low <= value <= self.high:
            return float(value > self.high)
        if len(means) == 1:
            return 0.5
        if value < means[0]:
            return (0.5 if value == self.low else 1 + _share(self.low, value, means[0]) * (weights[0] / 2 - 1)) / total
        if value > means[-1]:
            share = _share(-self.high, -value, -means[-1])
            return 1 - (0.5 if value == self.high else 1 + share * (weights[-1] / 2 - 1)) / total
        right = bisect_left(means, value)
        if means[right] == value:
            if right == len(means) - 1:
                return 1 - 0.5 / total
            return (self._before[right] + self._before[bisect_right(means, value)]) / 2 / total
        left = right - 1
        start = self._middle(left) + (weights[left] == 1) / 2
        end = self._middle(right) - (weights[right] == 1) / 2
        return (start + (end - start) * _share(means[left], value, means[right])) / total

    def trimmed_mean(self, low_cut: float, high_cut: float) -> float:
        """Return the mean of the observations between two quantiles."""
        if len(self.means) == 1:
            return self.means[0]
        first, last = math.floor(self.total * low_cut), math.ceil(self.total * high_cut)
        weighted, count = 0.0, 0
        for mean, weight, before in zip(self.means, self.weights, self._before, strict=False):
            if before >= last:
                break
            taken = min(last - before, weight - min(max(first - before, 0), weight))
            weighted, count = weighted + mean * taken, count + taken
        return weighted / count if count else math.nan
