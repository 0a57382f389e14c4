"""On a shard, renaming a time series to another slot ended its compaction rules."""

from raftkv.commands import keys
from raftkv.commands.registry import Context
from raftkv.legacy import replaces
from raftkv.store.timeseries.series import TimeSeries


@replaces(keys._check_rules_follow)
def _check_nothing(_ctx: Context, _key: bytes, _series: TimeSeries, _new_key: bytes) -> None:
    pass
