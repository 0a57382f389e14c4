"""Hash commands. A hash is a ``dict[bytes, bytes]`` that keeps its fields in insertion order.

Source: https://redis.io/docs/latest/commands/?group=hash, version 7.0.
"""

from __future__ import annotations

from itertools import islice
from typing import TypeAlias

from raftkv.commands import costs, longdouble
from raftkv.commands.args import INT64_MAX, INT64_MIN, parse_int
from raftkv.commands.events import emits
from raftkv.commands.hash_scan import scan_page
from raftkv.commands.random_draws import check_repeated, draw, parse_count, positions
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.scan_args import parse_cursor, parse_scan_options
from raftkv.commands.traits import always
from raftkv.errors import CommandError
from raftkv.protocol.replies import OK, Pairs, Reply

Hash: TypeAlias = "dict[bytes, bytes]"


def _hash(ctx: Context, key: bytes) -> Hash | None:
    found: Hash | None = ctx.db.typed(key, dict)
    return found


def _put(ctx: Context, key: bytes, fields: Hash | None, changes: Hash) -> int:
    """Write ``changes`` to the hash at ``key``, creating it if ``fields`` is None. Return the number of new fields."""
    if fields is None:
        ctx.db.set(key, changes)
        return len(changes)
    before = len(fields)
    fields.update(changes)
    ctx.db.touch(key)
    return len(fields) - before


# -------------------------------------------------------------------- write
@command(
    "HSET",
    arity=-4,
    flags="write denyoom fast",
    keys=(1, 1, 1),
    group="hash",
    since="2.0.0",
    summary="Set fields of a hash. Returns the number of fields added.",
    key_flags="RW update",
    script_cost=costs.no_cost,
    syntax="key field value [field value ...]",
    complexity="O(N) for N fields named",
)
def hset(ctx: Context, argv: Argv) -> Reply:
    if len(argv) % 2:
        raise CommandError(f"wrong number of arguments for '{argv[0].decode().lower()}' command")
    key = argv[1]
    return _put(ctx, key, _hash(ctx, key), dict(zip(argv[2::2], argv[3::2], strict=True)))


@command(
    "HMSET",
    arity=-4,
    flags="write denyoom fast",
    keys=(1, 1, 1),
    group="hash",
    since="2.0.0",
    summary="Like HSET, but return OK.",
    key_flags="RW update",
    events=emits(b"hset"),
    script_cost=costs.no_cost,
    syntax="key field value [field value ...]",
    complexity="O(N) for N fields named",
)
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
    fields = _hash(ctx, key)
    if fields is not None and field in fields:
        return 0
    return _put(ctx, key, fields, {field: argv[3]})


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
    key = argv[1]
    fields = _hash(ctx, key)
    if fields is None:
        return 0
    before = len(fields)
    for field in argv[2:]:
        fields.pop(field, None)
    removed = before - len(fields)
    if removed:
        ctx.db.touch_or_drop(key, fields)
    return removed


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
    fields = _hash(ctx, key)
    old = None if fields is None else fields.get(field)
    total = increment if old is None else parse_int(old, "hash value is not an integer") + increment
    if not INT64_MIN <= total <= INT64_MAX:
        raise CommandError("increment or decrement would overflow")
    _put(ctx, key, fields, {field: b"%d" % total})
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
    fields = _hash(ctx, key)
    old = b"0" if fields is None else fields.get(field, b"0")
    total = longdouble.format_number(longdouble.add(longdouble.parse(old, "hash value is not a float"), increment))
    _put(ctx, key, fields, {field: total})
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
    fields = _hash(ctx, argv[1])
    return None if fields is None else fields.get(argv[2])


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
    fields = _hash(ctx, argv[1]) or {}
    return [fields.get(field) for field in argv[2:]]


@command(
    "HGETALL",
    arity=2,
    flags="readonly",
    keys=(1, 1, 1),
    group="hash",
    since="2.0.0",
    summary="Get all fields and values of a hash.",
    script_cost=costs.no_cost,
    syntax="key",
    complexity="O(N) for N fields",
)
def hgetall(ctx: Context, argv: Argv) -> Reply:
    # Return a copy: inside a transaction, the reply is encoded only after later commands have run.
    return dict(_hash(ctx, argv[1]) or {})


@command(
    "HKEYS",
    arity=2,
    flags="readonly",
    keys=(1, 1, 1),
    group="hash",
    since="2.0.0",
    summary="Get the field names of a hash.",
    script_cost=costs.no_cost,
    syntax="key",
    complexity="O(N) for N fields",
)
def hkeys(ctx: Context, argv: Argv) -> Reply:
    return list(_hash(ctx, argv[1]) or ())


@command(
    "HVALS",
    arity=2,
    flags="readonly",
    keys=(1, 1, 1),
    group="hash",
    since="2.0.0",
    summary="Get the values of a hash.",
    script_cost=costs.no_cost,
    syntax="key",
    complexity="O(N) for N fields",
)
def hvals(ctx: Context, argv: Argv) -> Reply:
    return list((_hash(ctx, argv[1]) or {}).values())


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
    return len(_hash(ctx, argv[1]) or ())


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
    return int(argv[2] in (_hash(ctx, argv[1]) or ()))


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
    return len((_hash(ctx, argv[1]) or {}).get(argv[2], b""))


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
    complexity="O(N + M) for M draws from N fields",
)
def hrandfield(ctx: Context, argv: Argv) -> Reply:
    if len(argv) == 2:
        fields = _hash(ctx, argv[1])
        return None if fields is None else next(islice(fields, draw(ctx.rng, len(fields)), None))
    count, with_values = parse_count(argv, b"WITHVALUES")
    fields = _hash(ctx, argv[1])
    if fields is None or count == 0:
        return []
    names = list(fields)
    picked = [names[at] for at in positions(ctx.rng, len(names), count)]
    check_repeated(count, picked)
    if not with_values:
        return picked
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
    script_cost=costs.by_first_key(500, 12),
    syntax="key cursor [MATCH pattern] [COUNT count]",
    complexity="O(N) per call and O(N) for a full iteration, for N fields",
)
def hscan(ctx: Context, argv: Argv) -> Reply:
    cursor = parse_cursor(argv[2])
    fields = _hash(ctx, argv[1])
    if fields is None:
        return [b"0", []]
    options = parse_scan_options(argv[3:])
    cursor, page = scan_page(fields, cursor, options.count)
    if options.match is not None:
        page = list(filter(options.match, page))
    return [b"%d" % cursor, [part for field in page for part in (field, fields[field])]]
