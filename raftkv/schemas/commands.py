"""The SCHEMA commands. A schema is a row in the table of hooks, which stores, replicates and enforces it."""

from __future__ import annotations

from functools import partial
from typing import Final

from raftkv.commands import costs
from raftkv.commands.args import printable_arg
from raftkv.commands.events import no_events
from raftkv.commands.glob import compile_glob
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.routing import ANY_SHARD, CATALOG, Route, Routing
from raftkv.commands.scan_args import page_access, parse_cursor, parse_page_options
from raftkv.commands.traits import Growth, KeyPrefix
from raftkv.errors import CommandError
from raftkv.hooks.checks import register_check
from raftkv.hooks.hook import CHECK, Hook
from raftkv.hooks.table import HookTable, find_hook, list_hooks, put_hook, remove_hook
from raftkv.protocol.replies import OK, Reply
from raftkv.rules import versioned
from raftkv.schemas.dialects import V10_HEADER, split_stored
from raftkv.schemas.scan import scan
from raftkv.schemas.validator import SchemaValidator
from raftkv.store.keyspace import Keyspace
from raftkv.store.slots import SLOTS
from raftkv.versions import V9

KIND: Final = "schema"
_schema_command = partial(command, group="schemas", since="raftkv 0.1.0", version=V9)

register_check(KIND, lambda stored: SchemaValidator(*split_stored(stored)))


def has_version_10_schema(keyspace: Keyspace) -> bool:
    """Return whether any database has a schema that a shard of an earlier version cannot enforce."""
    table = HookTable.find(keyspace)
    return table is not None and any(hook.source.startswith(V10_HEADER) for hook in table.hooks.values())


def _all_keys(_argv: Argv) -> list[KeyPrefix]:
    """Replacing or removing a schema needs access to all keys, because the call does not show which it protects."""
    return [KeyPrefix(b"", "access update")]


@_schema_command(
    "SCHEMA.SET",
    arity=4,
    flags="logged denyoom admin noscript",
    syntax="name pattern schema",
    complexity="O(N) in the size of the schema",
    summary="Require the keys that match a pattern to satisfy a JSON Schema, from the next write on. Replaces any schema "
    "of that name.",
    acl_categories="admin",
    key_prefixes=_all_keys,
    events=no_events,
    growth=Growth.PROPORTIONAL,
    routing=CATALOG,
)
@versioned
def schema_set(ctx: Context, argv: Argv) -> Reply:
    name, pattern, source = argv[1:]
    put_hook(ctx, Hook(KIND, name, pattern, CHECK, V10_HEADER + source))
    return OK


@_schema_command(
    "SCHEMA.DEL",
    arity=2,
    flags="logged admin noscript",
    syntax="name",
    complexity="O(N) for N schemas",
    summary="Remove a schema. Returns 1 if it existed.",
    acl_categories="admin",
    key_prefixes=_all_keys,
    events=no_events,
    routing=CATALOG,
)
def schema_del(ctx: Context, argv: Argv) -> Reply:
    return int(remove_hook(ctx, KIND, argv[1]))


@_schema_command(
    "SCHEMA.GET",
    arity=2,
    flags="readonly",
    syntax="name",
    summary="Get the text of a schema as it was set, or nil.",
    routing=ANY_SHARD,
)
def schema_get(ctx: Context, argv: Argv) -> Reply:
    schema = find_hook(ctx, KIND, argv[1])
    return None if schema is None else split_stored(schema.source)[0]


@_schema_command(
    "SCHEMA.LIST",
    arity=1,
    flags="readonly",
    complexity="O(N) for N schemas",
    summary="List the schemas of the selected database by name, each with its key pattern.",
    script_cost=costs.fixed(500, per_item=300),
    routing=ANY_SHARD,
)
def schema_list(ctx: Context, _argv: Argv) -> Reply:
    return [{b"name": schema.name, b"pattern": schema.pattern} for schema in list_hooks(ctx, KIND)]


@_schema_command(
    "SCHEMA.SCAN",
    arity=-3,
    flags="readonly noscript",
    syntax="name cursor [MATCH pattern] [COUNT count]",
    complexity="O(COUNT) per call, plus the size of the values",
    summary="Iterate over the existing keys that violate a schema, each with the reason. A call examines about COUNT "
    "keys (default 100). Cursor 0 starts and ends the iteration.",
    key_prefixes=lambda argv: page_access(argv[3:]),
    routing=Routing(Route.CURSOR, parse=lambda argv: parse_cursor(argv[2]) % SLOTS),
)
def schema_scan(ctx: Context, argv: Argv) -> Reply:
    options, cursor = parse_page_options(argv[3:]), parse_cursor(argv[2])
    schema = find_hook(ctx, KIND, argv[1])
    if schema is None:
        raise CommandError(f"no such schema '{printable_arg(argv[1])}'; SCHEMA.LIST lists those of the database")
    page = scan(ctx.db, schema, cursor, options.keys_max, compile_glob(options.pattern))
    return [b"%d" % page.cursor, [{b"key": key, b"error": reason.encode()} for key, reason in page.violations]]
