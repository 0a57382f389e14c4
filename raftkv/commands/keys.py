"""Generic commands that work on keys of any type or on whole databases.

Semantics and error messages follow Redis 7.0: https://redis.io/docs/latest/commands/?group=generic
"""

from __future__ import annotations

from typing import Final

from raftkv.commands.args import parse_int, syntax_error
from raftkv.commands.registry import Argv, Context, command
from raftkv.errors import CommandError
from raftkv.protocol.replies import OK, Reply
from raftkv.store.keyspace import Database, copy_value, type_name

_INT32_MAX: Final = 2**31 - 1
_INT32_MIN: Final = -(2**31)
_INDEX_RANGE: Final = f"value is out of range, value must between {_INT32_MIN} and {_INT32_MAX}"


def _database_index(raw: bytes) -> int:
    index = parse_int(raw)
    if not _INT32_MIN <= index <= _INT32_MAX:
        raise CommandError(_INDEX_RANGE)
    return index


def _same_object_error() -> CommandError:
    return CommandError("source and destination objects are the same")


# ------------------------------------------------------------------ existence
def _delete(ctx: Context, argv: Argv) -> Reply:
    delete = ctx.db.delete
    return sum([delete(key) for key in argv[1:]])


@command(
    "DEL",
    arity=-2,
    flags="write",
    keys=(1, -1, 1),
    group="generic",
    since="1.0.0",
    syntax="key [key ...]",
    complexity="O(N)",
    summary="Delete keys of any type. Returns the number deleted.",
)
def del_(ctx: Context, argv: Argv) -> Reply:
    return _delete(ctx, argv)


@command(
    "UNLINK",
    arity=-2,
    flags="write fast",
    keys=(1, -1, 1),
    group="generic",
    since="4.0.0",
    syntax="key [key ...]",
    complexity="O(N)",
    summary="Alias of DEL. Memory is freed immediately.",
)
def unlink(ctx: Context, argv: Argv) -> Reply:
    return _delete(ctx, argv)


@command(
    "MDEL",
    arity=-2,
    flags="write",
    keys=(1, -1, 1),
    group="generic",
    since="raftkv 0.1.0",
    syntax="key [key ...]",
    complexity="O(N)",
    summary="Alias of DEL, for compatibility with kvlite and Bolt.",
)
def mdel(ctx: Context, argv: Argv) -> Reply:
    return _delete(ctx, argv)


@command(
    "DELETE",
    arity=-2,
    flags="write noscript",
    keys=(1, -1, 1),
    group="generic",
    since="raftkv 0.1.0",
    version=3,
    syntax="key [key ...]",
    complexity="O(N)",
    summary="Alias of DEL, for compatibility with kvlite.",
)
def delete_(ctx: Context, argv: Argv) -> Reply:
    return _delete(ctx, argv)


@command(
    "EXISTS",
    arity=-2,
    flags="readonly fast",
    keys=(1, -1, 1),
    group="generic",
    since="1.0.0",
    syntax="key [key ...]",
    complexity="O(N)",
    summary="Count how many of the given keys exist. A key given twice counts twice.",
)
def exists(ctx: Context, argv: Argv) -> Reply:
    db = ctx.db
    return sum([key in db for key in argv[1:]])


@command(
    "TOUCH",
    arity=-2,
    flags="readonly fast",
    keys=(1, -1, 1),
    group="generic",
    since="3.2.1",
    syntax="key [key ...]",
    complexity="O(N)",
    summary="Like EXISTS, but also mark the keys as accessed.",
)
def touch(ctx: Context, argv: Argv) -> Reply:
    return sum(ctx.db.get(key) is not None for key in argv[1:])


@command(
    "TYPE",
    arity=2,
    flags="readonly fast",
    keys=(1, 1, 1),
    group="generic",
    since="1.0.0",
    syntax="key",
    summary="Get the type of a key: string, list, set, zset, hash, stream or ReJSON-RL, or none if it does not exist.",
)
def type_(ctx: Context, argv: Argv) -> Reply:
    value = ctx.db.peek(argv[1])
    return "none" if value is None else type_name(value)


# ------------------------------------------------------------------ renaming and copying
def _transfer(source: Database, key: bytes, target: Database, new_key: bytes) -> None:
    """Move a value and its expiry time to another key, overwriting the target."""
    value, at_ms = source.get(key), source.expire_at(key)
    source.delete(key)
    target.set(new_key, value)
    if at_ms is not None:
        target.set_expiry(new_key, at_ms)


def _require_source(ctx: Context, key: bytes) -> None:
    if key not in ctx.db:
        msg = "no such key"
        raise CommandError(msg)


@command(
    "RENAME",
    arity=3,
    flags="write",
    keys=(1, 2, 1),
    group="generic",
    since="1.0.0",
    syntax="key newkey",
    summary="Rename a key, overwriting the destination.",
)
def rename(ctx: Context, argv: Argv) -> Reply:
    _require_source(ctx, argv[1])
    if argv[1] != argv[2]:
        _transfer(ctx.db, argv[1], ctx.db, argv[2])
    return OK


