"""The command with which an import sends the rest of a long series, after RESTORE has created it."""

from __future__ import annotations

from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.timeseries.args import error, existing_series
from raftkv.commands.traits import ExecutedCommand, Growth
from raftkv.protocol.replies import OK, Reply
from raftkv.store.timeseries.series import ascends_from, unpack_columns
from raftkv.versions import V10


def _cost(run: ExecutedCommand) -> int:
    return 2000 + 4 * sum(map(len, run.argv))


@command(
    "TS.LOADCHUNK",
    arity=4,
    flags="write denyoom",
    keys=(1, 1, 1),
    group="timeseries",
    since="raftkv 0.1.0",
    version=V10,
    syntax="key timestamps values",
    complexity="O(M) for M samples",
    summary="Append samples to a time series without applying its rules or IGNORE, for imports. The arguments are "
    "arrays of little-endian 64-bit integers and doubles.",
    script_cost=_cost,
    growth=Growth.PROPORTIONAL,
)
def ts_loadchunk(ctx: Context, argv: Argv) -> Reply:
    series = existing_series(ctx, argv[1])
    try:
        columns = unpack_columns(argv[2], argv[3])
    except ValueError:
        raise error("the timestamps and values must be equally many, of eight bytes each") from None
    newest = series.samples.newest()
    if not ascends_from(-1 if newest is None else newest[0], columns[0]):
        raise error("the timestamps must ascend, and be higher than the maximum existing timestamp")
    if columns[0]:
        series.samples.extend(columns)
        series.tail = None
        ctx.db.touch(argv[1])
    return OK
