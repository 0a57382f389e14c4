"""Sorted set commands on individual members: add, remove, score, rank, count, pop, sample and scan.

Range commands are in :mod:`raftkv.commands.zsets.ranges`, and set operations in :mod:`raftkv.commands.zsets.algebra`.

Source: https://redis.io/docs/latest/commands/?group=sorted-set, version 7.0.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from typing import Any, Final

from raftkv.commands import costs
from raftkv.commands.args import format_float, parse_float, parse_int, parse_mpop, syntax_error, wrong_arity
from raftkv.commands.events import ZSET, emits, multi_pop_events
from raftkv.commands.hash_scan import SMALL_MAX, alternated, scan_cost, scan_page
from raftkv.commands.held_values import scan_budget
from raftkv.commands.key_finders import counted_keys
from raftkv.commands.paged_reads import require_each, require_lookups, require_span, require_strings
from raftkv.commands.random_draws import check_repeated, draw, parse_count, positions
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.request_memory import PAIR_BYTES
from raftkv.commands.scan_args import parse_cursor, parse_scan_options, scan_option_names
from raftkv.commands.traits import Event, NewOptions, Write, always, has_option
from raftkv.commands.zsets.args import parse_lex_range, parse_score_range
from raftkv.errors import CommandError
from raftkv.fast import ZSet
from raftkv.protocol.replies import NIL_ARRAY, Pairs, Reply
from raftkv.rules import versioned
from raftkv.store.zset import span_of_members, span_of_scores
from raftkv.versions import V8

INTEGRAL_SCORE_MAX: Final = 2.0**62
"""The largest integral score that Redis' compact encoding stores as an integer, which affects how ZSCAN prints it."""


def zset_at(ctx: Context, key: bytes) -> ZSet | None:
    """Return the sorted set at ``key``, or None if the key is missing. Raises WrongTypeError."""
    found: ZSet | None = ctx.db.typed(key, ZSet)
    return found


# -------------------------------------------------------------------- add
_ADD_FLAGS: Final = {word: 1 << bit for bit, word in enumerate((b"NX", b"XX", b"GT", b"LT", b"CH", b"INCR"))}


@dataclass(frozen=True, slots=True)
class _AddOptions:
    """The flags of ZADD."""

    nx: bool = False
    """Only add."""
    xx: bool = False
    """Only update."""
    gt: bool = False
    """Update only to a greater score."""
    lt: bool = False
    """Update only to a lesser score."""
    ch: bool = False
    """Count updated members as well as added members."""
    incr: bool = False
    """Scores are increments."""

    def check(self, pairs: int) -> None:
        """Raise CommandError if the flags conflict with each other or with the number of score-member pairs."""
        if self.nx and self.xx:
            raise CommandError("XX and NX options at the same time are not compatible")
        if (self.gt + self.lt + self.nx) > 1:
            raise CommandError("GT, LT, and/or NX options at the same time are not compatible")
        if self.incr and pairs > 1:
            raise CommandError("INCR option supports a single increment-element pair")

    def score(self, before: float | None, given: float) -> float | None:
        """Return the score to store, or None to leave the member alone. ``before`` is its current score, None if
        absent.

        Raises CommandError if adding opposite infinities gives NaN.
        """
        if before is None:
            return None if self.xx else given
        if self.nx:
            return None
        wanted = before + given if self.incr else given
        if math.isnan(wanted):
            raise CommandError("resulting score is not a number (NaN)")
        if (self.gt and wanted <= before) or (self.lt and wanted >= before):
            return None
        return wanted


@cache
def _add_options(flags: int) -> _AddOptions:
    return _AddOptions(**{word.decode().lower(): bool(flags & bit) for word, bit in _ADD_FLAGS.items()})