@command(
    "RENAMENX",
    arity=3,
    flags="write fast",
    keys=(1, 2, 1),
    group="generic",
    since="1.0.0",
    syntax="key newkey",
    summary="Rename a key only if the new name does not exist. Returns 1 if it was renamed.",
)
def renamenx(ctx: Context, argv: Argv) -> Reply:
    _require_source(ctx, argv[1])
    if argv[2] in ctx.db:
        return 0
    _transfer(ctx.db, argv[1], ctx.db, argv[2])
    return 1


@command(
    "COPY",
    arity=-3,
    flags="write denyoom",
    keys=(1, 2, 1),
    group="generic",
    since="6.2.0",
    syntax="source destination [DB destination-db] [REPLACE]",
    complexity="O(N) for N elements, O(1) for a string",
    summary="Copy a value to another key. Returns 1 if it was copied, 0 if the destination exists.",
)
def copy(ctx: Context, argv: Argv) -> Reply:
    source, target, replace = ctx.db, ctx.db, False
    at = 3
    while at < len(argv):
        word = argv[at].upper()
        if word == b"REPLACE":
            replace = True
        elif word == b"DB" and at + 1 < len(argv):
            at += 1
            target = ctx.keyspace[_database_index(argv[at])]
        else:
            raise syntax_error()
        at += 1
    key, new_key = argv[1], argv[2]
    if source is target and key == new_key:
        raise _same_object_error()
    value = source.get(key)
    if value is None or (not replace and new_key in target):
        return 0
    at_ms = source.expire_at(key)
    target.set(new_key, copy_value(value))
    if at_ms is not None:
        target.set_expiry(new_key, at_ms)
    return 1


# ------------------------------------------------------------------ databases
@command(
    "MOVE",
    arity=3,
    flags="write fast",
    keys=(1, 1, 1),
    group="generic",
    since="1.0.0",
    syntax="key db",
    summary="Move a key to another database. Returns 1 if it was moved, 0 if it already exists there.",
)
def move(ctx: Context, argv: Argv) -> Reply:
    key, target = argv[1], ctx.keyspace[_database_index(argv[2])]
    if target is ctx.db:
        raise _same_object_error()
    if key not in ctx.db or key in target:
        return 0
    _transfer(ctx.db, key, target, key)
    return 1


@command(
    "SWAPDB",
    arity=3,
    flags="write fast",
    group="server",
    since="4.0.0",
    syntax="index1 index2",
    complexity="O(1), plus recomputing the digests of both databases",
    summary="Swap two databases atomically for all clients.",
)
def swapdb(ctx: Context, argv: Argv) -> Reply:
    first = parse_int(argv[1], "invalid first DB index", low=_INT32_MIN, high=_INT32_MAX)
    second = parse_int(argv[2], "invalid second DB index", low=_INT32_MIN, high=_INT32_MAX)
    ctx.keyspace.swap(first, second)
    return OK


@command(
    "DBSIZE",
    arity=1,
    flags="readonly fast",
    group="server",
    since="1.0.0",
    summary="Count the keys in the selected database, including expired keys that have not been removed yet.",
)
def dbsize(ctx: Context, _argv: Argv) -> Reply:
    return ctx.db.size


def _check_flush(argv: Argv) -> None:
    """Validate the option of a flush. ASYNC and SYNC behave alike, because the dicts are dropped in one step."""
    if len(argv) > 2 or (len(argv) == 2 and argv[1].upper() not in (b"ASYNC", b"SYNC")):
        raise syntax_error()


@command(
    "FLUSHDB",
    arity=-1,
    flags="write dangerous",
    group="server",
    since="1.0.0",
    syntax="[ASYNC | SYNC]",
    complexity="O(N)",
    summary="Delete all keys of the selected database.",
)
def flushdb(ctx: Context, argv: Argv) -> Reply:
    _check_flush(argv)
    ctx.db.clear()
    return OK


@command(
    "CLEAR",
    arity=-1,
    flags="write dangerous noscript",
    group="server",
    since="raftkv 0.1.0",
    version=3,
    syntax="[ASYNC | SYNC]",
    complexity="O(N)",
    summary="Alias of FLUSHDB, for compatibility with kvlite.",
)
def clear(ctx: Context, argv: Argv) -> Reply:
    return flushdb(ctx, argv)


@command(
    "FLUSHALL",
    arity=-1,
    flags="write dangerous",
    group="server",
    since="1.0.0",
    syntax="[ASYNC | SYNC]",
    complexity="O(N)",
    summary="Delete all keys of all databases.",
)
def flushall(ctx: Context, argv: Argv) -> Reply:
    _check_flush(argv)
    for database in ctx.keyspace.databases:
        database.clear()
    return OK
