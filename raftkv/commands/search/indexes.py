"""Commands that create, describe and drop search indexes."""

from __future__ import annotations

from typing import Any, Final

from raftkv.commands import costs
from raftkv.commands.args import printable_arg
from raftkv.commands.cluster_wide import cluster_wide
from raftkv.commands.events import GENERIC, emits
from raftkv.commands.index_builds import pause_reason, require_complete
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.search.lookup import find_index, open_index, search_indexes
from raftkv.commands.traits import Growth, KeyPrefix, always
from raftkv.commands.write_sets import KeyWrite, check_writes
from raftkv.errors import CommandError
from raftkv.indexes.fields.terms import TextIndex
from raftkv.indexes.schema import FLAGS, TAG, TEXT, Field
from raftkv.indexes.search_definition import SearchDefinition
from raftkv.indexes.search_index import SearchIndex
from raftkv.indexes.tokens import DEFAULT_STOPWORDS
from raftkv.protocol.replies import OK, ByProtocol, Reply
from raftkv.store.index_builds import add_index, advance_build, drop_search_indexes
from raftkv.versions import V8, V10

_INFO_BUILD_KEYS: Final = 128
"""FT.INFO begins a build with this many keys, so that a small index is complete as soon as a client asks."""


@command(
    "FT.CREATE",
    arity=-5,
    flags="write denyoom",
    group="search",
    since="raftkv 0.1.0",
    version=V8,
    syntax=(
        "index [ON (HASH | JSON)] [PREFIX count prefix [prefix ...]] [SCORE score] [STOPWORDS count [stopword ...]] "
        "SCHEMA field [AS alias] (TAG | TEXT | NUMERIC | VECTOR) [option ...]"
    ),
    complexity="O(1), then O(N log N) in the background for N keys of the database",
    summary="Create a search index over the hashes or JSON documents whose keys start with a prefix.",
    reads_any_key=always,
    script_cost=costs.fixed(300_000),
    growth=Growth.AMPLIFYING,
)
@cluster_wide
def ft_create(ctx: Context, argv: Argv) -> Reply:
    if argv[1] in search_indexes(ctx):
        raise CommandError("Index already exists")
    add_index(ctx.keyspace, ctx.db, SearchDefinition(argv[1], tuple(argv[2:]), 2 if ctx.version >= V10 else 1))
    return OK


def _deleted_documents(argv: Argv) -> list[KeyPrefix]:
    """With DD, the command deletes the documents of the index, which may be any keys."""
    return [KeyPrefix(b"", "delete")] if b"DD" in map(bytes.upper, argv[2:]) else []


@command(
    "FT.DROPINDEX",
    arity=-2,
    flags="write dangerous",
    group="search",
    since="raftkv 0.1.0",
    version=V8,
    syntax="index [DD]",
    complexity="O(N) for N documents",
    summary="Drop a search index. With DD, also delete the documents that it holds.",
    reads_any_key=always,
    key_prefixes=_deleted_documents,
    checks_writes=True,
    events=emits(b"del", GENERIC),
    script_cost=costs.fixed(300_000),
)
@cluster_wide
def ft_dropindex(ctx: Context, argv: Argv) -> Reply:
    options = [word.upper() for word in argv[2:] if word]  # some clients send "" in place of DD
    if options not in ([], [b"DD"]):
        raise CommandError(f"FT.DROPINDEX does not support {printable_arg(options[-1])}; its only option is DD")
    find_index(ctx, argv[1])
    keys: list[bytes] = []
    if options:
        if ctx.keyspace.slot_states is not None:
            raise CommandError(
                "FT.DROPINDEX does not support DD in a sharded cluster; delete the keys, then drop the index without DD"
            )
        with open_index(ctx, argv[1]) as index:
            keys = list(index.keys)
        if ctx.keyspace.write_gate is not None and ctx.version >= V10:
            keys.sort()  # hooks see the order, and that of an index differs between replicas
            check_writes(ctx, ctx.db_index, [*map(KeyWrite, keys)])
    drop_search_indexes(ctx.db, [argv[1]])
    ctx.db.delete_all(keys)
    return OK


