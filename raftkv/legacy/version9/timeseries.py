"""Time series before they followed Redis in these cases."""

from typing import Any

from raftkv.commands.registry import Context
from raftkv.commands.timeseries import writes
from raftkv.legacy import amends, replaces
from raftkv.rules import Rule
from raftkv.store.timeseries import ranges
from raftkv.store.timeseries.aggregation import bucket_start
from raftkv.store.timeseries.ranges import QueryWork, RangeQuery
from raftkv.store.timeseries.samples import Samples
from raftkv.store.timeseries.series import Settings


@amends(writes._is_close)
def _is_close(newer: Rule, ctx: Context, settings: Settings, elapsed_ms: int, difference: float) -> bool:
    """IGNORE needed the policy LAST on the series too."""
    return settings.duplicate_policy == "last" and newer(ctx, settings, elapsed_ms, difference)


@replaces(ranges._with_neighbours)
def _within_range(query: RangeQuery, samples: Samples, visible: int, work: QueryWork, _version: int) -> Samples:
    return ranges._filtered(query, samples, max(query.first, visible), query.last, work)


@amends(ranges._starts_between)
def _starts_between(newer: Rule, query: RangeQuery, first: int, last: int, work: QueryWork, version: int) -> Any:
    """A range beyond the samples had a bucket if it shared that with a sample."""
    return newer(query, bucket_start(first, query.duration, query.alignment), last, work, version)
