"""HISTORY.AT: runs a read command on the past versions of its keys.

The versions are loaded into a scratch keyspace whose clock shows the requested point, and the ordinary handler runs
there. So every value type and every TTL behaves as it did, without a second implementation of any command.
"""

from __future__ import annotations

from itertools import count
from typing import Final

from raftkv.commands import costs
from raftkv.commands.args import printable_arg
from raftkv.commands.registry import TABLE, Argv, Command, Context, command
from raftkv.commands.request_memory import new_budget
from raftkv.commands.traits import ExecutedCommand, always
from raftkv.errors import CommandError
from raftkv.history.limits import admit_key
from raftkv.history.lookup import covering_rule, find_history, parse_point
from raftkv.history.versions import Point
from raftkv.protocol.replies import Reply
from raftkv.store.scratch import ScratchKeyspace
from raftkv.store.timeseries.series import TimeSeries
from raftkv.versions import LATEST, V9
from raftkv.work import HISTORY_READ, WorkBudget

_INNER: Final = slice(3, None)
_ACCESS_STATISTICS: Final = frozenset({"OBJECT IDLETIME", "OBJECT FREQ"})


def _refusal(inner: Command, argv: Argv) -> str | None:
    """Return why the versions of its keys are not enough to answer a call, or None if they are."""
    if inner.write:
        return "it writes"
    if inner.group in {"scripting", "history"} or inner.reads_any_key(argv):
        return "it may read more than the values of the keys that it names"
    if inner.full_name in _ACCESS_STATISTICS:
        return "accesses are not recorded"
    if inner.blocking is not None and inner.blocking.timeout_ms(argv) is not None:
        return "it blocks"
    return None if inner.keys_of(argv) else "it names no key"


def _read_command(argv: Argv, version: int) -> Command:
    """Return the declaration of the inner command. Raises CommandError unless it can run on past versions."""
    inner = TABLE.get(argv[0].upper())
    if inner is not None and inner.subcommands:
        inner = inner.subcommands.get(argv[1].upper()) if len(argv) > 1 else None
    # Offline replay does not know the server's commands, so they must fail in the same way as unknown ones.
    if inner is None or inner.scope != "data" or inner.is_unknown_in(version):
        raise CommandError(f"HISTORY.AT cannot run '{printable_arg(argv[0])}': it is not a command that reads keys")
    inner.check_arity(argv)
    if (reason := _refusal(inner, argv)) is not None:
        raise CommandError(f"HISTORY.AT cannot run {inner.full_name}: {reason}. Use a read command such as GET")
    return inner


def _inner_keys(argv: Argv) -> list[bytes]:
    try:
        return _read_command(argv[_INNER], LATEST).keys_of(argv[_INNER]) if argv[_INNER] else []
    except CommandError:
        return []


def _linked_series(inner: Command, argv: Argv, value: object) -> list[bytes]:
    """Return the other ends of the compaction rules of a time series, if the call will look at them."""
    if type(value) is not TimeSeries:
        return []
    source = [] if value.source is None else [value.source]
    if inner.name == "TS.INFO":
        return source + [rule.destination for rule in value.rules]
    return source if b"LATEST" in map(bytes.upper, argv[2:]) else []


def _past_context(ctx: Context, point: Point, inner: Command, argv: Argv) -> Context:
    """Return a context whose database holds the keys that a call reads, as they were at ``point``."""
    keyspace = ScratchKeyspace(ctx.db_index + 1, 0)  # the clock is set last, so that no deadline removes its key
    db, work, positions = keyspace.databases[ctx.db_index], WorkBudget(HISTORY_READ, ctx), count()
    clocks: dict[bytes, int] = {}

    def load(key: bytes) -> None:
        rule = covering_rule(ctx, key)
        version = rule.version_at(key, point)
        admit_key(ctx, work, next(positions), 0 if version is None else len(version.packed))
        if rule.prefix not in clocks:
            clocks[rule.prefix] = rule.time_at(point)
        if version is not None and not version.is_deleted:
            if not point.by_time:
                clocks[rule.prefix] = max(clocks[rule.prefix], version.time_ms)
            db.set(key, version.value())
            if version.expires_ms is not None:
                db.set_expiry(key, version.expires_ms)

    for key in dict.fromkeys(inner.keys_of(argv)):
        load(key)
        for linked in _linked_series(inner, argv, db.stored(key)):
            load(linked)
    keyspace.now_ms = max(clocks.values())
    past = Context(keyspace, ctx.db_index, ctx.index, ctx.rng, version=ctx.version, in_script=ctx.in_script)
    past.memory = ctx.memory or new_budget(ctx)
    return past


@command(
    "HISTORY.AT",
    arity=-4,
    flags="readonly",
    group="history",
    since="raftkv 0.1.0",
    version=V9,
    syntax="<INDEX index | TIME unix-time-milliseconds> command [arg ...]",
    complexity="O(N) for the size of the values, plus the command",
    summary="Run a read command on its keys as they were after a log entry or at a time. Fails with TOOOLD if that is "
    "not known.",
    key_finder=_inner_keys,
    wraps=lambda argv: argv[_INNER],
    ignores_values=always,
    script_cost=costs.fixed(5000),
)
def read_at(ctx: Context, argv: Argv) -> Reply:
    find_history(ctx)
    point, inner_argv = parse_point(ctx, argv[1], argv[2]), argv[_INNER]
    inner = _read_command(inner_argv, ctx.version)
    if len(inner.keys_of(inner_argv)) > 1:  # they may have been on different shards
        point = point._replace(spans_shards=True)
    past = _past_context(ctx, point, inner, inner_argv)
    reply: Reply = None
    past.work = []
    try:
        reply = inner.function(past, inner_argv)
    finally:
        if ctx.in_script:  # which pays for the inner command as if it had called it
            size = costs.size_of(past.db, inner_argv[1])
            run = ExecutedCommand(past.db, inner_argv, reply, size, past.examined, ctx.version)
            counted = costs.counted_steps(past, costs.DEFAULT_COST, past.work)
            ctx.charge((inner.script_cost or costs.DEFAULT_COST)(run) + counted)
    return reply
