"""Range queries on one series. Their cost depends on the samples in the range, and not on the size of the series."""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import islice
from operator import neg
from typing import Any, Final, TypeAlias

from raftkv.errors import InvariantError
from raftkv.rules import versioned
from raftkv.store.timeseries.aggregation import aggregate, bucket_start, fill_empty, reduce_values
from raftkv.store.timeseries.bucket_values import Items, values_between
from raftkv.store.timeseries.samples import CHUNK_SAMPLES, TIMESTAMP_MAX, Columns, Sample, Samples
from raftkv.store.timeseries.series import TimeSeries
from raftkv.work import SERIES_RESULTS, SERIES_SAMPLES, Payer, WorkBudget

Row: TypeAlias = tuple[Any, ...]
"""A timestamp, followed by a sample's value or by one value per aggregator."""

_LOOKUP_WEIGHT: Final = 3
"""The number of results that a bucket counts as if it needs its neighbours, which takes several searches."""


class QueryWork:
    """The budgets of a query, for the samples that it filters or aggregates and the values that it computes or returns."""

    def __init__(self, ctx: Payer) -> None:
        self.samples, self.results = WorkBudget(SERIES_SAMPLES, ctx), WorkBudget(SERIES_RESULTS, ctx)


@dataclass(slots=True)
class RangeQuery:
    """The options of TS.RANGE."""

    first: int = 0
    last: int = TIMESTAMP_MAX
    reverse: bool = False
    latest: bool = False
    timestamps: list[int] | None = None
    """FILTER_BY_TS, sorted and distinct."""
    value_range: tuple[float, float] | None = None
    count: int = TIMESTAMP_MAX
    aggregators: tuple[str, ...] = ()
    duration: int = 1
    alignment: int = 0
    reported_halves: int = 0
    """Which time of a bucket is reported: 0 for its start, 1 for its middle and 2 for its end."""
    empty: bool = False


