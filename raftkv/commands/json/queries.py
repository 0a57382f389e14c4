"""Commands for secondary indexes and queries over JSON documents.

These commands have no key arguments, but can read any key of the database.
"""

from __future__ import annotations

import heapq
from dataclasses import dataclass
from functools import partial
from itertools import chain, islice
from typing import Any

from raftkv.commands.args import INT64_MAX, parse_int, printable_arg, syntax_error
from raftkv.commands.help import data_help
from raftkv.commands.index_builds import require_complete
from raftkv.commands.index_costs import admit_indexes
from raftkv.commands.json.reads import text_at
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.routing import ANY_SHARD, CATALOG, add_up, all_shards
from raftkv.commands.traits import Growth, always
from raftkv.documents.evaluator import PathEvaluator
from raftkv.documents.paths import Path, parse_condition, parse_index_path, parse_path
from raftkv.errors import CommandError
from raftkv.indexes.definitions import Collections, Definition
from raftkv.indexes.planner import candidates, plan
from raftkv.protocol.replies import Reply
from raftkv.rules import versioned
from raftkv.store.cold import is_cold
from raftkv.store.index_builds import add_index
from raftkv.store.read_ahead import ReadAhead
from raftkv.store.value_types.json import JSON
from raftkv.work import BYTES_PER_UNIT, JSON_COMMAND, UNLIMITED, WorkBudget

_query_command = partial(command, group="json", since="raftkv 0.1.0", reads_any_key=always)


def _collections(ctx: Context) -> Collections:
    ctx.db.get_or_stub(b"")  # raises for an eventual database, whose keys are stored elsewhere
    return ctx.db.collections or Collections()


@_query_command(
    "JSON.INDEX ADD",
    arity=-4,
    flags="write denyoom",
    version=3,
    syntax="collection path [PREFIX prefix]",
    complexity="O(1), then O(N log N) in the background for N keys of the database",
    summary="Index a path in the documents whose keys start with the prefix (by default the collection name and a colon). Returns 1 if the index is new.",
    growth=Growth.AMPLIFYING,
    routing=CATALOG,
)
@versioned
def json_index_add(ctx: Context, argv: Argv) -> Reply:
    if len(argv) > 4 and (len(argv) != 6 or argv[4].upper() != b"PREFIX"):
        raise syntax_error()
    collections, name = _collections(ctx), argv[2]
    known = collections.by_name.get(name)
    prefix = argv[5] if len(argv) > 4 else name + b":" if known is None else known.prefix
    definition = Definition(name, prefix, argv[3])
    admit_indexes(ctx, [definition])
    return int(add_index(ctx.keyspace, ctx.db, definition))


@_query_command(
    "JSON.INDEX DEL",
    arity=-3,
    flags="write",
    version=3,
    syntax="collection [path]",
    complexity="O(N) for N entries",
    summary="Drop one or all indexes of a collection, keeping the documents. Returns the number dropped.",
    routing=CATALOG,
)
def json_index_del(ctx: Context, argv: Argv) -> Reply:
    if len(argv) > 4:
        raise syntax_error()
    collections = _collections(ctx)
    removed = collections.remove(argv[2], parse_index_path(argv[3]) if len(argv) > 3 else None)
    if not collections.all:
        ctx.db.collections = None
    return removed


def _merge_indexes(_argv: Argv, replies: list[Any]) -> Reply:
    indexes: dict[tuple[bytes, bytes], list[dict[bytes, Any]]] = {}
    for index in chain.from_iterable(replies):
        indexes.setdefault((index[b"collection"], index[b"path"]), []).append(index)
    return [*map(add_up, indexes.values())]


@_query_command(
    "JSON.INDEX LIST",
    arity=-2,
    flags="readonly",
    version=3,
    syntax="[collection]",
    complexity="O(N) for N indexes",
    summary="List the indexes of the database or of one collection, with their sizes.",
    routing=all_shards(_merge_indexes),
)
def json_index_list(ctx: Context, argv: Argv) -> Reply:
    if len(argv) > 3:
        raise syntax_error()
    listed = {name: collection for name, collection in _collections(ctx).by_name.items() if argv[2:] in ([], [name])}
    for collection in listed.values():
        require_complete(ctx, collection)
    return [
        {
            b"collection": name,
            b"prefix": collection.prefix,
            b"path": index.path.text.encode(),
            b"documents": len(index.by_key),
            b"entries": len(index.entries),
            b"memory": index.memory,
        }
        for name, collection in listed.items()
        for index in collection.indexes
    ]


