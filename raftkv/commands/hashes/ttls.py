"""The commands that set, read and remove the TTLs of hash fields."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from raftkv.commands import costs
from raftkv.commands.events import HASH, del_if_missing
from raftkv.commands.hashes.access import Hash, deadlines_of, expire, fields_of, hash_at, persist, put
from raftkv.commands.hashes.options import TIME_OPTIONS, Options, parse_expire, parse_fields, parse_get_or_set
from raftkv.commands.held_values import charge_pinning, may_be_paged
from raftkv.commands.paged_reads import require_values
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.traits import Event, ExecutedCommand, Write, always
from raftkv.errors import CommandError
from raftkv.protocol.replies import Reply
from raftkv.rules import versioned
from raftkv.store.sizes import element_bytes
from raftkv.store.value_types.expiring_hashes import EXPIRING_HASH
from raftkv.store.value_types.hashes import HASH as HASH_TYPE
from raftkv.store.value_types.registry import value_type_of
from raftkv.versions import V8

_NO_FIELD, _NO_TTL, _SKIPPED, _CHANGED, _DELETED = range(-2, 3)
"""The reply for one field."""
_FIELDS: Final = "FIELDS numfields field [field ...]"
_TIMES: Final = "EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds"
_COMPLEXITY: Final = "O(N) for N fields named"
_COST: Final = costs.fixed(1000, per_arg=150)
_NO_ROOM: Final = (
    "a hash with field TTLs cannot move to the disk tier, and maxmemory has no room for another. Raise maxmemory, "
    "send fewer at once, or set a TTL on the whole key"
)


@versioned
def _write_cost(run: ExecutedCommand) -> int:
    return _COST(run)


def _check_supported(ctx: Context, options: Options) -> None:
    if options.at_ms is not None and ctx.db.eventual:
        raise EXPIRING_HASH.eventual_error(ctx.db_index)


def _check_room(ctx: Context, key: bytes, value: Hash | None, options: Options) -> None:
    """Call this before a command changes anything, if it gives fields the deadline in ``options``."""
    if options.at_ms is not None and options.at_ms > ctx.keyspace.now_ms:
        if is_pageable := may_be_paged(ctx) and value is not None and value_type_of(value) is HASH_TYPE:
            ctx.require_memory(element_bytes(value))
        charge_pinning(ctx, key, value, _NO_ROOM, is_pageable=is_pageable)


def _ttl_events(write: Write, options: Options) -> Iterator[Event]:
    key = write.db_index, write.argv[1]
    if options.at_ms is not None:
        yield HASH, b"hexpire" if options.at_ms > write.now_ms else b"hdel", key
        yield from del_if_missing(write, key)
    elif options.ttl_option == b"PERSIST":
        yield HASH, b"hpersist", key


# ------------------------------------------------------------------ setting TTLs
def _is_allowed(condition: bytes, at_ms: int, current_ms: int | None) -> bool:
    if current_ms is None:
        return condition not in (b"XX", b"GT")
    return not (
        condition == b"NX"
        or (condition == b"GT" and at_ms <= current_ms)
        or (condition == b"LT" and at_ms >= current_ms)
    )


def _declare_expire(name: str, time_option: bytes, placeholder: str, summary: str) -> None:
    @command(
        name,
        arity=-6,
        flags="write fast",
        keys=(1, 1, 1),
        group="hash",
        since="7.4.0",
        version=V8,
        summary=summary,
        key_flags="RW update",
        events=lambda write: _ttl_events(write, parse_expire(write.argv, time_option, write.now_ms)),
        script_cost=_write_cost,
        syntax=f"key {placeholder} [NX | XX | GT | LT] {_FIELDS}",
        complexity=_COMPLEXITY,
        adds_data=always,
    )
    def hexpire(ctx: Context, argv: Argv) -> Reply:
        value = hash_at(ctx, argv[1])
        options = parse_expire(argv, time_option, ctx.now_ms)
        _check_supported(ctx, options)
        at_ms, live, deadlines = options.at_ms, fields_of(ctx, value), deadlines_of(value)
        assert at_ms is not None
        deletes = at_ms <= ctx.keyspace.now_ms
        changed: dict[bytes, int] = {}
        replies: list[Reply] = []
        for field in options.fields:
            if field not in live or (deletes and field in changed):
                replies.append(_NO_FIELD)
            elif _is_allowed(options.condition, at_ms, changed.get(field, deadlines.get(field))):
                changed[field] = at_ms
                replies.append(_DELETED if deletes else _CHANGED)
            else:
                replies.append(_SKIPPED)
        if changed:
            _check_room(ctx, argv[1], value, options)
        expire(ctx, argv[1], value, changed, at_ms)
        return replies


_declare_expire(
    "HEXPIRE",
    b"EX",
    "seconds",
    "Set the TTL of hash fields in seconds. Returns for each field 1 if it was set, 0 if the condition failed, 2 if the "
    "time has passed and the field was deleted, or -2 if it does not exist.",
)
_declare_expire("HPEXPIRE", b"PX", "milliseconds", "Like HEXPIRE, in milliseconds.")
_declare_expire("HEXPIREAT", b"EXAT", "unix-time-seconds", "Like HEXPIRE, with a Unix time in seconds.")
_declare_expire("HPEXPIREAT", b"PXAT", "unix-time-milliseconds", "Like HEXPIRE, with a Unix time in milliseconds.")


@command(
    "HPERSIST",
    arity=-5,
    flags="write fast",
    keys=(1, 1, 1),
    group="hash",
    since="7.4.0",
    version=V8,
    summary="Remove the TTL of hash fields. Returns for each field 1, or -1 if it has no TTL, or -2 if it does not exist.",
    key_flags="RW update",
    script_cost=_write_cost,
    syntax=f"key {_FIELDS}",
    complexity=_COMPLEXITY,
)
def hpersist(ctx: Context, argv: Argv) -> Reply:
    value = hash_at(ctx, argv[1])
    live, deadlines = fields_of(ctx, value), deadlines_of(value)
    changed: dict[bytes, None] = {}
    replies: list[Reply] = []
    for field in parse_fields(argv):
        if field not in live:
            replies.append(_NO_FIELD)
        elif field in deadlines and field not in changed:
            changed[field] = None
            replies.append(_CHANGED)
        else:
            replies.append(_NO_TTL)
    persist(ctx, argv[1], value, changed)
    return replies


# ------------------------------------------------------------------ reading TTLs
def _declare_ttl(name: str, time_option: bytes, summary: str) -> None:
    unit_ms, is_relative = TIME_OPTIONS[time_option]

    @command(
        name,
        arity=-5,
        flags="readonly fast",
        keys=(1, 1, 1),
        group="hash",
        since="7.4.0",
        version=V8,
        summary=summary,
        script_cost=_COST,
        syntax=f"key {_FIELDS}",
        complexity=_COMPLEXITY,
    )
    def httl(ctx: Context, argv: Argv) -> Reply:
        value = hash_at(ctx, argv[1])
        live, deadlines, base_ms = fields_of(ctx, value), deadlines_of(value), ctx.now_ms if is_relative else 0

        def time_of(field: bytes) -> int:
            if field not in live:
                return _NO_FIELD
            return (deadlines[field] - base_ms + unit_ms - 1) // unit_ms if field in deadlines else _NO_TTL

        return [time_of(field) for field in parse_fields(argv)]


_declare_ttl(
    "HTTL",
    b"EX",
    "Get the TTL of hash fields in seconds, rounded up: -1 for a field without one, -2 for a missing field.",
)
_declare_ttl("HPTTL", b"PX", "Like HTTL, in milliseconds.")
_declare_ttl("HEXPIRETIME", b"EXAT", "Like HTTL, but return Unix times in seconds.")
_declare_ttl("HPEXPIRETIME", b"PXAT", "Like HTTL, but return Unix times in milliseconds.")


# ------------------------------------------------------------------ values together with TTLs
def _sets_ttl(argv: Argv) -> bool:
    try:
        return parse_get_or_set(argv, 0, sets=False).at_ms is not None
    except CommandError:
        return False


@command(
    "HGETEX",
    arity=-5,
    flags="write fast",
    keys=(1, 1, 1),
    group="hash",
    since="8.0.0",
    version=V8,
    summary="Get the values of hash fields, and set or remove their TTL.",
    events=lambda write: _ttl_events(write, parse_get_or_set(write.argv, write.now_ms, sets=False)),
    script_cost=_write_cost,
    syntax=f"key [{_TIMES} | PERSIST] {_FIELDS}",
    complexity=_COMPLEXITY,
    adds_data=_sets_ttl,
)
def hgetex(ctx: Context, argv: Argv) -> Reply:
    value = hash_at(ctx, argv[1])
    options = parse_get_or_set(argv, ctx.now_ms, sets=False)
    _check_supported(ctx, options)
    live = fields_of(ctx, value)
    require_values(ctx, live, options.fields)
    found = {field: live[field] for field in options.fields if field in live}
    take = found.copy().pop if options.at_ms is not None and options.at_ms <= ctx.keyspace.now_ms else found.get
    if found:
        _check_room(ctx, argv[1], value, options)
    if options.at_ms is not None:
        expire(ctx, argv[1], value, found, options.at_ms)
    elif options.ttl_option:
        persist(ctx, argv[1], value, found)
    return [take(field, None) for field in options.fields]


def _hsetex_events(write: Write) -> Iterator[Event]:
    yield HASH, b"hset", (write.db_index, write.argv[1])
    yield from _ttl_events(write, parse_get_or_set(write.argv, write.now_ms, sets=True))


def _has_fnx(argv: Argv) -> bool:
    try:
        return parse_get_or_set(argv, 0, sets=True).condition == b"FNX"
    except CommandError:
        return False


@command(
    "HSETEX",
    arity=-6,
    flags="write denyoom fast",
    keys=(1, 1, 1),
    group="hash",
    since="8.0.0",
    version=V8,
    summary="Set hash fields and their TTL. FNX requires that none of them exists, and FXX that all do. Returns 1 if they "
    "were set.",
    key_flags="RW update",
    events=_hsetex_events,
    script_cost=_write_cost,
    if_absent=_has_fnx,
    syntax=f"key [FNX | FXX] [{_TIMES} | KEEPTTL] FIELDS numfields field value [field value ...]",
    complexity=_COMPLEXITY,
)
def hsetex(ctx: Context, argv: Argv) -> Reply:
    options = parse_get_or_set(argv, ctx.now_ms, sets=True)
    _check_supported(ctx, options)
    key, changes = argv[1], dict(zip(options.fields[::2], options.fields[1::2], strict=True))
    value = hash_at(ctx, key)
    live = fields_of(ctx, value)
    if options.condition and any((field in live) is (options.condition == b"FNX") for field in changes):
        return 0
    _check_room(ctx, key, value, options)
    names = list(changes)  # a new hash takes over ``changes``
    put(ctx, key, value, changes, keep_ttl=bool(options.ttl_option))
    if options.at_ms is not None:
        expire(ctx, key, ctx.db.stored(key), names, options.at_ms)
    return 1
