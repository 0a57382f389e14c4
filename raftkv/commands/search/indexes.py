"""Commands that create, extend and drop search indexes."""

from __future__ import annotations

from functools import partial
from typing import Final

from msgspec.structs import replace

from raftkv.commands import costs
from raftkv.commands.args import printable_arg
from raftkv.commands.cluster_wide import may_redefine_indexes
from raftkv.commands.events import GENERIC, emits
from raftkv.commands.index_costs import admit_indexes
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.routing import CATALOG
from raftkv.commands.search.lookup import check_nothing_to_skip, find_index, open_index, search_indexes
from raftkv.commands.traits import Growth, KeyPrefix, always
from raftkv.commands.write_sets import KeyWrite, check_writes
from raftkv.errors import CommandError, LimitError, module_error
from raftkv.indexes.schema_syntax import SKIP_SCAN
from raftkv.indexes.search_definition import SearchDefinition
from raftkv.protocol.replies import OK, Reply
from raftkv.rules import versioned
from raftkv.store.index_builds import add_index, drop_search_indexes, redefine_index
from raftkv.versions import V8, V10

_FIELD_SYNTAX: Final = "field [AS alias] (TAG | TEXT | NUMERIC | GEO | GEOSHAPE | VECTOR) [option ...]"
_index_command = partial(
    command,
    group="search",
    since="raftkv 0.1.0",
    reads_any_key=always,
    script_cost=costs.fixed(300_000),
    routing=CATALOG,
)


@_index_command(
    "FT.CREATE",
    arity=-5,
    flags="write denyoom",
    version=V8,
    syntax=(
        "index [ON (HASH | JSON)] [PREFIX count prefix [prefix ...]] [FILTER expression] [LANGUAGE language] "
        "[LANGUAGE_FIELD field] [SCORE score] [SCORE_FIELD field] [PAYLOAD_FIELD field] [MAXTEXTFIELDS] [NOOFFSETS] "
        "[NOHL] [NOFIELDS] [NOFREQS] [STOPWORDS count [stopword ...]] [SKIPINITIALSCAN] [INDEXALL (ENABLE | DISABLE)] "
        f"SCHEMA {_FIELD_SYNTAX}"
    ),
    complexity="O(1), then O(N log N) in the background for N keys of the database",
    summary="Create a search index over the hashes or JSON documents whose keys start with a prefix.",
    growth=Growth.AMPLIFYING,
)
@versioned
def ft_create(ctx: Context, argv: Argv) -> Reply:
    if argv[1] in search_indexes(ctx):
        raise module_error("Index already exists")
    definition = SearchDefinition(argv[1], tuple(argv[2:]), 2)
    if SKIP_SCAN in (schema := definition.parse()).options:
        check_nothing_to_skip(ctx, schema.prefixes)
    admit_indexes(ctx, [definition])
    add_index(ctx.keyspace, ctx.db, definition)
    return OK


@_index_command(
    "FT.ALTER",
    arity=-5,
    flags="write denyoom",
    version=V10,
    syntax=f"index [SKIPINITIALSCAN] SCHEMA ADD {_FIELD_SYNTAX}",
    complexity="O(N) for N documents, then O(N log N) in the background for N keys of the database",
    summary="Add fields to a search index, and rebuild it.",
    growth=Growth.AMPLIFYING,
)
def ft_alter(ctx: Context, argv: Argv) -> Reply:
    index = find_index(ctx, argv[1])
    skips_scan = argv[2].upper() == b"SKIPINITIALSCAN"
    subject, action, *fields = argv[2 + skips_scan :]
    if subject.upper() != b"SCHEMA":
        raise module_error("ALTER must be followed by SCHEMA")
    if action.upper() != b"ADD":
        raise module_error("Unknown action passed to ALTER SCHEMA")
    if not fields:
        raise module_error("No fields provided")
    if skips_scan:
        check_nothing_to_skip(ctx, index.prefixes)
    definition = replace(index.definition, additions=(*index.definition.additions, tuple(fields)))
    admit_indexes(ctx, [definition], index.definition)
    redefine_index(ctx.keyspace, ctx.db, definition)
    return OK


def _deleted_documents(argv: Argv) -> list[KeyPrefix]:
    """With DD, the command deletes the documents of the index, which may be any keys."""
    return [KeyPrefix(b"", "delete")] if b"DD" in map(bytes.upper, argv[2:]) else []


@_index_command(
    "FT.DROPINDEX",
    arity=-2,
    flags="write dangerous",
    version=V8,
    syntax="index [DD]",
    complexity="O(N) for N documents",
    summary="Drop a search index. With DD, also delete the documents that it holds.",
    key_prefixes=_deleted_documents,
    checks_writes=True,
    events=emits(b"del", GENERIC),
)
def ft_dropindex(ctx: Context, argv: Argv) -> Reply:
    options = [word.upper() for word in argv[2:] if word]  # some clients send "" in place of DD
    if options not in ([], [b"DD"]):
        raise CommandError(f"FT.DROPINDEX does not support {printable_arg(options[-1])}; its only option is DD")
    return _drop(ctx, argv[1], deletes_documents=bool(options))


def _documents_not_kept(argv: Argv) -> list[KeyPrefix]:
    return [] if b"KEEPDOCS" in map(bytes.upper, argv[2:]) else [KeyPrefix(b"", "delete")]


@_index_command(
    "FT.DROP",
    arity=-2,
    flags="write dangerous",
    version=V10,
    syntax="index [KEEPDOCS]",
    complexity="O(N) for N documents",
    summary="Drop a search index and, without KEEPDOCS, delete the documents that it holds. Prefer FT.DROPINDEX.",
    key_prefixes=_documents_not_kept,
    checks_writes=True,
    events=emits(b"del", GENERIC),
)
def ft_drop(ctx: Context, argv: Argv) -> Reply:
    options = [word.upper() for word in argv[2:] if word]  # some clients send "" in place of KEEPDOCS
    if options not in ([], [b"KEEPDOCS"]):
        raise CommandError(f"FT.DROP does not support {printable_arg(options[-1])}; its only option is KEEPDOCS")
    return _drop(ctx, argv[1], deletes_documents=not options)


def _drop(ctx: Context, name: bytes, *, deletes_documents: bool) -> Reply:
    name = find_index(ctx, name).name
    keys: list[bytes] = []
    if deletes_documents:
        if not may_redefine_indexes(ctx):  # a node of an earlier release has sent it to shard 0 alone
            raise LimitError(
                "FT.DROPINDEX does not support DD in a sharded cluster; delete the keys, then drop the index without DD"
            )
        with open_index(ctx, name) as index:
            keys = list(index.keys)
        _check_deletions(ctx, keys)
    drop_search_indexes(ctx.db, [name])
    ctx.db.delete_all(keys)
    return OK


@versioned
def _check_deletions(ctx: Context, keys: list[bytes]) -> None:
    if ctx.keyspace.write_gate is not None:
        keys.sort()  # hooks see the order, and that of an index differs between replicas
        check_writes(ctx, ctx.db_index, [*map(KeyWrite, keys)])
