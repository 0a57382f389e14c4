"""Key expiry commands. Relative times are added to the log entry's timestamp, so all replicas compute the same
deadline.

https://redis.io/docs/latest/commands/expire/
"""

from __future__ import annotations

from typing import Any, Final

from raftkv.commands import costs
from raftkv.commands.args import INT64_MAX, INT64_MIN, invalid_expire, parse_int, printable_arg
from raftkv.commands.events import emits_or_deletes
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.traits import always
from raftkv.errors import CommandError
from raftkv.protocol.replies import Reply

_CONDITIONS: Final = frozenset((b"NX", b"XX", b"GT", b"LT"))
_FOREVER: Final = INT64_MAX + 1
"""The deadline that GT and LT assume for a key without a TTL, later than any real deadline."""
_MISSING: Final = -2
_NO_EXPIRY: Final = -1


def _parse_conditions(args: list[bytes]) -> set[bytes]:
    found = set()
    for word in args:
        if (condition := word.upper()) not in _CONDITIONS:
            raise CommandError(f"Unsupported option {printable_arg(word)}")
        found.add(condition)
    if len(found) == 1:
        return found
    if b"NX" in found:
        msg = "NX and XX, GT or LT options at the same time are not compatible"
        raise CommandError(msg)
    if {b"GT", b"LT"} <= found:
        msg = "GT and LT options at the same time are not compatible"
        raise CommandError(msg)
    return found


def _allowed(conditions: set[bytes], at_ms: int, current_ms: int | None) -> bool:
    if (b"NX" in conditions and current_ms is not None) or (b"XX" in conditions and current_ms is None):
        return False
    compared = _FOREVER if current_ms is None else current_ms
    return not ((b"GT" in conditions and at_ms <= compared) or (b"LT" in conditions and at_ms >= compared))


def _expire(ctx: Context, argv: Argv, *, unit_ms: int, base_ms: int) -> int:
    """Run EXPIRE or a variant: set the key's deadline to ``base_ms + argv[2] * unit_ms``. A past deadline deletes the
    key.
    """
    conditions = _parse_conditions(argv[3:]) if len(argv) > 3 else None
    at_ms = parse_int(argv[2]) * unit_ms
    # Negative times are allowed and delete the key. Only values that overflow 64 bits are rejected.
    if not INT64_MIN <= at_ms <= INT64_MAX - base_ms:
        raise invalid_expire(argv[0].decode().lower())
    at_ms += base_ms
    db, key = ctx.db, argv[1]
    if key not in db or (conditions and not _allowed(conditions, at_ms, db.expire_at(key))):
        return 0
    db.set_expiry(key, at_ms)
    return 1


_SET_DEADLINE: Final[dict[str, Any]] = {
    "arity": -3,
    "flags": "write fast",
    "keys": (1, 1, 1),
    "group": "generic",
    "key_flags": "RW update",
    "script_cost": costs.no_cost,
    "ignores_values": always,
}


@command(
    "EXPIRE",
    since="1.0.0",
    syntax="key seconds [NX | XX | GT | LT]",
    summary="Set a key's time to live in seconds.",
    events=emits_or_deletes(),
    **_SET_DEADLINE,
)
def expire(ctx: Context, argv: Argv) -> Reply:
    return _expire(ctx, argv, unit_ms=1000, base_ms=ctx.now_ms)


@command(
    "PEXPIRE",
    since="2.6.0",
    syntax="key milliseconds [NX | XX | GT | LT]",
    summary="Set a key's time to live in milliseconds.",
    events=emits_or_deletes(b"expire"),
    **_SET_DEADLINE,
)
def pexpire(ctx: Context, argv: Argv) -> Reply:
    return _expire(ctx, argv, unit_ms=1, base_ms=ctx.now_ms)


@command(
    "EXPIREAT",
    since="1.2.0",
    syntax="key unix-time-seconds [NX | XX | GT | LT]",
    summary="Set a key's expiry time as a Unix timestamp in seconds.",
    events=emits_or_deletes(b"expire"),
    **_SET_DEADLINE,
)
def expireat(ctx: Context, argv: Argv) -> Reply:
    return _expire(ctx, argv, unit_ms=1000, base_ms=0)


@command(
    "PEXPIREAT",
    since="2.6.0",
    syntax="key unix-time-milliseconds [NX | XX | GT | LT]",
    summary="Set a key's expiry time as a Unix timestamp in milliseconds.",
    events=emits_or_deletes(b"expire"),
    **_SET_DEADLINE,
)
def pexpireat(ctx: Context, argv: Argv) -> Reply:
    return _expire(ctx, argv, unit_ms=1, base_ms=0)


def _deadline_reply(ctx: Context, key: bytes, *, unit_ms: int, base_ms: int) -> int:
    """Return the reply of TTL, PTTL, EXPIRETIME or PEXPIRETIME: the time from ``base_ms`` to the key's deadline, in
    units of ``unit_ms``, rounded half up. Return -1 if the key has no TTL, and -2 if it is missing.
    """
    if key not in ctx.db:
        return _MISSING
    at_ms = ctx.db.expire_at(key)
    return _NO_EXPIRY if at_ms is None else (at_ms - base_ms + unit_ms // 2) // unit_ms


_GET_DEADLINE: Final[dict[str, Any]] = {
    "arity": 2,
    "flags": "readonly fast",
    "keys": (1, 1, 1),
    "group": "generic",
    "syntax": "key",
    "script_cost": costs.no_cost,
    "ignores_values": always,
}


@command(
    "TTL",
    since="1.0.0",
    summary="Get a key's time to live in seconds. Returns -1 if it has no TTL, -2 if it does not exist.",
    **_GET_DEADLINE,
)
def ttl(ctx: Context, argv: Argv) -> Reply:
    return _deadline_reply(ctx, argv[1], unit_ms=1000, base_ms=ctx.now_ms)


@command(
    "PTTL",
    since="2.6.0",
    summary="Get a key's time to live in milliseconds. Returns -1 if it has no TTL, -2 if it does not exist.",
    **_GET_DEADLINE,
)
def pttl(ctx: Context, argv: Argv) -> Reply:
    return _deadline_reply(ctx, argv[1], unit_ms=1, base_ms=ctx.now_ms)


@command(
    "EXPIRETIME",
    since="7.0.0",
    summary="Get a key's expiry time in Unix seconds. Returns -1 if it has no TTL, -2 if it does not exist.",
    **_GET_DEADLINE,
)
def expiretime(ctx: Context, argv: Argv) -> Reply:
    return _deadline_reply(ctx, argv[1], unit_ms=1000, base_ms=0)


@command(
    "PEXPIRETIME",
    since="7.0.0",
    summary="Get a key's expiry time in Unix milliseconds. Returns -1 if it has no TTL, -2 if it does not exist.",
    **_GET_DEADLINE,
)
def pexpiretime(ctx: Context, argv: Argv) -> Reply:
    return _deadline_reply(ctx, argv[1], unit_ms=1, base_ms=0)


@command(
    "PERSIST",
    arity=2,
    flags="write fast",
    keys=(1, 1, 1),
    group="generic",
    since="2.2.0",
    syntax="key",
    summary="Remove a key's TTL. Returns 1 if it had one.",
    key_flags="RW update",
    script_cost=costs.no_cost,
    ignores_values=always,
)
def persist(ctx: Context, argv: Argv) -> Reply:
    return int(ctx.db.persist(argv[1]))