@command(
    "FT._LIST",
    arity=1,
    flags="readonly",
    group="search",
    since="raftkv 0.1.0",
    version=V8,
    complexity="O(N) for N indexes",
    summary="List the names of the search indexes of the database.",
    reads_any_key=always,
    script_cost=costs.fixed(500, per_item=50),
)
def ft_list(ctx: Context, _argv: Argv) -> Reply:
    return sorted(search_indexes(ctx))


@command(
    "FT.INFO",
    arity=2,
    flags="readonly",
    group="search",
    since="raftkv 0.1.0",
    version=V8,
    syntax="index",
    complexity="O(N) for N fields and invalid documents",
    summary="Describe a search index: its definition, size, invalid documents and the progress of its build.",
    reads_any_key=always,
    script_cost=costs.fixed(100_000),
)
def ft_info(ctx: Context, argv: Argv) -> Reply:
    index = find_index(ctx, argv[1])
    if not ctx.can_await_index:  # only a read outside the log may reveal this node's progress
        require_complete(ctx, index)
    elif index.build is not None and not index.is_paused and index.build.examined < _INFO_BUILD_KEYS:
        advance_build(ctx.db, index, _INFO_BUILD_KEYS)
    schema, build = index.schema, index.build
    texts = [field for field in index.fields.values() if isinstance(field, TextIndex)]
    info: dict[bytes, Any] = {
        b"index_name": argv[1],
        b"index_options": [],
        b"index_definition": {
            b"key_type": b"JSON" if schema.on_json else b"HASH",
            b"prefixes": [*schema.prefixes],
            b"default_score": schema.score,
        },
        b"attributes": [*map(_attribute, schema.fields)],
        b"num_docs": len(index.keys),
        b"num_terms": sum([len(text.terms) for text in texts]),
        b"total_index_memory_sz_mb": index.memory / (1 << 20),
        b"hash_indexing_failures": len(index.failures),
        b"indexing": int(build is not None),
        b"percent_indexed": 1.0 if build is None else min(0.99, build.examined / max(ctx.db.size, 1)),
        b"Index Errors": _errors(index),
    }
    if index.is_paused:
        info[b"indexing_paused"] = pause_reason(index).encode()
    if schema.stopwords is not DEFAULT_STOPWORDS:
        info[b"stopwords_list"] = sorted(schema.stopwords)
    return info


def _errors(index: SearchIndex) -> dict[bytes, Any]:
    """Describe the invalid document with the smallest key, because replicas meet them in different orders."""
    key = message = b"N/A"
    if index.failures:
        key = min(index.failures)
        field, reason = index.failures[key]
        message = b"Invalid value of field '%b': %b" % (field, reason.encode())
    return {b"indexing failures": len(index.failures), b"last indexing error": message, b"last indexing error key": key}


def _attribute(field: Field) -> Reply:
    pairs: dict[bytes, Any] = {b"identifier": field.identifier, b"attribute": field.name, b"type": field.kind.encode()}
    if field.kind == TEXT:
        pairs[b"WEIGHT"] = field.weight
    elif field.kind == TAG:
        pairs[b"SEPARATOR"] = field.separator
    elif (vector := field.vector) is not None:
        pairs[b"algorithm"] = vector.algorithm.encode()
        pairs[b"data_type"] = vector.type.encode()
        pairs[b"dim"] = vector.dim
        pairs[b"distance_metric"] = vector.metric.encode()
        pairs |= {(b"M" if name == "M" else name.lower().encode()): value for name, value in vector.tuning}
    return attribute_reply({**pairs, b"flags": [flag.encode() for flag in FLAGS if flag in field.flags]})


def attribute_reply(attribute: dict[bytes, Any]) -> Reply:
    """Return an attribute of FT.INFO, given in its RESP3 form. In RESP2 the flags follow the pairs without a name."""
    pairs = [item for pair in attribute.items() if pair[0] != b"flags" for item in pair]
    return ByProtocol([*pairs, *attribute[b"flags"]], attribute)
