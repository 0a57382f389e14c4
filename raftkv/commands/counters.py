"""Counter commands, which operate on strings that hold a number.

https://redis.io/docs/latest/commands/?group=string
"""

from __future__ import annotations

from typing import Any, Final

from raftkv.commands import costs, longdouble
from raftkv.commands.args import INT64_MAX, INT64_MIN, parse_int
from raftkv.commands.events import emits
from raftkv.commands.registry import TABLE, Argv, Context, command
from raftkv.commands.traits import always
from raftkv.errors import CommandError
from raftkv.protocol.replies import Reply
from raftkv.rules import versioned


def _add(ctx: Context, key: bytes, delta: int) -> int:
    """Add ``delta`` to the integer at ``key``, keeping the key's TTL. A missing key counts as 0."""
    db = ctx.db
    old = db.typed(key, bytes)
    total = delta if old is None else parse_int(old) + delta
    if not INT64_MIN <= total <= INT64_MAX:
        msg = "increment or decrement would overflow"
        raise CommandError(msg)
    db.replace(key, b"%d" % total)
    return total


_COUNTER: Final[dict[str, Any]] = {
    "flags": "write denyoom fast",
    "keys": (1, 1, 1),
    "group": "string",
    "since": "1.0.0",
    "script_cost": costs.no_cost,
    "increments": always,
}


@command(
    "INCR",
    arity=2,
    syntax="key",
    summary="Increment the integer at a key by 1. A missing key counts as 0.",
    events=emits(b"incrby"),
    **_COUNTER,
)
def incr(ctx: Context, argv: Argv) -> Reply:
    return _add(ctx, argv[1], 1)


@command(
    "DECR",
    arity=2,
    syntax="key",
    summary="Decrement the integer at a key by 1. A missing key counts as 0.",
    events=emits(b"incrby"),
    **_COUNTER,
)
def decr(ctx: Context, argv: Argv) -> Reply:
    return _add(ctx, argv[1], -1)


@command(
    "INCRBY",
    arity=3,
    syntax="key increment",
    summary="Increment the integer at a key by an amount. A missing key counts as 0.",
    **_COUNTER,
)
def incrby(ctx: Context, argv: Argv) -> Reply:
    return _add(ctx, argv[1], parse_int(argv[2]))


@command(
    "DECRBY",
    arity=3,
    syntax="key decrement",
    summary="Decrement the integer at a key by an amount. A missing key counts as 0.",
    events=emits(b"incrby"),
    **_COUNTER,
)
def decrby(ctx: Context, argv: Argv) -> Reply:
    delta = parse_int(argv[2])
    if delta == INT64_MIN:
        # The negation overflows 64 bits. Redis has a separate message for this case.
        msg = "decrement would overflow"
        raise CommandError(msg)
    return _add(ctx, argv[1], -delta)


@command(
    "INCRBYFLOAT",
    arity=3,
    flags="write denyoom fast",
    keys=(1, 1, 1),
    group="string",
    since="2.6.0",
    syntax="key increment",
    summary="Increment the number at a key by a floating-point amount, with 80-bit precision.",
    script_cost=costs.fixed(800),
    increments=always,
)
def incrbyfloat(ctx: Context, argv: Argv) -> Reply:
    db, key = ctx.db, argv[1]
    old = db.typed(key, bytes)
    text = longdouble.format_number(
        longdouble.add(longdouble.parse(b"0" if old is None else old), longdouble.parse(argv[2]))
    )
    db.replace(key, text)
    return text


# ------------------------------------------------------------------ Bolt-compatible CRDT counters
@versioned
def _require_eventual(ctx: Context, name: str, alternative: str) -> None:
    if not ctx.db.eventual:
        raise CommandError(f"{name} needs an eventual database; use {alternative} here")


def _register_crdt_alias(name: bytes) -> None:
    """Register ``C<name>``, an alias of the counter command ``name`` that works only in eventual databases."""
    base = TABLE[name]

    @command(
        f"C{base.name}",
        arity=base.arity,
        flags=" ".join(base.flags),
        keys=base.keys,
        group="eventual",
        since="raftkv 0.1.0",
        version=2,
        syntax=base.syntax,
        summary=f"{base.name} for eventual databases only. Increments from all nodes are summed.",
        script_cost=costs.fixed(500),
        increments=always,
    )
    def run(ctx: Context, argv: Argv) -> Reply:
        _require_eventual(ctx, f"C{base.name}", base.name)
        reply: Reply = base.function(ctx, argv)
        return reply


for _name in (b"INCR", b"DECR", b"INCRBY"):
    _register_crdt_alias(_name)


@command(
    "CGET",
    arity=2,
    flags="readonly fast",
    keys=(1, 1, 1),
    group="eventual",
    since="raftkv 0.1.0",
    version=2,
    syntax="key",
    summary="Get the counter at a key of an eventual database. Returns 0 if the key is missing.",
    script_cost=costs.fixed(500),
)
def cget(ctx: Context, argv: Argv) -> Reply:
    _require_eventual(ctx, "CGET", "GET")
    value = ctx.db.typed(argv[1], bytes)
    return 0 if value is None else parse_int(value)
