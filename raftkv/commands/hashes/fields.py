"""The commands that read and write the fields of a hash."""

from __future__ import annotations

from itertools import chain
from typing import Any, Final

from raftkv.commands import costs, longdouble
from raftkv.commands.args import INT64_MAX, INT64_MIN, parse_int, wrong_arity
from raftkv.commands.events import emits
from raftkv.commands.hash_scan import alternated, scan_cost, scan_page
from raftkv.commands.hashes.access import fields_at, fields_of, hash_at, put, remove
from raftkv.commands.hashes.options import parse_fields
from raftkv.commands.paged_reads import require_each, require_strings, require_values
from raftkv.commands.random_draws import REPEATS_MAX, check_repeated, draw, parse_count, positions
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.request_memory import ELEMENT_BYTES, PAIR_BYTES
from raftkv.commands.scan_args import parse_cursor, parse_scan_options
from raftkv.commands.traits import NewOptions, always
from raftkv.errors import CommandError
from raftkv.fast import HashValue
from raftkv.protocol.replies import OK, Pairs, Reply
from raftkv.rules import versioned
from raftkv.store.expiring_hash import LiveFields
from raftkv.versions import V8

_DRAW_COST: Final = 16
"""Drawing a field takes at most as long as visiting this many."""


# -------------------------------------------------------------------- write
_SET_FIELDS: Final[dict[str, Any]] = {
    "arity": -4,
    "flags": "write denyoom fast",
    "keys": (1, 1, 1),
    "group": "hash",
    "since": "2.0.0",
    "key_flags": "RW update",
    "script_cost": costs.no_cost,
    "syntax": "key field value [field value ...]",
    "complexity": "O(N) for N fields named",
}


@command(
    "HSET",
    summary="Set fields of a hash, and remove their TTLs. Returns the number of fields added.",
    **_SET_FIELDS,
)
def hset(ctx: Context, argv: Argv) -> Reply:
    if len(argv) % 2:
        raise wrong_arity(argv)
    key = argv[1]
    return put(ctx, key, hash_at(ctx, key), dict(zip(argv[2::2], argv[3::2], strict=True)))


@command("HMSET", summary="Like HSET, but return OK.", events=emits(b"hset"), **_SET_FIELDS)
def hmset(ctx: Context, argv: Argv) -> Reply:
    hset(ctx, argv)
    return OK


@command(
    "HSETNX",
    arity=4,
    flags="write denyoom fast",
    keys=(1, 1, 1),
    group="hash",
    since="2.0.0",
    summary="Set a hash field only if it does not exist. Returns 1 if it was set.",
    key_flags="RW insert",
    events=emits(b"hset"),
    script_cost=costs.no_cost,
    if_absent=always,
    syntax="key field value",
)
def hsetnx(ctx: Context, argv: Argv) -> Reply:
    key, field = argv[1], argv[2]
    value = hash_at(ctx, key)
    if field in fields_of(ctx, value):
        return 0
    return put(ctx, key, value, {field: argv[3]})


@command(
    "HDEL",
    arity=-3,
    flags="write fast",
    keys=(1, 1, 1),
    group="hash",
    since="2.0.0",
    summary="Delete fields from a hash. Returns the number deleted.",
    key_flags="RW delete",
    script_cost=costs.no_cost,
    syntax="key field [field ...]",
    complexity="O(N) for N fields named",
)
def hdel(ctx: Context, argv: Argv) -> Reply:
    return remove(ctx, argv[1], hash_at(ctx, argv[1]), argv[2:])


@command(
    "HGETDEL",
    arity=-5,
    flags="write fast",
    keys=(1, 1, 1),
    group="hash",
    since="8.0.0",
    version=V8,
    summary="Get the values of hash fields, and delete the fields.",
    key_flags="RW access delete",
    events=emits(b"hdel"),
    script_cost=costs.fixed(500, per_arg=100),
    syntax="key FIELDS numfields field [field ...]",
    complexity="O(N) for N fields named",
)
def hgetdel(ctx: Context, argv: Argv) -> Reply:
    value = hash_at(ctx, argv[1])
    names, live = parse_fields(argv), fields_of(ctx, value)
    require_values(ctx, live, names)
    found = {name: live[name] for name in names if name in live}
    remove(ctx, argv[1], value, found)
    return [found.pop(name, None) for name in names]


