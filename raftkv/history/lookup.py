"""Turns the arguments of the HISTORY commands into rules and points, or into the reason why there are none."""

from __future__ import annotations

from typing import Final

from raftkv.commands.args import parse_int, printable_arg
from raftkv.commands.registry import Context
from raftkv.errors import CommandError, LimitError
from raftkv.history.rule import Rule
from raftkv.history.state import History
from raftkv.history.versions import INDEXES_PER_MS, SHARD_INDEX_MIN, Point
from raftkv.rules import versioned

_CLOCK_SKEW_MS: Final = 1000
"""A read of a time that is less than this ahead probably means the present, by the client's clock."""


@versioned
def find_history(ctx: Context) -> History | None:
    """Return the history, or None if there is no rule. Raises CommandError where history is not supported."""
    if ctx.db.eventual:
        raise LimitError(
            f"database {ctx.db_index} is eventual and keeps no history, because its changes have no total order. "
            "Use a linearizable database"
        )
    return History.find(ctx.keyspace)


def covering_rule(ctx: Context, name: bytes) -> Rule:
    """Return the rule that covers a key, or all keys with a prefix. Raises NOHISTORY if there is none."""
    history = find_history(ctx)
    rule = None if history is None else history.rule_for(ctx.db_index, name)
    if rule is None:
        raise CommandError(
            f"no rule of database {ctx.db_index} covers '{printable_arg(name)}'; HISTORY.INFO lists the rules, and "
            "HISTORY.KEEP adds one",
            code="NOHISTORY",
        )
    return rule


def parse_point(ctx: Context, kind: bytes, number: bytes) -> Point:
    """Parse ``INDEX index`` or ``TIME milliseconds``. Only a point that no later write can change is accepted."""
    kind = kind.upper()
    if kind == b"INDEX":
        index = parse_int(number, "INDEX requires a log index", low=0)
        if _has_shard_indexes(ctx):
            return _shard_point(ctx, index)
        # Tokens and watches also name Raft's own entries. In the log, the entry being applied has not ended.
        last = max(ctx.index, ctx.applied_index()) if ctx.keyspace.local else ctx.index - 1
        if index > last:
            raise CommandError(f"index {index} is in the future: the last applied entry is {last}")
        return Point(by_time=False, at=index)
    if kind != b"TIME":
        raise CommandError("syntax error: a point is INDEX index or TIME milliseconds")
    time_ms = parse_int(number, "TIME requires a Unix time in milliseconds", low=0)
    _require_past(ctx, time_ms)
    return Point(by_time=True, at=time_ms)


def refuse_log_index(ctx: Context, index: int) -> None:
    """Raise CommandError if a shard is given a log index in place of the index of a version."""
    if index < SHARD_INDEX_MIN and _has_shard_indexes(ctx):
        raise LimitError(
            f"{index} is a log index, and each shard has its own log; use a time, or an index from HISTORY.LIST"
        )


def _has_shard_indexes(ctx: Context) -> bool:
    history = History.find(ctx.keyspace)
    return ctx.keyspace.slot_states is not None if history is None else history.has_shard_indexes


def _shard_point(ctx: Context, index: int) -> Point:
    refuse_log_index(ctx, index)
    history = History.find(ctx.keyspace)
    if history is None or index > history.newest_index:
        _require_past(ctx, index // INDEXES_PER_MS)
    return Point(by_time=False, at=index, spans_shards=ctx.has_other_parts)


def _require_past(ctx: Context, time_ms: int) -> None:
    if time_ms >= ctx.now_ms:  # writes may still get the current timestamp
        # Retrying is pointless in the log, where a session would get its stored reply again.
        code = "TRYAGAIN" if ctx.keyspace.local and time_ms < ctx.now_ms + _CLOCK_SKEW_MS else "ERR"
        raise CommandError(f"time {time_ms} is not in the past: the cluster's time is {ctx.now_ms}", code=code)
    # A read's clock may be ahead of the log's, with a write from before ``time_ms`` still in flight. As for a key that
    # has expired, the reply then waits until the log has reached this time.
    ctx.keyspace.observe_expiry(time_ms + 1)
