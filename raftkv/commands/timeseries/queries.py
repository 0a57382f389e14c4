"""The commands that select time series by label. They have no key arguments, but can read any key of the database."""

from __future__ import annotations

from typing import Any, Final

from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.routing import Route, Routing
from raftkv.commands.timeseries.args import RANGE_SYNTAX, error
from raftkv.commands.timeseries.reads import newest_row, range_rows, read_cost
from raftkv.commands.timeseries.selection import Found, build_reply, is_local, parse_matchers, parse_selection
from raftkv.commands.timeseries.sharding import merge_replies, shard_query
from raftkv.commands.traits import ExecutedCommand, always
from raftkv.errors import LimitError
from raftkv.protocol.replies import Reply, SetReply
from raftkv.store.cold import is_cold
from raftkv.store.read_ahead import ReadAhead
from raftkv.store.slots import FOREIGN
from raftkv.store.timeseries.labels import Matcher
from raftkv.store.timeseries.ranges import QueryWork
from raftkv.store.value_types.timeseries import TIME_SERIES
from raftkv.versions import V8

SERIES_MAX: Final = 50_000
"""The most series whose samples one query may read."""
_LABEL_BYTES_PER_RESULT: Final = 256


def _cost(run: ExecutedCommand) -> int:
    # The entries that a search visits differ between replicas, so it is charged by the size of the database.
    return read_cost(run) + 20 * run.db.size


_COMMON: Final[dict[str, Any]] = {
    "flags": "readonly",
    "group": "timeseries",
    "since": "RedisTimeSeries 1.0.0",
    "version": V8,
    "reads_any_key": always,
    "script_cost": _cost,
    "routing": Routing(Route.ALL_SHARDS, merge_replies, for_shard=shard_query),
}
_LABELS_SYNTAX: Final = "[WITHLABELS | SELECTED_LABELS label [label ...]] FILTER filter [filter ...]"
_MRANGE_SYNTAX: Final = f"[LOCAL] {RANGE_SYNTAX} {_LABELS_SYNTAX} [GROUPBY label REDUCE reducer]"
_MRANGE_COMPLEXITY: Final = "O(N + M) for N series with the rarest label value and M samples in the range"


def _matching_keys(ctx: Context, argv: Argv, matchers: list[Matcher]) -> list[bytes]:
    db, states = ctx.db, ctx.keyspace.slot_states
    db.get_or_stub(b"")  # raises for an eventual database, whose keys are stored elsewhere
    if states is not None and FOREIGN in states and not is_local(argv):
        raise error(
            "label queries span shards; use the proxy port, or put LOCAL after the command name for this shard's series"
        )
    keys = [] if db.labels is None else db.labels.find(matchers)
    slot_of = db.slot_of
    return [key for key in keys if db.type_at(key) is TIME_SERIES and (not states or states[slot_of(key)] != FOREIGN)]


@command(
    "TS.QUERYINDEX",
    arity=-2,
    syntax="[LOCAL] filter [filter ...]",
    complexity="O(N) for N series with the rarest label value",
    summary="Get the keys of the time series whose labels match all filters.",
    **_COMMON,
)
def ts_queryindex(ctx: Context, argv: Argv) -> Reply:
    return SetReply(_matching_keys(ctx, argv, parse_matchers(argv[1 + is_local(argv) :])))


def _select(ctx: Context, argv: Argv) -> Reply:
    selection = parse_selection(argv)
    keys = _matching_keys(ctx, argv, selection.matchers)
    if len(keys) > SERIES_MAX:
        raise error(f"the filter matches more than {SERIES_MAX} series; add a condition", LimitError)
    cold, found = ReadAhead(ctx.db, TIME_SERIES, lambda: keys), []
    work = QueryWork(ctx)
    for key in keys:
        series = ctx.db.get_or_stub(key)
        if is_cold(series):
            series = cold.load(key, series)
        labels = selection.labels_of(series.settings.labels)
        label_bytes = sum(len(name) + len(value or b"") for name, value in labels)
        work.results.produce(1 + len(labels) + label_bytes // _LABEL_BYTES_PER_RESULT)
        if selection.query is None:
            rows = [newest_row(ctx, key, series, work, latest=selection.latest)]
        else:
            rows = range_rows(ctx, key, series, work, selection.query)
        found.append(Found(key, labels, rows))
    return build_reply(selection, found)


@command(
    "TS.MGET",
    arity=-3,
    syntax=f"[LOCAL] [LATEST] {_LABELS_SYNTAX}",
    complexity="O(N) for N series with the rarest label value",
    summary="Get the newest sample of each time series whose labels match all filters.",
    **_COMMON,
)
def ts_mget(ctx: Context, argv: Argv) -> Reply:
    return _select(ctx, argv)


@command(
    "TS.MRANGE",
    arity=-5,
    syntax=_MRANGE_SYNTAX,
    complexity=_MRANGE_COMPLEXITY,
    summary="Run TS.RANGE on each time series whose labels match all filters, and optionally combine them by label.",
    **_COMMON,
)
def ts_mrange(ctx: Context, argv: Argv) -> Reply:
    return _select(ctx, argv)


@command(
    "TS.MREVRANGE",
    arity=-5,
    syntax=_MRANGE_SYNTAX,
    complexity=_MRANGE_COMPLEXITY,
    summary="Run TS.REVRANGE on each time series whose labels match all filters, and optionally combine them by label.",
    **_COMMON,
)
def ts_mrevrange(ctx: Context, argv: Argv) -> Reply:
    return _select(ctx, argv)
