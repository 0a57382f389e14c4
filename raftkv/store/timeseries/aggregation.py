"""The aggregators, which reduce the samples of a time bucket to one value.

Results enter replicated state, so they use only operations that IEEE 754 defines exactly, and :func:`math.fsum`. The
built-in ``sum`` rounds differently from Python 3.12 on.
"""

from __future__ import annotations

import math
from array import array
from collections.abc import Callable, Iterable
from itertools import chain, filterfalse, pairwise
from typing import Final

from raftkv.store.timeseries.bucket_values import Items, converted, derived, points_between, values_between
from raftkv.store.timeseries.samples import Sample, Samples

_SCALE: Final = 2.0**64


def _scaled(values: Items[float]) -> Items[float]:
    return converted(values, lambda run: [value / _SCALE for value in run])


def _total(values: Items[float]) -> float:
    try:
        return math.fsum(values)
    except OverflowError:  # a partial sum is too large, which the result need not be
        return _total(_scaled(values)) * _SCALE
    except ValueError:  # infinities of both signs
        return math.nan


def _mean(values: Items[float]) -> float:
    total = _total(values)
    if math.isinf(total):
        return _total(_scaled(values)) / len(values) * _SCALE
    return total / len(values)


def _variance(values: Items[float], correction: int) -> float:
    if len(values) == 1:
        return 0.0
    mean = _mean(values)
    squares = converted(values, lambda run: [(offset := value - mean) * offset for value in run])
    return _total(squares) / (len(values) - correction)


REDUCERS: Final[dict[str, Callable[[Items[float]], float]]] = {
    "avg": _mean,
    "sum": _total,
    "min": min,
    "max": max,
    "range": lambda values: max(values) - min(values),
    "count": lambda values: float(len(values)),
    "first": lambda values: values[0],
    "last": lambda values: values[-1],
    "std.p": lambda values: math.sqrt(_variance(values, 0)),
    "std.s": lambda values: math.sqrt(_variance(values, 1)),
    "var.p": lambda values: _variance(values, 0),
    "var.s": lambda values: _variance(values, 1),
}
"""The aggregators that need only the values, of which there must be at least one, and none NaN."""
AGGREGATORS: Final = (*REDUCERS, "twa", "countnan", "countall")
_ZERO_IF_EMPTY: Final = frozenset({"sum", "count", "countnan", "countall"})


def bucket_start(timestamp: int, duration: int, alignment: int) -> int:
    """Return the start of the bucket that holds ``timestamp``. That of the first bucket may be negative."""
    return timestamp - (timestamp - alignment) % duration


def reduce_values(name: str, values: Items[float]) -> float | None:
    """Apply an aggregator other than ``twa``. Return None if there is no value of the kind that it looks at."""
    if name == "countall":
        return float(len(values)) or None
    numbers = values.tolist() if type(values) is array else values
    if math.isnan(sum(numbers)):  # true if any value is NaN, however the sum is rounded
        numbers = derived(values, lambda: filterfalse(math.isnan, values))
    if name == "countnan":
        return float(len(values) - len(numbers)) or None
    return REDUCERS[name](numbers) if numbers else None


def aggregate(name: str, samples: Samples, start: int, stop: int, last: int) -> float | None:
    """Aggregate the samples from ``start`` to ``last``, or return None if that bucket counts as empty.

    ``stop`` is where the bucket's time ends: ``last + 1``, or ``last`` if the end of a query cuts the bucket short.
    """
    if name != "twa":
        result = reduce_values(name, values_between(samples, start, last))
    else:
        points = points_between(samples, start, last)
        result = _time_weighted(points, samples.before(start), samples.after(last), start, stop) if points else None
    return math.nan if result is not None and math.isnan(result) else result  # processors differ in the sign of NaN


def fill_empty(name: str, samples: Samples, start: int, stop: int, last: int) -> float:
    """Return what the EMPTY option reports for a bucket for which :func:`aggregate` returned None."""
    if name in _ZERO_IF_EMPTY:
        return 0.0
    before = samples.before(start)
    if name == "last" and before is not None:
        return before[1]
    if name == "twa" and before is not None and (after := samples.after(last)) is not None:
        return _interpolate(before, after, start) / 2 + _interpolate(before, after, stop) / 2
    return math.nan


def _interpolate(left: Sample, right: Sample, timestamp: int) -> float:
    return left[1] + (right[1] - left[1]) * (timestamp - left[0]) / (right[0] - left[0])


def _time_weighted(points: Items[Sample], before: Sample | None, after: Sample | None, start: int, stop: int) -> float:
    """Return the mean of the line through the points. It extends to each edge of the bucket that has a neighbour."""
    first, last, head, tail = points[0], points[-1], [], []
    if before is not None and not math.isnan(before[1]) and start < first[0]:
        head.append(first := (start, _interpolate(before, first, start)))
    if after is not None and not math.isnan(after[1]) and stop > last[0]:
        tail.append(last := (stop, _interpolate(last, after, stop)))
    if first[0] == last[0]:
        return first[1]
    areas = (
        _areas(pairwise(head + points + tail)) if isinstance(points, list) else _areas_in_batches(head, points, tail)
    )
    return _total(areas) / (last[0] - first[0])


def _areas(segments: Iterable[tuple[Sample, Sample]]) -> list[float]:
    return [(left * 0.5 + right * 0.5) * (end - begin) for (begin, left), (end, right) in segments]


def _areas_in_batches(head: list[Sample], points: Items[Sample], tail: list[Sample]) -> Items[float]:
    return converted(derived(points, lambda: pairwise(chain(head, points, tail))), _areas)
