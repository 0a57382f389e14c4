"""Blocking list and sorted set commands, and the commands that restore an element whose reply was never delivered.

The state machine implements the blocking itself (:mod:`raftkv.machine.blocked_clients`). A handler in this module returns nil
when no element is available, which is the final reply in a transaction or a script.

Source: https://redis.io/docs/latest/commands/blpop/ and related commands, version 7.0.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache
from itertools import chain
from typing import Any, Final

from raftkv.commands import costs, longdouble
from raftkv.commands.args import INT64_MAX, format_float, parse_int, parse_mpop, syntax_error
from raftkv.commands.events import emits, list_move_events, multi_pop_events, no_events
from raftkv.commands.key_finders import counted_keys_after_timeout
from raftkv.commands.lists import is_left, lpos, move, pop_first
from raftkv.commands.registry import Argv, Blocking, Context, command
from raftkv.commands.zsets.members import pop_first_scored, pop_from, zset_at
from raftkv.errors import CommandError, LimitError
from raftkv.protocol.replies import NIL_ARRAY, Reply
from raftkv.rules import versioned
from raftkv.store.keyspace import type_name

PUT_BACK: Final = b"RAFT.PUTBACK"
_STEPS: Final = frozenset({b"LREM", b"LPUSH", b"RPUSH", b"ZADD"})


@lru_cache(maxsize=256)  # consumers repeat a few timeouts, and parsing one costs more than the pop
def parse_timeout(raw: bytes) -> int:
    """Parse a timeout in fractional seconds into milliseconds, rounded up; 0 means forever. Raises CommandError."""
    number = longdouble.parse(raw, "timeout is not a float or out of range")
    if number is not None:
        # Multiply in 80-bit floating point like Redis, so that 0.001 s is exactly 1 ms and is not rounded up to 2.
        significand, shift = longdouble.rounded(abs(number.significand) * 1000, 1)
        exponent = number.exponent + shift
        whole, rest = divmod(significand << max(exponent, 0), 1 << max(-exponent, 0))
        millis = -whole if number.significand < 0 else whole + (rest > 0)
        if 0 <= millis <= INT64_MAX:
            return millis
    raise CommandError("timeout is negative")  # Redis gives this message for infinity too


def _trailing_timeout(argv: Argv) -> int:
    return parse_timeout(argv[-1])


def _leading_timeout(argv: Argv) -> int:
    return parse_timeout(argv[1])


def _all_keys(argv: Argv) -> list[bytes]:
    return argv[1:-1]


def _one_key(argv: Argv, key: bytes) -> Argv:
    """Rewrite a command of the form ``BLPOP key [key ...] timeout`` so that it names only ``key``."""
    return [argv[0], key, argv[-1]]


def _one_counted_key(argv: Argv, key: bytes) -> Argv:
    """Rewrite a command of the form ``BLMPOP timeout numkeys key [key ...] ...`` so that it names only ``key``."""
    return [*argv[:2], b"1", key, *argv[3 + int(argv[2]) :]]


# -------------------------------------------------------------------- lists
def _pop(ctx: Context, argv: Argv, *, left: bool) -> Reply:
    _trailing_timeout(argv)
    found = pop_first(ctx, argv[1:-1], 1, left=left)
    return NIL_ARRAY if found is None else [found[0], found[1][0]]


def _undo_pop(push: bytes) -> Callable[[Argv, Any], list[Argv]]:
    return lambda _argv, reply: [[push, *reply]]


@command(
    "BLPOP",
    arity=-3,
    flags="write blocking",
    keys=(1, -2, 1),
    group="list",
    since="2.0.0",
    version=2,
    summary="Pop the head of the first non-empty list, blocking for up to timeout seconds if all are empty.",
    key_flags="RW access delete",
    events=emits(b"lpop"),
    script_cost=costs.fixed(300, per_arg=50),
    syntax="key [key ...] timeout",
    complexity="O(N) for N keys",
    blocking=Blocking(_trailing_timeout, "list", _all_keys, _one_key, _undo_pop(b"LPUSH")),
)
def blpop(ctx: Context, argv: Argv) -> Reply:
    return _pop(ctx, argv, left=True)


@command(
    "BRPOP",
    arity=-3,
    flags="write blocking",
    keys=(1, -2, 1),
    group="list",
    since="2.0.0",
    version=2,
    summary="Like BLPOP, but pop the tail.",
    key_flags="RW access delete",
    events=emits(b"rpop"),
    script_cost=costs.fixed(300, per_arg=50),
    syntax="key [key ...] timeout",
    complexity="O(N) for N keys",
    blocking=Blocking(_trailing_timeout, "list", _all_keys, _one_key, _undo_pop(b"RPUSH")),
)
def brpop(ctx: Context, argv: Argv) -> Reply:
    return _pop(ctx, argv, left=False)


def _undo_mpop(argv: Argv, reply: Any) -> list[Argv]:
    key, taken = reply
    return [[b"LPUSH" if parse_mpop(argv[1:], b"LEFT", b"RIGHT")[1] else b"RPUSH", key, *reversed(taken)]]


@command(
    "BLMPOP",
    arity=-5,
    flags="write blocking movablekeys",
    group="list",
    since="7.0.0",
    version=2,
    key_finder=counted_keys_after_timeout,
    summary="Like LMPOP, but block for up to timeout seconds if all lists are empty.",
    key_flags="RW access delete",
    events=multi_pop_events,
    script_cost=costs.fixed(300, per_arg=50),
    syntax="timeout numkeys key [key ...] <LEFT | RIGHT> [COUNT count]",
    complexity="O(K + M) for K keys and M elements taken",
    blocking=Blocking(_leading_timeout, "list", counted_keys_after_timeout, _one_counted_key, _undo_mpop),
)
def blmpop(ctx: Context, argv: Argv) -> Reply:
    keys, left, count = parse_mpop(argv[1:], b"LEFT", b"RIGHT")
    _leading_timeout(argv)
    found = pop_first(ctx, keys, count, left=left)
    return NIL_ARRAY if found is None else list(found)


def _undo_move(source: bytes, target: bytes, item: bytes, *, from_left: bool, to_left: bool) -> list[Argv]:
    """Return the commands that move ``item`` from the target list back to the source list, to undo a blocking move
    whose reply was never delivered. They have no effect if the item is no longer in the target list.
    """
    return [[b"LREM", target, b"1" if to_left else b"-1", item], [b"LPUSH" if from_left else b"RPUSH", source, item]]


def _source_key(argv: Argv) -> list[bytes]:
    return argv[1:2]


def _unchanged(argv: Argv, _key: bytes) -> Argv:
    return argv


@command(
    "BLMOVE",
    arity=6,
    flags="write denyoom blocking",
    keys=(1, 2, 1),
    group="list",
    since="6.2.0",
    version=2,
    summary="Like LMOVE, but block for up to timeout seconds if the source is empty.",
    key_flags=("RW access delete", "RW insert"),
    events=list_move_events,
    script_cost=costs.fixed(300, per_arg=50),
    syntax="source destination <LEFT | RIGHT> <LEFT | RIGHT> timeout",
    blocking=Blocking(
        _trailing_timeout,
        "list",
        _source_key,
        _unchanged,
        lambda argv, item: _undo_move(argv[1], argv[2], item, from_left=is_left(argv[3]), to_left=is_left(argv[4])),
    ),
)
def blmove(ctx: Context, argv: Argv) -> Reply:
    from_left, to_left = is_left(argv[3]), is_left(argv[4])
    _trailing_timeout(argv)
    return move(ctx, argv[1], argv[2], from_left=from_left, to_left=to_left)


@command(
    "BRPOPLPUSH",
    arity=4,
    flags="write denyoom blocking",
    keys=(1, 2, 1),
    group="list",
    since="2.2.0",
    version=2,
    summary="Equivalent to BLMOVE with RIGHT LEFT.",
    key_flags=("RW access delete", "RW insert"),
    events=list_move_events,
    script_cost=costs.fixed(300, per_arg=50),
    syntax="source destination timeout",
    blocking=Blocking(
        _trailing_timeout,
        "list",
        _source_key,
        _unchanged,
        lambda argv, item: _undo_move(argv[1], argv[2], item, from_left=False, to_left=True),
    ),
)
def brpoplpush(ctx: Context, argv: Argv) -> Reply:
    _trailing_timeout(argv)
    return move(ctx, argv[1], argv[2], from_left=False, to_left=True)


# -------------------------------------------------------------------- sorted sets
def _undo_zpop(key: bytes, entries: list[Any]) -> list[Argv]:
    """Return the command that restores popped members. A member that was added again meanwhile keeps its new score."""
    # A score that was decoded from a RESP2 reply is a string.
    words = (word for member, score in entries for word in (format_float(float(score)), member))
    return [[b"ZADD", key, b"NX", *words]]


_ZPOP_BLOCKING: Final = Blocking(
    _trailing_timeout, "zset", _all_keys, _one_key, lambda _argv, reply: _undo_zpop(reply[0], [reply[1:]])
)


def _pop_scored(ctx: Context, argv: Argv, *, lowest: bool) -> Reply:
    _trailing_timeout(argv)
    for key in argv[1:-1]:
        zset = zset_at(ctx, key)
        if zset is not None:
            return [key, *pop_from(ctx, key, zset, 1, lowest=lowest)[0]]
    return NIL_ARRAY


@command(
    "BZPOPMIN",
    arity=-3,
    flags="write blocking fast",
    keys=(1, -2, 1),
    group="sorted-set",
    since="5.0.0",
    version=2,
    summary="Pop the lowest-scoring member of the first non-empty sorted set, blocking if all are empty.",
    key_flags="RW access delete",
    events=emits(b"zpopmin"),
    script_cost=costs.fixed(600, per_arg=50),
    syntax="key [key ...] timeout",
    complexity="O(K + log N) for K keys and N members",
    blocking=_ZPOP_BLOCKING,
)
def bzpopmin(ctx: Context, argv: Argv) -> Reply:
    return _pop_scored(ctx, argv, lowest=True)


@command(
    "BZPOPMAX",
    arity=-3,
    flags="write blocking fast",
    keys=(1, -2, 1),
    group="sorted-set",
    since="5.0.0",
    version=2,
    summary="Like BZPOPMIN, but pop the highest-scoring member.",
    key_flags="RW access delete",
    events=emits(b"zpopmax"),
    script_cost=costs.fixed(600, per_arg=50),
    syntax="key [key ...] timeout",
    complexity="O(K + log N) for K keys and N members",
    blocking=_ZPOP_BLOCKING,
)
def bzpopmax(ctx: Context, argv: Argv) -> Reply:
    return _pop_scored(ctx, argv, lowest=False)


@command(
    "BZMPOP",
    arity=-5,
    flags="write blocking movablekeys",
    group="sorted-set",
    since="7.0.0",
    version=2,
    key_finder=counted_keys_after_timeout,
    summary="Like ZMPOP, but block for up to timeout seconds if all sorted sets are empty.",
    key_flags="RW access delete",
    events=multi_pop_events,
    script_cost=costs.fixed(400, per_item=200),
    syntax="timeout numkeys key [key ...] <MIN | MAX> [COUNT count]",
    complexity="O(K + log N + M) for K keys and M of N members taken",
    blocking=Blocking(
        _leading_timeout, "zset", counted_keys_after_timeout, _one_counted_key, lambda _argv, reply: _undo_zpop(*reply)
    ),
)
def bzmpop(ctx: Context, argv: Argv) -> Reply:
    keys, lowest, count = parse_mpop(argv[1:], b"MIN", b"MAX")
    _leading_timeout(argv)
    return pop_first_scored(ctx, keys, count, lowest=lowest)


# -------------------------------------------------------------------- undelivered elements
@versioned
def can_undo(ctx: Context, undo: Sequence[Argv]) -> bool:
    """Return False for a move whose source now holds another type. Its element must then stay in the destination."""
    source = ctx.db.get_or_stub(undo[1][1]) if len(undo) > 1 else None
    return source is None or type_name(source) == "list"


def put_back_command(undo: list[Argv], pop: tuple[bytes, int] | None = None) -> Argv:
    """Return the RAFT.PUTBACK that runs the commands of :attr:`Blocking.undo`. ``pop`` is the session request that took
    the elements, if its shard may still put them back itself.
    """
    return [PUT_BACK, *([] if pop is None else [b"POP", pop[0], b"%d" % pop[1]]), *chain.from_iterable(undo)]


def _names_pop(argv: Argv) -> bool:
    return argv[1].upper() == b"POP" and len(argv) > 6


def _undo_in(argv: Argv) -> list[Argv]:
    words = argv[4:] if _names_pop(argv) else argv[1:]
    return [words[:4], words[4:]] if words[0].upper() == b"LREM" and len(words) > 6 else [words]


@command(
    "RAFT.PUTBACK",
    arity=-4,
    flags="logged internal admin noscript no_multi movablekeys",
    group="raft",
    since="raftkv 0.3.0",
    version=11,
    key_finder=lambda argv: [step[1] for step in _undo_in(argv)],
    summary="Undo a blocking pop whose reply was not delivered, even if memory or a disk is full or a hook objects. Only "
    "the proxy may send it. With POP, do nothing if the shard has already undone that request. Reply 1 if it has put "
    "the elements back.",
    events=no_events,
    syntax="[POP session sequence] <[LREM destination count element] <LPUSH | RPUSH> key element [element ...] | "
    "LREM destination count element | ZADD key NX score member [score member ...]>",
    complexity="That of the commands",
)
def put_back(ctx: Context, argv: Argv) -> Reply:
    undo = _undo_in(argv)
    if undo[-1][0].upper() not in _STEPS:
        raise syntax_error()
    if ctx.follow_ups is None:  # the coordinator of a move across shards asks whether both of its steps would succeed
        if len(undo) == 1:
            raise LimitError("RAFT.PUTBACK needs a linearizable database")
        return int(can_undo(ctx, undo) and lpos(ctx, [b"LPOS", undo[0][1], undo[0][3]]) is not None)
    if _names_pop(argv) and not ctx.follow_ups.disown_pop(argv[2], parse_int(argv[3])):
        return 0
    return int(ctx.follow_ups.put_back(ctx, ctx.db_index, undo))