def run_query(query: RangeQuery, series: TimeSeries, latest: Sample | None, work: QueryWork, version: int) -> list[Row]:
    """Return the result of a query in a cluster version. ``latest`` is treated as one more sample, after all those of
    the series.
    """
    samples, visible = series.samples, series.oldest_visible
    first = max(query.first, visible)
    if latest is not None:
        work.samples.spend(len(samples) // CHUNK_SAMPLES)
        samples = samples.followed_by(latest)
    uses_neighbours = query.empty or "twa" in query.aggregators
    if uses_neighbours:
        samples = _with_neighbours(query, samples, visible, work, version)
    else:
        samples = _filtered(query, samples, first, query.last, work)
    if query.aggregators:
        if query.count == TIMESTAMP_MAX:
            work.samples.spend(samples.count(first, query.last) * len(query.aggregators))
        if uses_neighbours:
            starts = (
                _all_starts(query, samples, visible, work, version)
                if query.empty
                else _used_starts(query, samples, first)
            )
            return [*islice(_buckets_with_neighbours(query, samples, first, starts, work), query.count)]
        return [*islice(_buckets(query, samples, first, work), query.count)]
    if query.count > SERIES_RESULTS.units:
        work.results.produce(samples.count(first, query.last))
    rows: list[Row] = []
    for times, values in samples.walk(first, query.last, reverse=query.reverse):
        rows += islice(zip(times, values, strict=True), query.count - len(rows))
        if len(rows) == query.count:
            break
    if query.count <= SERIES_RESULTS.units:
        work.results.produce(len(rows))
    return rows


def _filtered(query: RangeQuery, samples: Samples, first: int, last: int, work: QueryWork) -> Samples:
    """Apply the filters of a query, if it has any. The result then holds only samples from ``first`` to ``last``."""
    if query.timestamps is not None:
        work.samples.spend(len(query.timestamps))
        listed = Samples()
        for timestamp in query.timestamps:
            if first <= timestamp <= last and (value := samples.get(timestamp)) is not None:
                listed.put(timestamp, value)
        samples = listed
    if query.value_range is None:
        return samples
    work.samples.spend(samples.count(first, last))
    low, high = query.value_range
    kept_times, kept_values = array("q"), array("d")
    for times, values in samples.walk(first, last, reverse=False):
        kept = [at for at, value in enumerate(values) if low <= value <= high]
        kept_times.extend(map(times.__getitem__, kept))
        kept_values.extend(map(values.__getitem__, kept))
    return Samples((kept_times, kept_values))


@versioned
def _with_neighbours(query: RangeQuery, samples: Samples, visible: int, work: QueryWork, _version: int) -> Samples:
    """Return the visible samples that pass the filters: at least those in the range, and the nearest on each side."""
    if query.timestamps is not None:
        return _filtered(query, samples, visible, TIMESTAMP_MAX, work)
    if query.value_range is None:
        if samples.before(visible) is None:
            return samples
        work.samples.spend(len(samples) // CHUNK_SAMPLES)
        return samples.since(visible)
    kept = _filtered(query, samples, max(query.first, visible), query.last, work)
    earlier = samples.walk(visible, query.first - 1, reverse=True)
    later = samples.walk(max(query.last + 1, visible), TIMESTAMP_MAX, reverse=False)
    for side in (earlier, later):
        if (found := _first_within(side, *query.value_range, work)) is not None:
            kept.put(*found)
    return kept


def _first_within(chunks: Iterable[Columns], low: float, high: float, work: QueryWork) -> Sample | None:
    for times, values in chunks:
        at = next((at for at, value in enumerate(values) if low <= value <= high), len(values))
        work.samples.spend(at)  # not the whole chunk, because chunks differ between replicas
        if at < len(values):
            return times[at], values[at]
    return None


def _buckets(query: RangeQuery, samples: Samples, first: int, work: QueryWork) -> Iterator[Row]:
    """Yield the rows of aggregators that look only at the values in a bucket."""
    names = query.aggregators
    for start, values in _values_by_bucket(query, samples, first):
        work.results.produce(len(names))
        if query.count != TIMESTAMP_MAX:
            work.samples.spend(len(values) * len(names))
        results = [reduce_values(name, values) for name in names]
        if None in results:
            if results.count(None) == len(results):
                continue
            bounds = max(start, first), start + query.duration, start + query.duration - 1
            pairs = zip(names, results, strict=True)
            results = [fill_empty(name, samples, *bounds) if result is None else result for name, result in pairs]
        yield _reported_time(query, start), *results


def _values_by_bucket(query: RangeQuery, samples: Samples, first: int) -> Iterator[tuple[int, Items[float]]]:
    """Yield the start and the values, oldest first, of each bucket that has samples in the range."""
    step, duration = -1 if query.reverse else 1, query.duration
    current, held = 0, array("d")
    for times, values in samples.walk(first, query.last, reverse=query.reverse):
        at = 0
        while at < len(times):
            start = bucket_start(times[at], duration, query.alignment)
            if start != current and held:
                yield current, held[::step]
                held = array("d")
            end = (
                bisect_right(times, -start, at, key=neg) if query.reverse else bisect_left(times, start + duration, at)
            )
            held += values[at:end]
            current, at = start, end
        if len(held) > SERIES_SAMPLES.units:  # the query fails at this bucket, which may be larger than memory
            yield current, values_between(samples, max(current, first), min(current + duration - 1, query.last))
            raise InvariantError("a query has gone on beyond its limit of samples")
    if held:
        yield current, held[::step]


def _reported_time(query: RangeQuery, start: int) -> int:
    return min(max(start + query.duration * query.reported_halves // 2, 0), TIMESTAMP_MAX)


def _buckets_with_neighbours(
    query: RangeQuery, samples: Samples, first: int, starts: Iterable[int], work: QueryWork
) -> Iterator[Row]:
    """Yield the rows of a query with ``twa`` or EMPTY, which depend on samples outside their bucket."""
    names = query.aggregators
    for start in starts:
        end = start + query.duration
        bounds = max(start, first), min(end, query.last), min(end - 1, query.last)
        if not query.empty:
            work.results.produce(_LOOKUP_WEIGHT * len(names))
        if query.count != TIMESTAMP_MAX:
            work.samples.spend(samples.count(bounds[0], bounds[2]) * len(names))
        values = [aggregate(name, samples, *bounds) for name in names]
        if None in values:
            if not query.empty and values.count(None) == len(values):
                continue
            pairs = zip(names, values, strict=True)
            values = [fill_empty(name, samples, *bounds) if value is None else value for name, value in pairs]
        yield _reported_time(query, start), *values


def _used_starts(query: RangeQuery, samples: Samples, first: int) -> Iterator[int]:
    """Yield the starts of the buckets that have samples in the range."""
    found = samples.before(query.last + 1) if query.reverse else samples.after(first - 1)
    while found is not None and first <= found[0] <= query.last:
        start = bucket_start(found[0], query.duration, query.alignment)
        yield start
        found = samples.before(start) if query.reverse else samples.after(start + query.duration - 1)


def _all_starts(query: RangeQuery, samples: Samples, visible: int, work: QueryWork, version: int) -> range:
    """Return the starts of all buckets in the range, except those before the first sample or after the last."""
    oldest, newest = samples.after(visible - 1), samples.newest()
    if oldest is None or newest is None or max(query.first, visible) > query.last:
        return range(0)
    return _starts_between(query, max(query.first, oldest[0]), min(query.last, newest[0]), work, version)


@versioned
def _starts_between(query: RangeQuery, first: int, last: int, work: QueryWork, _version: int) -> range:
    if first > last:  # the range lies beyond the samples, even if it shares a bucket with one
        return range(0)
    low, high = (bucket_start(timestamp, query.duration, query.alignment) for timestamp in (first, last))
    count = min(max((high - low) // query.duration + 1, 0), query.count)
    work.results.produce(_LOOKUP_WEIGHT * count * len(query.aggregators))
    return range(high, low - 1, -query.duration) if query.reverse else range(low, high + 1, query.duration)
