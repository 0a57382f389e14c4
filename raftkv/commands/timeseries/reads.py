"""The commands that read one time series."""

from __future__ import annotations

from typing import Any, Final

from raftkv.commands import costs
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.timeseries.args import RANGE_OPTIONS, RANGE_SYNTAX, RangeParser, Words, error, existing_series
from raftkv.errors import RefusedError
from raftkv.protocol.replies import ByProtocol, NamedPairs, Reply
from raftkv.store.timeseries.compaction import Compactor
from raftkv.store.timeseries.ranges import QueryWork, RangeQuery, Row, run_query
from raftkv.store.timeseries.samples import CHUNK_SAMPLES, Sample
from raftkv.store.timeseries.series import TimeSeries
from raftkv.store.value_types.timeseries import TIME_SERIES
from raftkv.versions import V8

read_cost: Final = costs.fixed(2000)
_COMMON: Final[dict[str, Any]] = {
    "flags": "readonly",
    "keys": (1, 1, 1),
    "group": "timeseries",
    "since": "RedisTimeSeries 1.0.0",
    "version": V8,
    "script_cost": read_cost,
}


def _open_bucket(ctx: Context, key: bytes, series: TimeSeries, work: QueryWork) -> Sample | None:
    return Compactor(ctx.keyspace, ctx.db).open_bucket(key, series, work.samples.spend)


def newest_row(ctx: Context, key: bytes, series: TimeSeries, work: QueryWork, *, latest: bool) -> Row:
    """Return the reply of TS.GET."""
    return (latest and _open_bucket(ctx, key, series, work)) or series.samples.newest() or ()


def range_rows(ctx: Context, key: bytes, series: TimeSeries, work: QueryWork, query: RangeQuery) -> list[Row]:
    """Return the reply of TS.RANGE."""
    latest = _open_bucket(ctx, key, series, work) if query.latest else None
    return run_query(query, series, latest, work, ctx.version)


@command(
    "TS.GET",
    arity=-2,
    syntax="key [LATEST]",
    summary="Get the newest sample. With LATEST, a compaction reports its open bucket.",
    **_COMMON,
)
def ts_get(ctx: Context, argv: Argv) -> Reply:
    if len(argv) > 2 and [word.upper() for word in argv[2:]] != [b"LATEST"]:
        raise error("wrong 3rd argument")
    return [*newest_row(ctx, argv[1], existing_series(ctx, argv[1]), QueryWork(ctx), latest=len(argv) > 2)]


def _range(ctx: Context, argv: Argv, *, reverse: bool) -> Reply:
    words = Words(argv, 2)
    parser = RangeParser(words, RANGE_OPTIONS, reverse=reverse)
    while words:
        parser.parse_option(words.take().upper())
    return range_rows(ctx, argv[1], existing_series(ctx, argv[1]), QueryWork(ctx), parser.finish())


@command(
    "TS.RANGE",
    arity=-4,
    syntax=f"key {RANGE_SYNTAX}",
    complexity="O(log N + M) for M samples in the range",
    summary="Get the samples in a range, or aggregates of their buckets, oldest first.",
    **_COMMON,
)
def ts_range(ctx: Context, argv: Argv) -> Reply:
    return _range(ctx, argv, reverse=False)


@command(
    "TS.REVRANGE",
    arity=-4,
    syntax=f"key {RANGE_SYNTAX}",
    complexity="O(log N + M) for M samples in the range",
    summary="Get the samples in a range, or aggregates of their buckets, newest first.",
    **_COMMON,
)
def ts_revrange(ctx: Context, argv: Argv) -> Reply:
    return _range(ctx, argv, reverse=True)


@command("TS.INFO", arity=-2, syntax="key", summary="Get the size, settings and rules of a time series.", **_COMMON)
def ts_info(ctx: Context, argv: Argv) -> Reply:
    if len(argv) > 2:
        raise error(
            "TS.INFO takes only a key; DEBUG is not supported, because chunks differ between replicas", RefusedError
        )
    series, compactor = existing_series(ctx, argv[1]), Compactor(ctx.keyspace, ctx.db)
    settings, samples, visible = series.settings, series.samples, series.oldest_visible
    count = len(samples) - samples.count(0, visible - 1)
    rules = {
        rule.destination: [rule.duration, rule.aggregator.upper(), rule.alignment]
        for rule in compactor.rules(argv[1], series)
    }
    return {
        "totalSamples": count,
        "memoryUsage": TIME_SERIES.estimate_memory(series, 0),
        "firstTimestamp": (samples.after(visible - 1) or (0,))[0],
        "lastTimestamp": (samples.newest() or (0,))[0],
        "retentionTime": settings.retention_ms,
        "chunkCount": max(-(-count // CHUNK_SAMPLES), 1),
        "chunkSize": settings.chunk_size,
        "chunkType": "compressed" if settings.compressed else "uncompressed",
        "duplicatePolicy": settings.duplicate_policy,
        "labels": NamedPairs(settings.labels),
        "sourceKey": None if compactor.source(argv[1], series) is None else series.source,
        "rules": ByProtocol([[key, *rule] for key, rule in rules.items()], rules),
        "ignoreMaxTimeDiff": settings.ignore_ms,
        "ignoreMaxValDiff": settings.ignore_difference,
    }
