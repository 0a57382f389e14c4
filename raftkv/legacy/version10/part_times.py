"""A part of a transaction ran at the time of another shard, however far ahead that was."""

from __future__ import annotations

from raftkv.commands.registry import Context
from raftkv.legacy import replaces
from raftkv.machine.shards import admission


@replaces(admission.check_time)
def _check_time(_context: Context, _shard: int | None, _keys: frozenset[bytes] | None, _time_ms: int) -> None:
    pass