@command(
    "HINCRBY",
    arity=4,
    flags="write denyoom fast",
    keys=(1, 1, 1),
    group="hash",
    since="2.0.0",
    summary="Increment the integer in a hash field. A missing field counts as 0.",
    script_cost=costs.no_cost,
    increments=always,
    syntax="key field increment",
)
def hincrby(ctx: Context, argv: Argv) -> Reply:
    key, field = argv[1], argv[2]
    increment = parse_int(argv[3])
    value = hash_at(ctx, key)
    old = fields_of(ctx, value).get(field)
    total = increment if old is None else parse_int(old, "hash value is not an integer") + increment
    if not INT64_MIN <= total <= INT64_MAX:
        raise CommandError("increment or decrement would overflow")
    put(ctx, key, value, {field: b"%d" % total}, keep_ttl=True)
    return total


@command(
    "HINCRBYFLOAT",
    arity=4,
    flags="write denyoom fast",
    keys=(1, 1, 1),
    group="hash",
    since="2.6.0",
    summary="Increment the number in a hash field by a floating-point amount, with 80-bit precision.",
    script_cost=costs.fixed(800),
    increments=always,
    syntax="key field increment",
)
def hincrbyfloat(ctx: Context, argv: Argv) -> Reply:
    key, field = argv[1], argv[2]
    increment = longdouble.parse(argv[3])
    if increment is None:
        raise CommandError("value is NaN or Infinity")
    value = hash_at(ctx, key)
    old = fields_of(ctx, value).get(field, b"0")
    total = longdouble.format_number(longdouble.add(longdouble.parse(old, "hash value is not a float"), increment))
    put(ctx, key, value, {field: total}, keep_ttl=True)
    return total


# -------------------------------------------------------------------- read
@command(
    "HGET",
    arity=3,
    flags="readonly fast",
    keys=(1, 1, 1),
    group="hash",
    since="2.0.0",
    summary="Get the value of a hash field, or nil if it does not exist.",
    script_cost=costs.no_cost,
    syntax="key field",
)
def hget(ctx: Context, argv: Argv) -> Reply:
    return fields_at(ctx, argv[1]).get(argv[2])


@command(
    "HMGET",
    arity=-3,
    flags="readonly fast",
    keys=(1, 1, 1),
    group="hash",
    since="2.0.0",
    summary="Get the values of several hash fields, with nil for each missing field.",
    script_cost=costs.no_cost,
    syntax="key field [field ...]",
    complexity="O(N) for N fields requested",
)
def hmget(ctx: Context, argv: Argv) -> Reply:
    fields = fields_at(ctx, argv[1])
    ctx.require_elements(len(argv), PAIR_BYTES)
    require_values(ctx, fields, argv[2:])
    return [fields.get(field) for field in argv[2:]]


_READ_ALL: Final[dict[str, Any]] = {
    "arity": 2,
    "flags": "readonly",
    "keys": (1, 1, 1),
    "group": "hash",
    "since": "2.0.0",
    "script_cost": costs.no_cost,
    "syntax": "key",
    "complexity": "O(N) for N fields",
}


@command("HGETALL", summary="Get all fields and values of a hash.", **_READ_ALL)
def hgetall(ctx: Context, argv: Argv) -> Reply:
    # Return a copy: inside a transaction, the reply is encoded only after later commands have run.
    fields = _all_fields(ctx, argv[1], PAIR_BYTES)
    require_strings(ctx, chain.from_iterable(fields.items()))
    return dict(fields.items())


def _all_fields(ctx: Context, key: bytes, each: int) -> HashValue | LiveFields:
    fields = fields_at(ctx, key)
    ctx.require_elements(len(fields), each, of=(fields,))
    return fields


@command("HKEYS", summary="Get the field names of a hash.", **_READ_ALL)
def hkeys(ctx: Context, argv: Argv) -> Reply:
    require_strings(ctx, fields := _all_fields(ctx, argv[1], ELEMENT_BYTES))
    return list(fields)


@command("HVALS", summary="Get the values of a hash.", **_READ_ALL)
def hvals(ctx: Context, argv: Argv) -> Reply:
    fields = _all_fields(ctx, argv[1], ELEMENT_BYTES)
    require_strings(ctx, fields.values())
    return list(fields.values())


@command(
    "HLEN",
    arity=2,
    flags="readonly fast",
    keys=(1, 1, 1),
    group="hash",
    since="2.0.0",
    summary="Get the number of fields in a hash.",
    key_flags="RO",
    script_cost=costs.no_cost,
    syntax="key",
)
def hlen(ctx: Context, argv: Argv) -> Reply:
    return len(fields_at(ctx, argv[1]))


