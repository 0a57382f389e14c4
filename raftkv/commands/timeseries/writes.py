"""The commands that create and change time series and their compaction rules."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any, Final

from msgspec.structs import replace

from raftkv.commands.args import parse_int, wrong_arity
from raftkv.commands.held_values import scan_budget
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.routing import Merge, multi_shard
from raftkv.commands.timeseries.args import (
    POLICIES,
    SETTINGS_SYNTAX,
    error,
    existing_series,
    parse_aggregator,
    parse_bounds,
    parse_duration,
    parse_plain_samples,
    parse_policy,
    parse_settings,
    parse_timestamp,
    parse_value,
)
from raftkv.commands.traits import Event, EventRule, ExecutedCommand, Growth, Write, always
from raftkv.errors import CommandError, LimitError
from raftkv.protocol.replies import OK, Reply
from raftkv.rules import versioned
from raftkv.store.timeseries.compaction import Compactor
from raftkv.store.timeseries.samples import CHUNK_SAMPLES, SAMPLE_BYTES
from raftkv.store.timeseries.series import RULES_MAX, Rule, Settings, TimeSeries
from raftkv.store.value_types.timeseries import TIME_SERIES
from raftkv.versions import V8
from raftkv.work import ScanBudget

_COMMON: Final[dict[str, Any]] = {"group": "timeseries", "since": "RedisTimeSeries 1.0.0", "version": V8}
_ADD_COMPLEXITY: Final = "O(log N), plus the samples of each compaction bucket that closes or changes"


def _cost(run: ExecutedCommand) -> int:
    return 1000 + 300 * len(run.argv) + 30 * run.examined


def _events(name: bytes, keys: slice = slice(1, 2), compacted: bytes = b"ts.add:dest") -> EventRule:
    """Return the rule that emits ``name`` for the keys in ``argv[keys]``, and ``compacted`` for destinations."""

    def rule(write: Write) -> Iterator[Event]:
        named = set(write.argv[keys])
        for key in write.changed:
            yield write.event_class, name if key[1] in named else compacted, key

    return rule


def _rule_events(write: Write) -> Iterator[Event]:
    for suffix, key in zip((b":src", b":dest"), write.argv[1:3], strict=True):
        yield write.event_class, write.event_name + suffix, (write.db_index, key)


def _create(ctx: Context, key: bytes, fields: dict[str, Any]) -> TimeSeries:
    series = TimeSeries(Settings(**fields))
    ctx.keyspace.mark_used(TIME_SERIES)
    ctx.db.set(key, series)
    return series


@command(
    "TS.CREATE",
    arity=-2,
    flags="write denyoom",
    keys=(1, 1, 1),
    syntax=f"key {SETTINGS_SYNTAX}",
    summary="Create an empty time series.",
    key_flags="RW insert",
    ignores_values=always,
    script_cost=_cost,
    growth=Growth.PROPORTIONAL,
    **_COMMON,
)
def ts_create(ctx: Context, argv: Argv) -> Reply:
    fields, _ = parse_settings(argv, 2)
    if argv[1] in ctx.db:
        raise error("key already exists")
    _create(ctx, argv[1], fields)
    return OK


@command(
    "TS.ALTER",
    arity=-2,
    flags="write denyoom",
    keys=(1, 1, 1),
    syntax=f"key {SETTINGS_SYNTAX}",
    summary="Change the given settings of a time series. LABELS replaces all labels.",
    script_cost=_cost,
    growth=Growth.PROPORTIONAL,
    **_COMMON,
)
def ts_alter(ctx: Context, argv: Argv) -> Reply:
    fields, _ = parse_settings(argv, 2)
    series = existing_series(ctx, argv[1])
    series.trim()  # a longer retention must not bring samples back
    series.settings = replace(series.settings, **fields)
    series.trim()
    ctx.db.index_labels(argv[1], series.settings.labels)
    ctx.db.touch(argv[1])
    return OK


# ------------------------------------------------------------------ adding samples
class _Writer:
    """Adds the samples of one command. Compaction and trimming wait for :meth:`finish`, so that a bucket is computed
    once however many of its samples the command changes.
    """

    __slots__ = ("_admitted", "_ctx", "_pending")

    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx
        self._pending: dict[bytes, tuple[TimeSeries, list[int], list[int]]] = {}
        self._admitted: tuple[ScanBudget, set[tuple[bytes, int, int, int]]] | None = None
        """The budget for the buckets that :meth:`finish` will compute, and those that it has paid for."""

    def add(self, key: bytes, series: TimeSeries, timestamp: int, value: float, policy: str | None = None) -> int:
        """Add a sample and return the reply. Raises CommandError, with nothing changed."""
        # IGNORE applies under the policy in force for the sample.
        if series.tail is not None and not (policy == "last" and series.settings.ignore_ms):
            times, values, limit = series.tail
            if times[-1] < timestamp <= limit and len(times) < CHUNK_SAMPLES:
                times.append(timestamp)
                values.append(value)
                self._ctx.db.touch(key)
                return timestamp
        newest, policy = series.samples.newest(), policy or series.settings.duplicate_policy
        if newest is not None:
            if policy == "last" and _is_close(self._ctx, series.settings, timestamp - newest[0], value - newest[1]):
                return newest[0]
            if timestamp < series.oldest_visible:
                raise error("Timestamp is older than retention")
            if timestamp <= newest[0] and (old := series.samples.get(timestamp)) is not None:
                value = _resolve_duplicate(policy, old, value)
        if series.rules:
            self._admit(key, series, timestamp)
        _, closed, inserted = self._pending.setdefault(key, (series, [], []))
        if newest is not None and timestamp > newest[0]:
            closed.append(newest[0])
        else:
            inserted.append(timestamp)
        series.samples.put(timestamp, value)
        series.tail = None
        self._ctx.db.touch(key)
        return timestamp

    def _admit(self, key: bytes, series: TimeSeries, timestamp: int) -> None:
        """Raise LimitError if the buckets to compute, with those of the earlier samples, take too long to read."""
        if self._admitted is None:
            if (budget := scan_budget(self._ctx, is_paid=True)) is None:
                return
            self._admitted = budget, set()
        budget, known = self._admitted
        for bucket in Compactor(self._ctx.keyspace, self._ctx.db).closed_buckets(key, series, timestamp, timestamp):
            if (key, *bucket) not in known:
                budget.spend(0)  # once it is used up, even counting is too much
                budget.examine(SAMPLE_BYTES * series.samples.count(*bucket[1:]))
                known.add((key, *bucket))

    def finish(self) -> None:
        """Apply the compaction rules and the retention of the changed series."""
        for key in sorted(self._pending):  # the order of insertion depends on the cached tails
            series, closed, inserted = self._pending[key]
            if series.rules:
                compactor = Compactor(self._ctx.keyspace, self._ctx.db)
                compactor.after_insert(key, series, closed, inserted)
                self._ctx.examined += compactor.examined
            if len(series):
                series.finish_write()


@versioned
def _is_close(_ctx: Context, settings: Settings, elapsed_ms: int, difference: float) -> bool:
    return 0 <= elapsed_ms <= settings.ignore_ms and abs(difference) <= settings.ignore_difference


def _resolve_duplicate(policy: str, old: float, new: float) -> float:
    if policy == "block":
        raise error("Error at upsert, update is not supported when DUPLICATE_POLICY is set to BLOCK mode")
    if policy in {"first", "last"}:
        preferred, other = (old, new) if policy == "first" else (new, old)
        return other if math.isnan(preferred) else preferred
    if math.isnan(old) != math.isnan(new):
        raise error("Error at upsert, NaN and a number cannot be combined when DUPLICATE_POLICY is MIN, MAX or SUM")
    if math.isnan(old):
        return old
    return _finite(old + new) if policy == "sum" else min(old, new) if policy == "min" else max(old, new)


def _finite(value: float) -> float:
    if not math.isfinite(value):
        raise error("the result would be NaN or infinite")
    return value


def _add_one(ctx: Context, key: bytes, series: TimeSeries, sample: tuple[int, float], policy: str | None) -> int:
    writer = _Writer(ctx)
    reply = writer.add(key, series, *sample, policy)
    writer.finish()
    return reply


@command(
    "TS.ADD",
    arity=-4,
    flags="write denyoom",
    keys=(1, 1, 1),
    syntax=f"key timestamp value [ON_DUPLICATE <{POLICIES}>] {SETTINGS_SYNTAX}",
    complexity=_ADD_COMPLEXITY,
    summary="Add a sample, and return its timestamp. * is the current time. The settings apply only to a new series.",
    events=_events(b"ts.add"),
    script_cost=_cost,
    growth=Growth.PROPORTIONAL,
    **_COMMON,
)
def ts_add(ctx: Context, argv: Argv) -> Reply:
    sample = parse_timestamp(argv[2], ctx.now_ms), parse_value(argv[3])
    fields, on_duplicate = parse_settings(argv, 4, b"ON_DUPLICATE")
    policy = None if on_duplicate is None else parse_policy(on_duplicate)
    series = ctx.db.typed(argv[1], TimeSeries)
    return _add_one(ctx, argv[1], _create(ctx, argv[1], fields) if series is None else series, sample, policy)


@command(
    "TS.MADD",
    arity=-4,
    flags="write denyoom",
    keys=(1, -1, 3),
    syntax="key timestamp value [key timestamp value ...]",
    complexity=f"For each sample, {_ADD_COMPLEXITY}",
    summary="Add samples to existing time series. Returns a timestamp or an error for each.",
    events=_events(b"ts.add", slice(1, None, 3)),
    script_cost=_cost,
    growth=Growth.PROPORTIONAL,
    routing=multi_shard(Merge.KEY_ORDER),
    **_COMMON,
)
def ts_madd(ctx: Context, argv: Argv) -> Reply:
    if len(argv) % 3 != 1:
        raise wrong_arity(argv)
    writer = _Writer(ctx)
    replies: list[Reply] = []
    plain = parse_plain_samples(argv[2::3], argv[3::3])
    for at in range(1, len(argv), 3):
        try:
            timestamp, value = (
                next(plain) if plain else (parse_timestamp(argv[at + 1], ctx.now_ms), parse_value(argv[at + 2]))
            )
            replies.append(writer.add(argv[at], existing_series(ctx, argv[at]), timestamp, value))
        except CommandError as failure:
            replies.append(failure.with_traceback(None))
    writer.finish()
    return replies


def _increment(ctx: Context, argv: Argv, sign: int) -> Reply:
    step = sign * _finite(parse_value(argv[2]))
    fields, given = parse_settings(argv, 3, b"TIMESTAMP")
    timestamp = parse_timestamp(b"*" if given is None else given, ctx.now_ms)
    series = ctx.db.typed(argv[1], TimeSeries)
    if series is None:
        series = _create(ctx, argv[1], fields)
    newest, value = series.samples.newest() or (0, 0.0)
    if timestamp < newest:
        raise error("timestamp must be equal to or higher than the maximum existing timestamp")
    return _add_one(ctx, argv[1], series, (timestamp, _finite(value + step)), "last")


@command(
    "TS.INCRBY",
    arity=-3,
    flags="write denyoom",
    keys=(1, 1, 1),
    syntax=f"key value [TIMESTAMP timestamp] {SETTINGS_SYNTAX}",
    complexity=_ADD_COMPLEXITY,
    summary="Add a sample whose value is that of the newest sample plus a number, and return its timestamp.",
    events=_events(b"ts.incrby"),
    script_cost=_cost,
    growth=Growth.PROPORTIONAL,
    **_COMMON,
)
def ts_incrby(ctx: Context, argv: Argv) -> Reply:
    return _increment(ctx, argv, 1)


@command(
    "TS.DECRBY",
    arity=-3,
    flags="write denyoom",
    keys=(1, 1, 1),
    syntax=f"key value [TIMESTAMP timestamp] {SETTINGS_SYNTAX}",
    complexity=_ADD_COMPLEXITY,
    summary="Add a sample whose value is that of the newest sample minus a number, and return its timestamp.",
    events=_events(b"ts.decrby"),
    script_cost=_cost,
    growth=Growth.PROPORTIONAL,
    **_COMMON,
)
def ts_decrby(ctx: Context, argv: Argv) -> Reply:
    return _increment(ctx, argv, -1)


@command(
    "TS.DEL",
    arity=4,
    flags="write",
    keys=(1, 1, 1),
    syntax="key from to",
    complexity="O(log N + M) for M deleted samples",
    summary="Delete the samples in a range, update the compactions, and return the number deleted.",
    key_flags="RW delete",
    events=_events(b"ts.del", compacted=b"ts.del"),
    script_cost=_cost,
    **_COMMON,
)
def ts_del(ctx: Context, argv: Argv) -> Reply:
    first, last = parse_bounds(argv[2], argv[3])
    series = existing_series(ctx, argv[1])
    count = series.samples.count(max(first, series.oldest_visible), last)
    if not count:
        return 0
    compactor = Compactor(ctx.keyspace, ctx.db)
    if series.rules and (budget := scan_budget(ctx, is_paid=True)) is not None:
        for _, low, high in compactor.closed_buckets(argv[1], series, first, last):
            left = series.samples.count(low, high) - series.samples.count(max(low, first), min(high, last))
            budget.examine(SAMPLE_BYTES * left)
    series.trim()  # deleting the newest sample moves the retention period back
    oldest, newest = series.samples.after(first - 1), series.samples.before(last + 1)
    assert oldest is not None
    assert newest is not None
    series.samples.delete(first, last)
    ctx.db.touch(argv[1])
    compactor.after_delete(argv[1], series, oldest[0], newest[0])
    ctx.examined += compactor.examined
    return count


# ------------------------------------------------------------------ compaction rules
@command(
    "TS.CREATERULE",
    arity=-6,
    flags="write denyoom",
    keys=(1, 2, 1),
    syntax="source destination AGGREGATION aggregator duration [alignment]",
    summary="Write the aggregate of each bucket that closes from now on to another existing time series.",
    events=_rule_events,
    script_cost=_cost,
    growth=Growth.PROPORTIONAL,
    **_COMMON,
)
def ts_createrule(ctx: Context, argv: Argv) -> Reply:
    if len(argv) > 7 or argv[3].upper() != b"AGGREGATION":
        raise error("Couldn't parse AGGREGATION")
    alignment = parse_int(argv[6], "TSDB: Couldn't parse alignTimestamp", low=0) if len(argv) == 7 else 0
    rule = Rule(argv[2], parse_aggregator(argv[4]), parse_duration(argv[5]), alignment)
    if argv[1] == argv[2]:
        raise error("the source key and destination key should be different")
    source, destination = existing_series(ctx, argv[1]), existing_series(ctx, argv[2])
    compactor = Compactor(ctx.keyspace, ctx.db)
    if compactor.source(argv[1], source) is not None:
        raise error("the source key already has a source rule")
    if compactor.source(argv[2], destination) is not None:
        raise error("the destination key already has a src rule")
    if compactor.rules(argv[2], destination):
        raise error("the destination key already has a dst rule")
    rules = compactor.rules(argv[1], source)
    if len(rules) == RULES_MAX:
        raise error(f"a series can have at most {RULES_MAX} compaction rules", LimitError)
    source.trim()
    source.source, source.rules = None, (*rules, rule)
    destination.source, destination.rules, destination.tail = argv[1], (), None
    ctx.db.touch(argv[1])
    ctx.db.touch(argv[2])
    return OK


@command(
    "TS.DELETERULE",
    arity=3,
    flags="write",
    keys=(1, 2, 1),
    syntax="source destination",
    summary="Delete a compaction rule. The destination keeps its samples.",
    events=_rule_events,
    script_cost=_cost,
    **_COMMON,
)
def ts_deleterule(ctx: Context, argv: Argv) -> Reply:
    source, destination = existing_series(ctx, argv[1]), existing_series(ctx, argv[2])
    found = Compactor(ctx.keyspace, ctx.db).source(argv[2], destination)
    if found is None or found[0] is not source:
        raise error("compaction rule does not exist")
    source.rules = tuple(rule for rule in source.rules if rule is not found[1])
    source.tail = destination.source = None
    ctx.db.touch(argv[1])
    ctx.db.touch(argv[2])
    return OK
