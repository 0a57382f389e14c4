"""The open bucket of a compaction rule that was imported from Redis.

Redis keeps a running aggregate for that bucket, which the samples cannot always reproduce: retention may have removed
some of them, and others may be older than the rule.
"""

from __future__ import annotations

import math
from itertools import chain, pairwise
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from raftkv.store.timeseries.aggregation import reduce_values
from raftkv.store.timeseries.bucket_values import Items, derived, points_between, values_between
from raftkv.store.timeseries.samples import TIMESTAMP_MAX, Samples

NAN_COUNTERS: Final = ("countnan", "countall")
"""The aggregators that count NaN. Their partial buckets need cluster version 11."""
_NUMBER_COUNTS: Final = {
    **dict.fromkeys(("count", *NAN_COUNTERS), 0),
    "sum": 1,
    "first": 1,
    "last": 1,
    "avg": 1,
    "twa": 3,
    **dict.fromkeys(("min", "max", "range", "std.p", "std.s", "var.p", "var.s"), 2),
}


class PartialBucket(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """Stands for the samples of a bucket up to a timestamp. It is part of the packed form of a series."""

    until: Annotated[int, Meta(ge=0, le=TIMESTAMP_MAX)]
    count: Annotated[int, Meta(ge=0, le=TIMESTAMP_MAX)]
    """The number of samples that the rule has seen, or any positive number if the aggregator does not need it."""
    numbers: Annotated[tuple[float, ...], Meta(max_length=3)]
    """The two extremes; the sum, first or last value; the mean, and for variances the sum of the squared deviations from
    it; or for ``twa``, the area, the time that it spans, and the last value.
    """

    def suits(self, aggregator: str) -> bool:
        """Return whether this could be the state of a rule with that aggregator."""
        return (
            aggregator in _NUMBER_COUNTS
            and len(self.numbers) == (_NUMBER_COUNTS[aggregator] if self.count else 0)
            and self.count <= TIMESTAMP_MAX
            and all(map(math.isfinite, self.numbers))
            and all(number >= 0 for number in self.numbers[1:2] if aggregator not in {"min", "max", "range"})
        )

    def aggregate(self, name: str, samples: Samples, stop: int) -> float | None:
        """Aggregate this and the later samples before ``stop``, or return None if the bucket is empty."""
        if name.startswith("count"):
            return self.count + (reduce_values(name, values_between(samples, self.until + 1, stop - 1)) or 0.0) or None
        points = points_between(samples, self.until + 1, stop - 1)
        values = derived(points, lambda: (value for _, value in points))
        if not (self.count or values):
            return None
        if name == "twa":
            result = self._time_weighted(points, samples.after(stop - 1), stop)
        elif self.count and name.startswith(("avg", "std", "var")):
            result = self._moment(name, values)
        else:
            return _canonical(reduce_values(name, derived(values, lambda: chain(self.numbers, values))))
        return _canonical(result)

    def _moment(self, name: str, values: Items[float]) -> float:
        """Continue Welford's algorithm."""
        count, mean, squares = self.count, self.numbers[0], self.numbers[-1]
        for value in values:
            count += 1
            deviation = value - mean
            mean += deviation / count
            squares += deviation * (value - mean)
        if name == "avg":
            return mean
        variance = squares / (count - name.endswith(".s")) if count > 1 else 0.0
        return math.sqrt(abs(variance)) if name.startswith("std") else variance

    def _time_weighted(self, points: Items[tuple[int, float]], after: tuple[int, float] | None, stop: int) -> float:
        area, span, head, tail = 0.0, 0.0, [], []
        if self.count:
            area, span, value = self.numbers
            head.append((self.until, value))
        last = points[-1] if points else head[0]
        if after is not None and not math.isnan(after[1]):
            tail.append((stop, last[1] + (after[1] - last[1]) * (stop - last[0]) / (after[0] - last[0])))
        for left, right in pairwise(chain(head, points, tail)):
            area += (left[1] / 2 + right[1] / 2) * (right[0] - left[0])
        span += (stop if tail else last[0]) - (self.until if head else points[0][0])
        return area / span if span else last[1]


def _canonical(result: float | None) -> float | None:
    return math.nan if result is not None and math.isnan(result) else result  # processors differ in the sign of NaN