@_query_command(
    "JSON.INDEX HELP",
    arity=2,
    flags="",
    version=3,
    summary="List the JSON.INDEX subcommands.",
    routing=ANY_SHARD,
)
def json_index_help(ctx: Context, _argv: Argv) -> Reply:
    return data_help(ctx, "JSON.INDEX")


@dataclass(slots=True)
class _FindOptions:
    path: Path
    limit: int = INT64_MAX
    after: bytes | None = None
    form: bytes = b""


def _parse_find(args: Argv, version: int) -> _FindOptions:
    opts, tokens = _FindOptions(parse_path(b".", version)), iter(args)
    for word in tokens:
        name = word.upper()
        if name in (b"NOCONTENT", b"COUNT", b"EXPLAIN") and not opts.form:
            opts.form = name
        elif (value := next(tokens, None)) is None:
            raise syntax_error()
        elif name == b"LIMIT":
            opts.limit = parse_int(value, "LIMIT must be a whole number above 0", low=1)
        elif name == b"AFTER":
            opts.after = value
        elif name == b"RETURN" and not opts.form:
            opts.form, opts.path = name, parse_path(value, version)
        else:
            raise syntax_error()
    return opts


def _merge_matches(argv: Argv, replies: list[Any]) -> Reply:
    """Merge the shards' matches in key order. The shards have validated the options."""
    limit, words = None, iter(argv[3:])
    for word in map(bytes.upper, words):
        if word in {b"LIMIT", b"AFTER", b"RETURN"}:
            value = next(words)
            limit = int(value) if word == b"LIMIT" else limit
    if isinstance(replies[0], list):
        return [*islice(heapq.merge(*replies, key=lambda item: item[0] if isinstance(item, list) else item), limit)]
    if isinstance(replies[0], int):
        return min(total := sum(replies), limit or total)
    explained = add_up(replies)
    explained[b"indexes"] = sorted({path for reply in replies for path in reply[b"indexes"]})
    explained[b"found"] = min(explained[b"found"], limit or explained[b"found"])
    return explained


@_query_command(
    "JSON.FIND",
    arity=-3,
    flags="readonly",
    version=3,
    syntax="collection query [LIMIT count] [AFTER last] [RETURN path | NOCONTENT | COUNT | EXPLAIN]",
    complexity="O(log N + M) for M entries of an index, else O(N) for N documents",
    summary="Find the documents of a collection that match a condition. Returns keys and documents in key order.",
    routing=all_shards(_merge_matches),
)
def json_find(ctx: Context, argv: Argv) -> Reply:
    test, opts, work = (
        parse_condition(argv[2], ctx.version),
        _parse_find(argv[3:], ctx.version),
        WorkBudget(JSON_COMMAND, ctx),
    )
    collection = _collections(ctx).by_name.get(argv[1])
    if collection is None:
        raise CommandError(f"no collection '{printable_arg(argv[1])}' in this database; JSON.INDEX ADD makes one")
    require_complete(ctx, collection)
    ranges = plan(collection, test)
    db, returns_documents = ctx.db, opts.form in (b"", b"RETURN")
    # Looking ahead has its own budget, because the steps of the query must not depend on what is cold.
    cold = ReadAhead(
        db, JSON, lambda: candidates(collection, ranges, opts.after, opts.limit, WorkBudget(UNLIMITED, None))
    )
    found: dict[bytes, Any] = {}
    examined = 0
    for key in candidates(collection, ranges, opts.after, opts.limit, work):
        document = db.get_or_stub(key)
        if is_cold(document):
            document = cold.load(key, document)
        if document is None:  # expired but not yet removed
            work.spend(1)
            continue
        work.spend(2 + document.parsed_bytes // BYTES_PER_UNIT)
        examined += 1
        walk = PathEvaluator(document.open(), work)
        if walk.satisfies(test, walk.root):
            found[key] = document if returns_documents else None
            if len(found) == opts.limit:
                break
    if opts.form == b"EXPLAIN":
        used = sorted({item.of.path.text.encode() for item in ranges or ()})
        return {b"indexes": used, b"documents": len(collection.keys), b"examined": examined, b"found": len(found)}
    if opts.form == b"COUNT":
        return len(found)
    if opts.form == b"NOCONTENT":
        return list(found)
    return [[key, text_at(document, opts.path, work)] for key, document in found.items()]