def _parse_add(argv: Argv, *, incr: bool) -> tuple[_AddOptions, list[tuple[bytes, float]]]:
    at, flags = 2, _ADD_FLAGS[b"INCR"] if incr else 0
    while at < len(argv) and (word := argv[at].upper()) in _ADD_FLAGS:
        flags |= _ADD_FLAGS[word]
        at += 1
    count = len(argv) - at
    if count == 0 or count % 2:
        raise syntax_error()
    options = _add_options(flags)
    options.check(count // 2)
    if count == 2:
        return options, [(argv[-1], parse_float(argv[at]))]
    return options, list(zip(argv[at + 1 :: 2], map(parse_float, argv[at::2]), strict=True))


def _add(ctx: Context, argv: Argv, *, incr: bool) -> Reply:
    options, pairs = _parse_add(argv, incr=incr)
    key = argv[1]
    zset = zset_at(ctx, key)
    target = ZSet() if zset is None else zset
    added = updated = 0
    score: float | None = None
    for member, given in pairs:
        before = target.score(member)
        # Only INCR can raise here, and it takes a single pair, so nothing has been changed yet.
        score = options.score(before, given)
        if score is None:
            continue
        if score == before:
            if ctx.db.eventual:  # an unchanged score is still a CRDT write, which wins over a concurrent removal
                target.add(member, score)
            continue
        target.add(member, score)
        added += before is None
        updated += before is not None
    if added or updated:
        if zset is None:
            ctx.db.set(key, target)
        else:
            ctx.db.touch(key)
    if options.incr:
        return score
    return added + updated if options.ch else added


_zadd_increments = has_option(b"INCR", 2, 6)


def _zadd_events(write: Write) -> Iterator[Event]:
    event = b"zincr" if _zadd_increments(write.argv) else b"zadd"
    for key in write.changed:
        yield ZSET, event, key


@command(
    "ZADD",
    arity=-4,
    flags="write denyoom fast",
    keys=(1, 1, 1),
    group="sorted-set",
    since="1.2.0",
    summary="Add members to a sorted set or update their scores. Returns the number added.",
    key_flags="RW update",
    events=_zadd_events,
    script_cost=costs.fixed(100, per_arg=100),
    increments=_zadd_increments,
    syntax="key [NX | XX] [GT | LT] [CH] [INCR] score member [score member ...]",
    complexity="O(log N) for each member added to a set of N",
)
def zadd(ctx: Context, argv: Argv) -> Reply:
    return _add(ctx, argv, incr=False)


@command(
    "ZINCRBY",
    arity=4,
    flags="write denyoom fast",
    keys=(1, 1, 1),
    group="sorted-set",
    since="1.2.0",
    summary="Increment the score of a member. A missing member counts as 0.",
    events=emits(b"zincr"),
    script_cost=costs.fixed(100, per_arg=100),
    increments=always,
    syntax="key increment member",
    complexity="O(log N) for N members",
)
def zincrby(ctx: Context, argv: Argv) -> Reply:
    return _add(ctx, argv, incr=True)


@command(
    "ZREM",
    arity=-3,
    flags="write fast",
    keys=(1, 1, 1),
    group="sorted-set",
    since="1.2.0",
    summary="Remove members from a sorted set. Returns the number removed.",
    key_flags="RW delete",
    script_cost=costs.fixed(100, per_arg=100),
    syntax="key member [member ...]",
    complexity="O(M log N) for M arguments and N members",
)
def zrem(ctx: Context, argv: Argv) -> Reply:
    key = argv[1]
    zset = zset_at(ctx, key)
    if zset is None:
        return 0
    removed = sum(map(zset.remove, argv[2:]))
    if removed:
        ctx.db.touch_or_drop(key, zset)
    return removed


# -------------------------------------------------------------------- look up
@command(
    "ZSCORE",
    arity=3,
    flags="readonly fast",
    keys=(1, 1, 1),
    group="sorted-set",
    since="1.2.0",
    summary="Get the score of a member, or nil if it does not exist.",
    script_cost=costs.no_cost,
    syntax="key member",
)
def zscore(ctx: Context, argv: Argv) -> Reply:
    zset = zset_at(ctx, argv[1])
    return None if zset is None else zset.score(argv[2])


@command(
    "ZMSCORE",
    arity=-3,
    flags="readonly fast",
    keys=(1, 1, 1),
    group="sorted-set",
    since="6.2.0",
    summary="Get the scores of several members, with nil for each missing member.",
    script_cost=costs.no_cost,
    syntax="key member [member ...]",
    complexity="O(N) for N members requested",
)
def zmscore(ctx: Context, argv: Argv) -> Reply:
    zset = zset_at(ctx, argv[1])
    return [None if zset is None else zset.score(member) for member in argv[2:]]


@command(
    "ZCARD",
    arity=2,
    flags="readonly fast",
    keys=(1, 1, 1),
    group="sorted-set",
    since="1.2.0",
    summary="Get the number of members in a sorted set.",
    key_flags="RO",
    script_cost=costs.no_cost,
    syntax="key",
)
def zcard(ctx: Context, argv: Argv) -> Reply:
    zset = zset_at(ctx, argv[1])
    return 0 if zset is None else len(zset)


_WITHSCORE: Final = NewOptions(V8, b"WITHSCORE", lambda argv: argv[3:])


@versioned
def _rank(ctx: Context, argv: Argv, *, reverse: bool) -> Reply:
    if len(argv) > 4:
        raise wrong_arity(argv)
    with_score = len(argv) == 4
    if with_score and argv[3].upper() != b"WITHSCORE":
        raise syntax_error()
    zset = zset_at(ctx, argv[1])
    rank = None if zset is None else zset.rank(argv[2])
    if zset is None or rank is None:
        return NIL_ARRAY if with_score else None
    if reverse:
        rank = len(zset) - 1 - rank
    return [rank, zset.score(argv[2])] if with_score else rank


_RANK: Final[dict[str, Any]] = {
    "arity": -3,
    "flags": "readonly fast",
    "keys": (1, 1, 1),
    "group": "sorted-set",
    "since": "2.0.0",
    "script_cost": costs.fixed(100, per_arg=100),
    "new_options": _WITHSCORE,
    "syntax": "key member [WITHSCORE]",
    "complexity": "O(log N) for N members",
}


@command("ZRANK", summary="Get the rank of a member, lowest score first, or nil if it does not exist.", **_RANK)
def zrank(ctx: Context, argv: Argv) -> Reply:
    return _rank(ctx, argv, reverse=False)


@command("ZREVRANK", summary="Get the rank of a member, highest score first, or nil if it does not exist.", **_RANK)
def zrevrank(ctx: Context, argv: Argv) -> Reply:
    return _rank(ctx, argv, reverse=True)


@command(
    "ZCOUNT",
    arity=4,
    flags="readonly fast",
    keys=(1, 1, 1),
    group="sorted-set",
    since="2.0.0",
    summary="Count the members within a score range.",
    script_cost=costs.fixed(800),
    syntax="key min max",
    complexity="O(log N) for N members",
)
def zcount(ctx: Context, argv: Argv) -> Reply:
    wanted = parse_score_range(argv[2], argv[3])
    zset = zset_at(ctx, argv[1])
    start, stop = (0, 0) if zset is None else span_of_scores(zset, wanted)
    return stop - start


@command(
    "ZLEXCOUNT",
    arity=4,
    flags="readonly fast",
    keys=(1, 1, 1),
    group="sorted-set",
    since="2.8.9",
    summary="Count the members within a lexicographic range. All scores must be equal.",
    script_cost=costs.fixed(800),
    syntax="key min max",
    complexity="O(log N) for N members",
)
def zlexcount(ctx: Context, argv: Argv) -> Reply:
    wanted = parse_lex_range(argv[2], argv[3])
    zset = zset_at(ctx, argv[1])
    start, stop = (0, 0) if zset is None else span_of_members(zset, wanted, scan_budget(ctx))
    return stop - start


# -------------------------------------------------------------------- pop
def pop_from(ctx: Context, key: bytes, zset: ZSet, count: int, *, lowest: bool) -> list[tuple[bytes, float]]:
    """Pop up to ``count`` of the lowest or highest members and return them with their scores, in pop order."""
    count = min(count, size := len(zset))
    ctx.take_elements(count, PAIR_BYTES, of=(zset,))
    require_lookups(ctx, count, zset)
    require_span(ctx, zset, *(span := (0, count) if lowest else (size - count, size)))
    popped = zset.pop_span(*span) if lowest else zset.pop_span(*span)[::-1]
    if popped:
        ctx.db.touch_or_drop(key, zset)
    return popped


def _pop(ctx: Context, argv: Argv, *, lowest: bool) -> Reply:
    if len(argv) > 3:
        raise syntax_error()
    counted = len(argv) == 3
    count = parse_int(argv[2], "value is out of range, must be positive", low=0) if counted else 1
    key = argv[1]
    zset = zset_at(ctx, key)
    if zset is None:
        return []
    popped = pop_from(ctx, key, zset, count, lowest=lowest)
    # RESP3 clients get nested pairs only if they gave a count, and otherwise a flat array.
    return Pairs(popped) if counted else list(popped[0])


_POP: Final[dict[str, Any]] = {
    "arity": -2,
    "flags": "write fast",
    "keys": (1, 1, 1),
    "group": "sorted-set",
    "since": "5.0.0",
    "key_flags": "RW access delete",
    "script_cost": costs.fixed(400, per_item=200),
    "syntax": "key [count]",
    "complexity": "O(log N + M) for M of N members taken",
}


@command("ZPOPMIN", summary="Remove and return the member with the lowest score, or count such members.", **_POP)
def zpopmin(ctx: Context, argv: Argv) -> Reply:
    return _pop(ctx, argv, lowest=True)


@command("ZPOPMAX", summary="Remove and return the member with the highest score, or count such members.", **_POP)
def zpopmax(ctx: Context, argv: Argv) -> Reply:
    return _pop(ctx, argv, lowest=False)


def pop_first_scored(ctx: Context, keys: list[bytes], count: int, *, lowest: bool) -> Reply:
    """Pop up to ``count`` members from the first non-empty sorted set, and return the reply of ZMPOP."""
    for key in keys:
        zset = zset_at(ctx, key)
        if zset is not None:
            return [key, [list(entry) for entry in pop_from(ctx, key, zset, count, lowest=lowest)]]
    return NIL_ARRAY


@command(
    "ZMPOP",
    arity=-4,
    flags="write movablekeys",
    group="sorted-set",
    since="7.0.0",
    key_finder=counted_keys,
    summary="Pop members from the first non-empty sorted set. Returns its key and the members with their scores.",
    key_flags="RW access delete",
    events=multi_pop_events,
    script_cost=costs.fixed(400, per_item=200),
    syntax="numkeys key [key ...] <MIN | MAX> [COUNT count]",
    complexity="O(K + log N + M) for K keys and M of N members taken",
)
def zmpop(ctx: Context, argv: Argv) -> Reply:
    keys, lowest, count = parse_mpop(argv, b"MIN", b"MAX")
    return pop_first_scored(ctx, keys, count, lowest=lowest)


# -------------------------------------------------------------------- random members and scanning
@command(
    "ZRANDMEMBER",
    arity=-2,
    flags="readonly",
    keys=(1, 1, 1),
    group="sorted-set",
    since="6.2.0",
    summary="Get random members of a sorted set. A positive count returns distinct members; a negative count allows repeats.",
    script_cost=costs.fixed(400, per_item=200),
    syntax="key [count [WITHSCORES]]",
    complexity="O(M log N) for M draws from N members",
)
def zrandmember(ctx: Context, argv: Argv) -> Reply:
    if len(argv) == 2:
        zset = zset_at(ctx, argv[1])
        return None if zset is None else zset.at(draw(ctx.rng, len(zset)))[0]
    count, with_scores = parse_count(argv, b"WITHSCORES")
    zset = zset_at(ctx, argv[1])
    if zset is None or count == 0:
        return []
    ctx.require_elements(min(count, len(zset)), PAIR_BYTES, of=(zset,))
    drawn = positions(ctx.rng, len(zset), count)
    require_each(ctx, zset, lambda at: zset.items_at(at)[0][:1], drawn)
    entries = zset.items_at(drawn)
    check_repeated(count, (member for member, _ in entries))
    return Pairs(entries) if with_scores else [member for member, _ in entries]


@command(
    "ZSCAN",
    arity=-3,
    flags="readonly",
    keys=(1, 1, 1),
    group="sorted-set",
    since="2.8.0",
    summary="Iterate over the members and scores of a sorted set. Cursor 0 starts and ends the iteration.",
    script_cost=scan_cost,
    new_options=NewOptions(V8, b"NOSCORES", scan_option_names),
    syntax="key cursor [MATCH pattern] [COUNT count] [NOSCORES]",
    complexity="O(log N + M) for a page of M of N members",
)
def zscan(ctx: Context, argv: Argv) -> Reply:
    cursor = parse_cursor(argv[2])
    zset = zset_at(ctx, argv[1])
    if zset is None:
        return [b"0", []]
    options = parse_scan_options(ctx, argv[3:], b"NOSCORES")
    scores = zset.scores
    if len(scores) <= SMALL_MAX:
        require_strings(ctx, scores)
        cursor, page = 0, list(zset)
    else:
        cursor, page = scan_page(ctx, scores, cursor, options.count)
    if options.match is not None:
        page = list(filter(options.match, page))
    if options.names_only:
        return [b"%d" % cursor, page]
    return [b"%d" % cursor, alternated(page, map(_scan_text, map(scores.__getitem__, page)))]


def _scan_text(score: float) -> bytes:
    """Format a score for ZSCAN, which sends bulk strings in both protocols. Integral scores are printed without an
    exponent.
    """
    return b"%d" % score if score.is_integer() and abs(score) <= INTEGRAL_SCORE_MAX else format_float(score)
