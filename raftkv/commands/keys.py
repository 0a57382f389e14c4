"""Generic commands that work on keys of any type or on whole databases.

Semantics and error messages follow Redis 7.0: https://redis.io/docs/latest/commands/?group=generic
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from raftkv.commands import costs
from raftkv.commands.args import parse_int, syntax_error
from raftkv.commands.cluster_wide import may_redefine_indexes
from raftkv.commands.events import GENERIC, emits, no_events
from raftkv.commands.held_values import charge_move
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.request_memory import may_copy
from raftkv.commands.routing import Merge, all_shards, multi_shard
from raftkv.commands.traits import Event, Growth, Removes, Write, always, has_option
from raftkv.errors import CommandError, LimitError
from raftkv.indexes.definitions import definitions_of
from raftkv.protocol.replies import OK, Reply
from raftkv.rules import versioned
from raftkv.store.extensions import check_may_flush, check_may_swap, extensions_of
from raftkv.store.index_builds import drop_search_indexes
from raftkv.store.keyspace import Database
from raftkv.store.sizes import total_bytes
from raftkv.store.timeseries.compaction import Compactor
from raftkv.store.timeseries.series import TimeSeries
from raftkv.store.value_types.registry import value_type_of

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


_DELETE: Final[dict[str, Any]] = {
    "arity": -2,
    "keys": (1, -1, 1),
    "group": "generic",
    "syntax": "key [key ...]",
    "complexity": "O(N)",
    "key_flags": "RM delete",
    "removes": Removes.KEYS,
    "ignores_values": always,
    "routing": multi_shard(Merge.SUM),
}


@command(
    "DEL",
    flags="write",
    since="1.0.0",
    summary="Delete keys of any type. Returns the number deleted.",
    script_cost=costs.no_cost,
    **_DELETE,
)
def del_(ctx: Context, argv: Argv) -> Reply:
    return _delete(ctx, argv)


@command(
    "UNLINK",
    flags="write fast",
    since="4.0.0",
    summary="Alias of DEL. Memory is freed immediately.",
    events=emits(b"del"),
    script_cost=costs.no_cost,
    **_DELETE,
)
def unlink(ctx: Context, argv: Argv) -> Reply:
    return _delete(ctx, argv)


@command(
    "MDEL",
    flags="write",
    since="raftkv 0.1.0",
    summary="Alias of DEL, for compatibility with kvlite and Bolt.",
    alias_of="DEL",
    events=emits(b"del"),
    script_cost=costs.no_cost,
    **_DELETE,
)
def mdel(ctx: Context, argv: Argv) -> Reply:
    return _delete(ctx, argv)


@command(
    "DELETE",
    flags="write noscript",
    since="raftkv 0.1.0",
    version=3,
    summary="Alias of DEL, for compatibility with kvlite.",
    alias_of="DEL",
    events=emits(b"del"),
    **_DELETE,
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
    key_flags="RO",
    script_cost=costs.no_cost,
    ignores_values=always,
    routing=multi_shard(Merge.SUM),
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
    key_flags="RO",
    script_cost=costs.no_cost,
    ignores_values=always,
    routing=multi_shard(Merge.SUM),
)
def touch(ctx: Context, argv: Argv) -> Reply:
    return sum(ctx.db.get_or_stub(key) is not None for key in argv[1:])


@command(
    "TYPE",
    arity=2,
    flags="readonly fast",
    keys=(1, 1, 1),
    group="generic",
    since="1.0.0",
    syntax="key",
    summary="Get the type of a key: string, list, set, zset, hash, stream, ReJSON-RL, vectorset, TSDB-TYPE, MBbloom--, MBbloomCF, CMSk-TYPE, TopK-TYPE or TDIS-TYPE, or none if it does not exist.",
    key_flags="RO",
    script_cost=costs.no_cost,
    ignores_values=always,
)
def type_(ctx: Context, argv: Argv) -> Reply:
    value_type = ctx.db.type_at(argv[1])
    return "none" if value_type is None else value_type.name


# ------------------------------------------------------------------ renaming and copying
def _transfer(ctx: Context, key: bytes, target: Database, new_key: bytes) -> None:
    """Move a value and its expiry time to another key, overwriting the target."""
    source = ctx.db
    value, at_ms = source.get(key), source.expire_at(key)
    if type(value) is TimeSeries and target is source:
        _check_rules_follow(ctx, key, value, new_key)
    charge_move(ctx, key, value, target, new_key)
    if type(value) is TimeSeries:
        Compactor(ctx.keyspace, source).rename(key, value, new_key if target is source else None)
    source.delete(key)
    target.set(new_key, value)
    if at_ms is not None:
        target.set_expiry(new_key, at_ms)
    ctx.keyspace.loads.moved(source, key, target, new_key)


@versioned
def _check_rules_follow(ctx: Context, key: bytes, series: TimeSeries, new_key: bytes) -> None:
    """Raise CommandError if a compaction rule would end because the new name is in another slot of a sharded cluster."""
    compactor = Compactor(ctx.keyspace, ctx.db)
    is_leaving = ctx.keyspace.slot_states is not None and ctx.db.slot_of(key) != ctx.db.slot_of(new_key)
    if is_leaving and (compactor.rules(key, series) or compactor.source(key, series)):
        raise CommandError(
            "this time series has a compaction rule, so it cannot leave its hash slot; nothing was done. Keep its hash "
            "tag in the new name, or delete the rule first"
        )


def _require_source(ctx: Context, key: bytes) -> None:
    if key not in ctx.db:
        msg = "no such key"
        raise CommandError(msg)


def _rename_events(write: Write) -> Iterator[Event]:
    yield GENERIC, b"rename_from", (write.db_index, write.argv[1])
    yield GENERIC, b"rename_to", (write.db_index, write.argv[2])


@command(
    "RENAME",
    arity=3,
    flags="write",
    keys=(1, 2, 1),
    group="generic",
    since="1.0.0",
    syntax="key newkey",
    summary="Rename a key, overwriting the destination.",
    key_flags=("RW access delete", "OW update"),
    events=_rename_events,
    script_cost=costs.fixed(300, per_arg=50),
    growth=Growth.RENAME,
    adds_data=always,
)
def rename(ctx: Context, argv: Argv) -> Reply:
    _require_source(ctx, argv[1])
    if argv[1] != argv[2]:
        _transfer(ctx, argv[1], ctx.db, argv[2])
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
    key_flags=("RW access delete", "OW insert"),
    events=_rename_events,
    script_cost=costs.fixed(300, per_arg=50),
    growth=Growth.RENAME,
    adds_data=always,
    if_absent=always,
)
def renamenx(ctx: Context, argv: Argv) -> Reply:
    _require_source(ctx, argv[1])
    if argv[2] in ctx.db:
        return 0
    _transfer(ctx, argv[1], ctx.db, argv[2])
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
    key_flags=("RO access", "OW update"),
    events=emits(b"copy_to"),
    script_cost=costs.copy_of(4),
    growth=Growth.AMPLIFYING,
    cross_database=has_option(b"DB", 3),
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
            target = ctx.database(_database_index(argv[at]))
        else:
            raise syntax_error()
        at += 1
    key, new_key = argv[1], argv[2]
    if source is target and key == new_key:
        raise _same_object_error()
    value = source.get(key)
    if value is None or (not replace and new_key in target):
        return 0
    if ctx.memory is not None or may_copy(ctx.keyspace):  # otherwise the RAM has room for one copy of the data
        ctx.require_memory(total_bytes(key, value))
    at_ms = source.expire_at(key)
    target.set(new_key, value_type_of(value).copy(value))
    if at_ms is not None:
        target.set_expiry(new_key, at_ms)
    return 1


# ------------------------------------------------------------------ databases
def _move_events(write: Write) -> Iterator[Event]:
    yield GENERIC, b"move_from", (write.db_index, write.argv[1])
    yield GENERIC, b"move_to", (int(write.argv[2]), write.argv[1])


@command(
    "MOVE",
    arity=3,
    flags="write fast",
    keys=(1, 1, 1),
    group="generic",
    since="1.0.0",
    syntax="key db",
    summary="Move a key to another database. Returns 1 if it was moved, 0 if it already exists there.",
    events=_move_events,
    script_cost=costs.fixed(300, per_arg=50),
    growth=Growth.RENAME,
    cross_database=always,
)
def move(ctx: Context, argv: Argv) -> Reply:
    key, target = argv[1], ctx.database(_database_index(argv[2]))
    if target is ctx.db:
        raise _same_object_error()
    if key not in ctx.db or key in target:
        return 0
    _transfer(ctx, key, target, key)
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
    acl_categories="keyspace dangerous",
    events=no_events,
    script_cost=costs.fixed(300_000),
    cross_database=always,
    routing=all_shards(Merge.ALL_SUCCEEDED),
)
def swapdb(ctx: Context, argv: Argv) -> Reply:
    first = parse_int(argv[1], "invalid first DB index", low=_INT32_MIN, high=_INT32_MAX)
    second = parse_int(argv[2], "invalid second DB index", low=_INT32_MIN, high=_INT32_MAX)
    check_swap(ctx, first, second)
    ctx.keyspace.swap(first, second)
    return OK


@versioned
def check_swap(ctx: Context, first: int, second: int) -> None:
    """Raise CommandError if indexes or extensions keep two databases from being swapped."""
    if not may_redefine_indexes(ctx):
        one, other = (set(definitions_of(ctx.keyspace[number].collections)) for number in (first, second))
        if one != other:  # they would swap with the keys, on this shard alone
            raise LimitError(
                "a sharded cluster can swap only databases that have the same JSON indexes and search indexes"
            )
    ctx.keyspace.placement.check_together(first, second)
    for number in (first, second):
        check_may_swap(ctx.keyspace, number)


@command(
    "DBSIZE",
    arity=1,
    flags="readonly fast",
    group="server",
    since="1.0.0",
    summary="Count the keys in the selected database, including expired keys that have not been removed yet.",
    acl_categories="keyspace",
    script_cost=costs.no_cost,
    routing=all_shards(Merge.SUM),
)
def dbsize(ctx: Context, _argv: Argv) -> Reply:
    return ctx.db.size


def _flush(ctx: Context, database: Database) -> None:
    # As in Redis, search indexes go with the keys.
    database.save_indexes()
    database.clear()
    if not database.eventual and may_redefine_indexes(ctx):
        drop_search_indexes(database)


def _check_flush(argv: Argv) -> None:
    """Validate the ASYNC or SYNC option of FLUSHDB and FLUSHALL. Both options behave alike, because a flush drops all
    keys in one step and frees a large database in the background.
    """
    if len(argv) > 2 or (len(argv) == 2 and argv[1].upper() not in (b"ASYNC", b"SYNC")):
        raise syntax_error()


_FLUSH: Final[dict[str, Any]] = {
    "arity": -1,
    "group": "server",
    "syntax": "[ASYNC | SYNC]",
    "complexity": "O(N)",
    "acl_categories": "keyspace",
    "events": no_events,
    "routing": all_shards(Merge.ALL_SUCCEEDED),
}


@command(
    "FLUSHDB",
    flags="write dangerous",
    since="1.0.0",
    summary="Delete all keys of the selected database.",
    script_cost=costs.fixed(300_000),
    removes=Removes.DATABASE,
    **_FLUSH,
)
def flushdb(ctx: Context, argv: Argv) -> Reply:
    _check_flush(argv)
    check_may_flush(ctx.keyspace, ctx.db_index)
    _flush(ctx, ctx.db)
    return OK


@command(
    "CLEAR",
    flags="write dangerous noscript",
    since="raftkv 0.1.0",
    version=3,
    summary="Alias of FLUSHDB, for compatibility with kvlite.",
    alias_of="FLUSHDB",
    removes=Removes.DATABASE,
    **_FLUSH,
)
def clear(ctx: Context, argv: Argv) -> Reply:
    return flushdb(ctx, argv)


@versioned
def _check_keeps_database(ctx: Context) -> None:
    if ctx.in_script and any(extension.flush_veto(ctx.db_index) for extension in extensions_of(ctx.keyspace)):
        raise LimitError("FLUSHALL would drop the branch in which this script runs; send it outside the script")


@command(
    "FLUSHALL",
    flags="write dangerous",
    since="1.0.0",
    summary="Delete all keys of all linearizable databases, or of all eventual ones if one is selected.",
    script_cost=costs.fixed(300_000),
    removes=Removes.ALL_DATABASES,
    **_FLUSH,
)
def flushall(ctx: Context, argv: Argv) -> Reply:
    _check_flush(argv)
    _check_keeps_database(ctx)
    for extension in extensions_of(ctx.keyspace):
        extension.flush_all()
    for database in ctx.keyspace.databases:
        _flush(ctx, database)
    return OK
