"""Sorted set range commands: ZRANGE and its older variants, ZRANGESTORE and ZREMRANGEBY*.

Every range is first converted to a span of ranks, then narrowed by LIMIT, then read or removed.

Source: https://redis.io/docs/latest/commands/zrange/, version 7.0.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final, Literal, TypeAlias

from raftkv.commands import costs
from raftkv.commands.args import parse_int, syntax_error
from raftkv.commands.events import emits_or_deletes
from raftkv.commands.held_values import scan_budget
from raftkv.commands.paged_reads import require_lookups, require_span
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.request_memory import PAIR_BYTES
from raftkv.commands.traits import ExecutedCommand, Growth
from raftkv.commands.zsets.args import parse_lex_range, parse_score_range
from raftkv.commands.zsets.members import zset_at
from raftkv.errors import CommandError
from raftkv.fast import ZSet
from raftkv.protocol.replies import Pairs, Reply
from raftkv.store.zset import LexRange, ScoreRange, span_of_members, span_of_scores

RangeType: TypeAlias = Literal["rank", "score", "lex"]
"""The kind of bounds that a range has: ranks, scores or members."""


@dataclass(slots=True)
class RankRange:
    """An inclusive range of ranks. Ranks count from the lowest score, or from the highest in a reverse query such as
    ZREVRANGE. Negative ranks count from the opposite end.
    """

    first: int
    last: int


Bounds: TypeAlias = RankRange | ScoreRange | LexRange


@dataclass(slots=True)
class Query:
    """The options of a range command, such as ZRANGE.

    ``by`` and ``reverse`` are None until an option such as BYSCORE or REV sets them, unless the command implies them,
    as ZREVRANGEBYSCORE does.
    """

    by: RangeType | None = None
    reverse: bool | None = None
    with_scores: bool = False
    offset: int = 0
    limit: int = -1
    """The LIMIT count. A negative value means no limit."""

    def parse(self, argv: Argv, at: int, *, store: bool = False) -> Bounds:
        """Parse ``min max [options]`` from ``argv[at]`` on, and return the bounds. Raises CommandError."""
        low, high = argv[at], argv[at + 1]
        if len(argv) > at + 2:
            self._parse_options(argv, at + 2, store=store)
        if self.by is None or self.by == "rank":
            if self.limit != -1:
                raise CommandError("syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX")
            return RankRange(parse_int(low), parse_int(high))
        if self.reverse:
            low, high = high, low
        if self.by == "score":
            return parse_score_range(low, high)
        if self.with_scores:
            raise CommandError("syntax error, WITHSCORES not supported in combination with BYLEX")
        return parse_lex_range(low, high)

    def _parse_options(self, argv: Argv, at: int, *, store: bool) -> None:
        """Read ``[BYSCORE | BYLEX] [REV] [LIMIT offset count] [WITHSCORES]`` in any order."""
        while at < len(argv):
            word = argv[at].upper()
            if word == b"WITHSCORES" and not store:
                self.with_scores = True
            elif word == b"LIMIT" and at + 2 < len(argv):
                self.offset, self.limit = parse_int(argv[at + 1]), parse_int(argv[at + 2])
                at += 2
            elif word == b"REV" and self.reverse is None:
                self.reverse = True
            elif word == b"BYLEX" and self.by is None:
                self.by = "lex"
            elif word == b"BYSCORE" and self.by is None:
                self.by = "score"
            else:
                raise syntax_error()
            at += 1

    def select(self, ctx: Context, zset: ZSet, bounds: Bounds) -> list[Any]:
        """Return the members within ``bounds`` in the requested order, as pairs if ``with_scores`` is set.

        LIMIT does not apply to a query by rank. A negative LIMIT offset selects nothing.
        """
        reverse = bool(self.reverse)
        if isinstance(bounds, RankRange):
            start, stop = span_of(ctx, zset, bounds, reverse=reverse)
        else:
            skip = self.offset if 0 <= self.offset < len(zset) else len(zset)
            if isinstance(bounds, LexRange):
                start, stop = span_of_members(zset, bounds, scan_budget(ctx), reverse=reverse, skip=skip)
            else:
                start, stop = span_of_scores(zset, bounds)
                if skip:
                    start, stop = (start, max(stop - skip, start)) if reverse else (min(start + skip, stop), stop)
            if 0 <= self.limit < stop - start:
                start, stop = (stop - self.limit, stop) if reverse else (start, start + self.limit)
        ctx.require_elements(stop - start, PAIR_BYTES, of=(zset,))
        require_span(ctx, zset, start, stop)
        found = zset.slice(start, stop) if self.with_scores else zset.members(start, stop)
        if reverse:
            found.reverse()
        return found


def span_of(ctx: Context, zset: ZSet, bounds: Bounds, *, reverse: bool = False) -> tuple[int, int]:
    """Convert ``bounds`` to a span of ascending ranks. With ``reverse``, rank bounds count from the highest score."""
    if isinstance(bounds, ScoreRange):
        return span_of_scores(zset, bounds)
    if isinstance(bounds, LexRange):
        return span_of_members(zset, bounds, scan_budget(ctx), reverse=reverse)
    size = len(zset)
    first = max(bounds.first + size, 0) if bounds.first < 0 else bounds.first
    last = min(bounds.last + size if bounds.last < 0 else bounds.last, size - 1)
    if first > last:
        return 0, 0
    return (size - 1 - last, size - first) if reverse else (first, last + 1)


# -------------------------------------------------------------------- parsing
def _range(ctx: Context, argv: Argv, query: Query) -> Reply:
    bounds, zset = query.parse(argv, 2), ctx.db.typed(argv[1], ZSet)
    if zset is None:
        return []
    found = query.select(ctx, zset, bounds)
    return Pairs(found) if query.with_scores else found


# -------------------------------------------------------------------- read
_READ_RANGE: Final[dict[str, Any]] = {
    "arity": -4,
    "flags": "readonly",
    "keys": (1, 1, 1),
    "group": "sorted-set",
    "script_cost": costs.fixed(1500, per_item=10),
    "complexity": "O(log N + M) for M of N members returned",
}


@command(
    "ZRANGE",
    since="1.2.0",
    summary="Get a range of members by rank, by score or lexicographically.",
    syntax="key start stop [BYSCORE | BYLEX] [REV] [LIMIT offset count] [WITHSCORES]",
    **_READ_RANGE,
)
def zrange(ctx: Context, argv: Argv) -> Reply:
    return _range(ctx, argv, Query())


@command(
    "ZREVRANGE",
    since="1.2.0",
    summary="Get a range of members by rank, highest score first.",
    syntax="key start stop [WITHSCORES]",
    **_READ_RANGE,
)
def zrevrange(ctx: Context, argv: Argv) -> Reply:
    return _range(ctx, argv, Query("rank", True))


@command(
    "ZRANGEBYSCORE",
    since="1.0.5",
    summary="Get the members within a score range, lowest score first.",
    syntax="key min max [WITHSCORES] [LIMIT offset count]",
    **_READ_RANGE,
)
def zrangebyscore(ctx: Context, argv: Argv) -> Reply:
    return _range(ctx, argv, Query("score", False))


@command(
    "ZREVRANGEBYSCORE",
    since="2.2.0",
    summary="Get the members within a score range, highest score first.",
    syntax="key max min [WITHSCORES] [LIMIT offset count]",
    **_READ_RANGE,
)
def zrevrangebyscore(ctx: Context, argv: Argv) -> Reply:
    return _range(ctx, argv, Query("score", True))


@command(
    "ZRANGEBYLEX",
    since="2.8.9",
    summary="Get the members within a lexicographic range. All scores must be equal.",
    syntax="key min max [LIMIT offset count]",
    **_READ_RANGE,
)
def zrangebylex(ctx: Context, argv: Argv) -> Reply:
    return _range(ctx, argv, Query("lex", False))


@command(
    "ZREVRANGEBYLEX",
    since="2.8.9",
    summary="Get the members within a lexicographic range, in reverse order. All scores must be equal.",
    syntax="key max min [LIMIT offset count]",
    **_READ_RANGE,
)
def zrevrangebylex(ctx: Context, argv: Argv) -> Reply:
    return _range(ctx, argv, Query("lex", True))


# -------------------------------------------------------------------- write
def _zrangestore_cost(run: ExecutedCommand) -> int:
    return 1500 + (run.reply if isinstance(run.reply, int) else 0) * 150


@command(
    "ZRANGESTORE",
    arity=-5,
    flags="write denyoom",
    keys=(1, 2, 1),
    group="sorted-set",
    since="6.2.0",
    summary="Store the result of ZRANGE, overwriting the destination. Returns its size.",
    key_flags=("OW update", "RO access"),
    events=emits_or_deletes(),
    script_cost=_zrangestore_cost,
    growth=Growth.AMPLIFYING,
    syntax="dst src min max [BYSCORE | BYLEX] [REV] [LIMIT offset count]",
    complexity="O(log N + M) for M of N members stored",
)
def zrangestore(ctx: Context, argv: Argv) -> Reply:
    query = Query()
    bounds = query.parse(argv, 3, store=True)
    query.with_scores = True
    source = zset_at(ctx, argv[2])
    found = [] if source is None else query.select(ctx, source, bounds)
    ctx.db.store(argv[1], ZSet.from_distinct(found))
    return len(found)


def _remove(ctx: Context, key: bytes, bounds: Bounds) -> Reply:
    zset = zset_at(ctx, key)
    if zset is None:
        return 0
    start, stop = span_of(ctx, zset, bounds)
    if (removed := stop - start) <= 0:
        return 0
    ctx.hold_memory(removed * PAIR_BYTES)
    if removed == len(zset):
        ctx.db.delete(key)
    else:
        require_lookups(ctx, removed, zset)
        zset.remove_span(start, stop)
        ctx.db.touch(key)
    return removed


_REMOVE_RANGE: Final[dict[str, Any]] = {
    "arity": 4,
    "flags": "write",
    "keys": (1, 1, 1),
    "group": "sorted-set",
    "key_flags": "RW delete",
    "script_cost": costs.by_size_change(1200, 40),
    "complexity": "O(log N + M) for M of N members removed",
}


@command(
    "ZREMRANGEBYRANK",
    since="2.0.0",
    summary="Remove the members within a rank range. Returns the number removed.",
    syntax="key start stop",
    **_REMOVE_RANGE,
)
def zremrangebyrank(ctx: Context, argv: Argv) -> Reply:
    return _remove(ctx, argv[1], RankRange(parse_int(argv[2]), parse_int(argv[3])))


@command(
    "ZREMRANGEBYSCORE",
    since="1.2.0",
    summary="Remove the members within a score range. Returns the number removed.",
    syntax="key min max",
    **_REMOVE_RANGE,
)
def zremrangebyscore(ctx: Context, argv: Argv) -> Reply:
    return _remove(ctx, argv[1], parse_score_range(argv[2], argv[3]))


@command(
    "ZREMRANGEBYLEX",
    since="2.8.9",
    summary="Remove the members within a lexicographic range, where all scores are equal. Returns the number removed.",
    syntax="key min max",
    **_REMOVE_RANGE,
)
def zremrangebylex(ctx: Context, argv: Argv) -> Reply:
    return _remove(ctx, argv[1], parse_lex_range(argv[2], argv[3]))