@command(
    "HEXISTS",
    arity=3,
    flags="readonly fast",
    keys=(1, 1, 1),
    group="hash",
    since="2.0.0",
    summary="Check whether a hash field exists. Returns 1 or 0.",
    key_flags="RO",
    script_cost=costs.no_cost,
    syntax="key field",
)
def hexists(ctx: Context, argv: Argv) -> Reply:
    return int(argv[2] in fields_at(ctx, argv[1]))


@command(
    "HSTRLEN",
    arity=3,
    flags="readonly fast",
    keys=(1, 1, 1),
    group="hash",
    since="3.2.0",
    summary="Get the length of a hash field's value in bytes.",
    key_flags="RO",
    script_cost=costs.no_cost,
    syntax="key field",
)
def hstrlen(ctx: Context, argv: Argv) -> Reply:
    return len(fields_at(ctx, argv[1]).get(argv[2], b""))


@versioned
def _random_fields(ctx: Context, fields: HashValue | LiveFields, count: int) -> list[bytes]:
    """Draw ``count`` distinct fields, or ``-count`` with replacement."""
    if type(fields) is not LiveFields:
        drawn = [draw(ctx.rng, len(fields))] if count == -1 else positions(ctx.rng, len(fields), count)
        require_each(ctx, fields, fields.names_at, drawn)
        return fields.names_at(drawn)
    stored, live = fields.stored, len(fields)
    # A position among the live fields can be found only by visiting all. So draw among all fields, and skip the expired.
    # With few live fields, the number of draws that this needs would be the greater cost.
    if abs(count) > min(live // _DRAW_COST, REPEATS_MAX):
        return fields.names_at(positions(ctx.rng, live, count))
    picked: list[bytes] = []
    seen: set[bytes] = set()
    while len(picked) < abs(count):
        (name,) = stored.names_at([draw(ctx.rng, len(stored))])
        if name in fields and (count < 0 or name not in seen):
            picked.append(name)
            seen.add(name)
    return picked


@command(
    "HRANDFIELD",
    arity=-2,
    flags="readonly",
    keys=(1, 1, 1),
    group="hash",
    since="6.2.0",
    summary="Get random fields of a hash. A positive count returns distinct fields; a negative count allows repeats.",
    script_cost=costs.by_first_key(500, 1),
    syntax="key [count [WITHVALUES]]",
    complexity="O(M log N) for M draws from N fields",
)
def hrandfield(ctx: Context, argv: Argv) -> Reply:
    if len(argv) == 2:
        fields = fields_at(ctx, argv[1])
        return _random_fields(ctx, fields, -1)[0] if fields else None
    count, with_values = parse_count(argv, b"WITHVALUES")
    fields = fields_at(ctx, argv[1])
    if not fields or count == 0:
        return []
    ctx.require_elements(min(count, len(fields)), PAIR_BYTES, of=(fields,))
    if with_values and count > 0 and not isinstance(fields, LiveFields):  # this case only saves lookups
        drawn = positions(ctx.rng, len(fields), count)
        require_each(ctx, fields, lambda at: fields.items_at(at)[0], drawn)
        return Pairs(fields.items_at(drawn))
    picked = _random_fields(ctx, fields, count)
    check_repeated(count, picked)
    if not with_values:
        return picked
    require_values(ctx, fields, picked)
    check_repeated(count, map(fields.__getitem__, picked))
    return Pairs((field, fields[field]) for field in picked)


@command(
    "HSCAN",
    arity=-3,
    flags="readonly",
    keys=(1, 1, 1),
    group="hash",
    since="2.8.0",
    summary="Iterate over the fields and values of a hash. Cursor 0 starts and ends the iteration.",
    script_cost=scan_cost,
    syntax="key cursor [MATCH pattern] [COUNT count] [NOVALUES]",
    new_options=NewOptions(V8, b"NOVALUES", lambda argv: argv[3::2]),
    complexity="O(log N + M) for a page of M of N fields",
)
def hscan(ctx: Context, argv: Argv) -> Reply:
    cursor = parse_cursor(argv[2])
    fields = fields_at(ctx, argv[1])
    if not fields:
        return [b"0", []]
    options = parse_scan_options(ctx, argv[3:], b"NOVALUES")
    cursor, page = scan_page(ctx, fields, cursor, options.count)
    if options.match is not None:
        page = list(filter(options.match, page))
    if options.names_only:
        return [b"%d" % cursor, [*page]]
    require_values(ctx, fields, page)
    return [b"%d" % cursor, alternated(page, map(fields.__getitem__, page))]
