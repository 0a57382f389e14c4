"""Commands that describe search indexes, and the merging of their replies across shards."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping
from itertools import chain
from typing import Any, Final, TypeAlias

from raftkv.commands import costs
from raftkv.commands.index_builds import pause_reason, require_complete
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.routing import ANY_SHARD, all_shards
from raftkv.commands.search.lookup import find_index, open_index, search_indexes
from raftkv.commands.traits import always
from raftkv.errors import module_error
from raftkv.indexes.fields.terms import TagIndex
from raftkv.indexes.schema import FLAGS, GEO, GEOSHAPE, NUMERIC, TAG, TEXT, VECTOR, Field, Schema, VectorOptions
from raftkv.indexes.search_index import SearchIndex
from raftkv.indexes.tokens import DEFAULT_STOPWORDS
from raftkv.protocol.replies import ByProtocol, Reply, SetReply
from raftkv.rules import versioned
from raftkv.store.index_builds import advance_build
from raftkv.versions import V8, V10
from raftkv.work import BYTES_PER_UNIT, SEARCH_QUERY, WorkBudget

Info: TypeAlias = dict[bytes, Any]

_INFO_BUILD_KEYS: Final = 128
"""FT.INFO begins a build with this many keys, so that a small index is complete as soon as a client asks."""
_OPTIONS: Final = ("NOFREQS", "NOFIELDS", "NOOFFSETS", "NOHL", "MAXTEXTFIELDS")
_FLAGS: Final = sorted(FLAGS, key=["CASESENSITIVE", "SORTABLE", "UNF", "NOSTEM", "NOINDEX", *FLAGS].index)
_TUNING_DEFAULTS: Final[dict[str, dict[str, int]]] = {
    "FLAT": {},
    "HNSW": {"M": 16, "EF_CONSTRUCTION": 200, "EF_RUNTIME": 10},
    "SVS-VAMANA": {"GRAPH_MAX_DEGREE": 32, "CONSTRUCTION_WINDOW_SIZE": 200},
}
_TRAINING_THRESHOLD: Final = 10_240
_MEBIBYTE: Final = 1 << 20
_GC_STATS: Final = {
    **dict.fromkeys((b"bytes_collected", b"total_ms_run", b"total_cycles"), 0.0),
    b"average_cycle_time_ms": math.nan,
    **dict.fromkeys((b"last_run_time_ms", b"gc_numeric_trees_missed", b"gc_blocks_denied"), 0.0),
}
"""A write removes outdated entries at once, so there is no garbage collection."""
_ERRORS: Final = b"Index Errors"
_FAILURES: Final = b"indexing failures"
_STATUS: Final = b"background indexing status"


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
    routing=ANY_SHARD,
)
def ft_list(ctx: Context, _argv: Argv) -> Reply:
    return sorted(search_indexes(ctx))


def merge_tag_values(_argv: Argv, replies: Iterable[Iterable[bytes]]) -> Reply:
    """Return the reply to FT.TAGVALS, given that of each shard."""
    return SetReply(sorted({*chain.from_iterable(replies)}))


@command(
    "FT.TAGVALS",
    arity=3,
    flags="readonly",
    group="search",
    since="raftkv 0.1.0",
    version=V10,
    syntax="index attribute",
    complexity="O(N) for N distinct tags",
    summary="List the distinct tags of a TAG field.",
    reads_any_key=always,
    script_cost=costs.fixed(5_000, per_item=50),
    routing=all_shards(merge_tag_values),
)
def ft_tagvals(ctx: Context, argv: Argv) -> Reply:
    with open_index(ctx, argv[1]) as index:
        field = index.fields.get(argv[2])
        if not isinstance(field, TagIndex):
            raise module_error("No such field" if field is None else "Not a tag field")
        WorkBudget(SEARCH_QUERY, ctx).spend(len(field.terms) + field.term_bytes // BYTES_PER_UNIT)
        return SetReply(field.terms)


def merge_info(_argv: Argv, replies: list[Info]) -> Reply:
    """Return the reply to FT.INFO, given that of each shard in RESP3. ``num_terms`` counts a word once per shard."""
    info = min(replies, key=len).copy()  # a shard of an earlier cluster version has fewer fields
    for name in info:
        if name.startswith((b"num_", b"max_", b"hash_")) or name.endswith(b"_mb"):
            info[name] = sum([reply[name] for reply in replies])
    info[b"attributes"] = [*map(_attribute_reply, info[b"attributes"])]
    info[b"indexing"] = max(reply[b"indexing"] for reply in replies)
    info[b"percent_indexed"] = min(reply[b"percent_indexed"] for reply in replies)
    info[_ERRORS] = _merge_errors(replies)
    if reasons := [reply[b"indexing_paused"] for reply in replies if b"indexing_paused" in reply]:
        info[b"indexing_paused"] = reasons[0]
        info[_ERRORS][_STATUS] = b"OOM failure"
    if b"field statistics" in info:
        # A shard that has yet to copy an FT.ALTER lacks the last fields.
        fields = zip(*[reply[b"field statistics"] for reply in replies], strict=False)
        info |= _averages(info) | {b"field statistics": [{**all_[0], _ERRORS: _merge_errors(all_)} for all_ in fields]}
    return info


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
    routing=all_shards(merge_info),
)
def ft_info(ctx: Context, argv: Argv) -> Reply:
    index = find_index(ctx, argv[1])
    if not ctx.can_await_index:  # only a read outside the log may reveal this node's progress
        require_complete(ctx, index)
    elif index.build is not None and not index.is_paused and index.build.examined < _INFO_BUILD_KEYS:
        advance_build(ctx.db, index, _INFO_BUILD_KEYS)
    progress = 1.0 if index.build is None else min(0.99, index.build.examined / max(ctx.db.size, 1))
    info = _describe(ctx, index, progress)
    return {**info, b"attributes": [*map(_attribute_reply, info[b"attributes"])]}


def _attribute_reply(attribute: Info) -> Reply:
    """Return an attribute of FT.INFO, given in its RESP3 form. In RESP2 the flags follow the pairs without a name."""
    pairs = [item for pair in attribute.items() if pair[0] != b"flags" for item in pair]
    return ByProtocol([*pairs, *attribute[b"flags"]], attribute)


@versioned
def _describe(_ctx: Context, index: SearchIndex, progress: float) -> Info:
    """Return all fields of Redis in its order, because some clients read them by position."""
    schema = index.schema
    counts = Counter(field for field, _ in index.failures.values())
    info: Info = {
        b"index_name": index.name,
        b"index_options": [option.encode() for option in _OPTIONS if option in schema.options],
        b"index_definition": _definition(schema),
        b"attributes": [*map(_attribute, schema.fields)],
        **_sizes(index),
        b"hash_indexing_failures": len(index.failures),
        b"total_indexing_time": 0.0,
        b"indexing": int(index.build is not None),
        b"percent_indexed": progress,
        b"number_of_uses": 0,
        b"cleaning": 0,
        b"gc_stats": _GC_STATS,
        b"cursor_stats": dict.fromkeys((b"global_idle", b"global_total", b"index_capacity", b"index_total"), 0),
    }
    if schema.stopwords is not DEFAULT_STOPWORDS:
        info[b"stopwords_list"] = sorted(schema.stopwords)
    info[b"dialect_stats"] = {b"dialect_%d" % dialect: 0 for dialect in range(1, 5)}
    # Replicas meet the invalid documents in different orders, so the smallest key stands for the last one.
    first: dict[bytes, bytes] = {}
    for key, (name, _) in index.failures.items():
        first[name] = min(key, first.get(name, key))
    errors = _errors(index, len(index.failures), min(first.values(), default=None))
    info[_ERRORS] = {**errors, _STATUS: b"OOM failure" if index.is_paused else b"OK"}
    info[b"field statistics"] = [
        {
            b"identifier": field.identifier,
            b"attribute": field.name,
            _ERRORS: _errors(index, counts[field.name], first.get(field.name)),
        }
        for field in schema.fields
    ]
    info[b"index_format"] = schema.format
    if index.is_paused:
        info[b"indexing_paused"] = pause_reason(index).encode()
    return info


def _definition(schema: Schema) -> Info:
    found = {
        b"key_type": b"JSON" if schema.on_json else b"HASH",
        b"prefixes": [*schema.prefixes],
        b"filter": schema.filter,
        b"default_language": None if schema.language == "english" else schema.language.encode(),
        b"language_field": schema.language_field,
        b"default_score": schema.score,
        b"score_field": schema.score_field,
        b"payload_field": schema.payload_field,
        b"indexes_all": b"true" if "INDEXALL" in schema.options else b"false",
    }
    return {name: value for name, value in found.items() if value is not None}


def _attribute(field: Field) -> Info:
    pairs: Info = {b"identifier": field.identifier, b"attribute": field.name, b"type": field.kind.encode()}
    if field.kind == TEXT:
        pairs[b"WEIGHT"] = field.weight
    elif field.kind == TAG:
        pairs[b"SEPARATOR"] = field.separator
    elif field.kind == GEOSHAPE:
        pairs[b"coord_system"] = field.coordinates.encode()
    elif field.vector is not None:
        pairs |= _vector_parameters(field.vector)
    return {**pairs, b"flags": [flag.encode() for flag in _FLAGS if flag in field.flags]}


def _vector_parameters(vector: VectorOptions) -> Info:
    tuning = dict(vector.tuning)
    pairs: Info = {
        b"algorithm": vector.algorithm.encode(),
        b"data_type": vector.type.encode(),
        b"dim": vector.dim,
        b"distance_metric": vector.metric.encode(),
    }
    for name, default in _TUNING_DEFAULTS[vector.algorithm].items():
        pairs[b"M" if name == "M" else name.lower().encode()] = int(tuning.get(name, default))
    if vector.algorithm == "SVS-VAMANA":
        pairs[b"compression"] = tuning.get("COMPRESSION", b"NO_COMPRESSION")
        if "COMPRESSION" in tuning:
            pairs[b"training_threshold"] = int(tuning.get("TRAINING_THRESHOLD", _TRAINING_THRESHOLD))
        if "REDUCE" in tuning:
            pairs[b"reduced_dim"] = int(tuning["REDUCE"])
    return pairs


def _sizes(index: SearchIndex) -> Info:
    """The parts that Redis keeps in structures of their own are counted in ``inverted_sz_mb``."""

    def size_of(*kinds: str) -> float:
        return sum([field.memory for field in index.fields.values() if field.field.kind in kinds]) / _MEBIBYTE

    total = index.memory / _MEBIBYTE
    sizes: Info = {
        b"num_docs": len(index.keys),
        b"max_doc_id": len(index.keys),
        b"num_terms": index.term_count,
        b"num_records": index.record_count,
        b"inverted_sz_mb": size_of(TEXT, TAG, NUMERIC, GEO),
        b"vector_index_sz_mb": size_of(VECTOR),
        b"total_inverted_index_blocks": 0,
        b"offset_vectors_sz_mb": 0.0,
        b"doc_table_size_mb": total - size_of(TEXT, TAG, NUMERIC, GEO, VECTOR, GEOSHAPE),
        b"sortable_values_size_mb": 0.0,
        b"key_table_size_mb": 0.0,
        b"tag_overhead_sz_mb": 0.0,
        b"text_overhead_sz_mb": 0.0,
        b"total_index_memory_sz_mb": total,
        b"geoshapes_sz_mb": size_of(GEOSHAPE),
    }
    return sizes | _averages(sizes) | {b"offsets_per_term_avg": math.nan, b"offset_bits_per_record_avg": math.nan}


def _averages(sizes: Info) -> Info:
    documents, records = sizes[b"num_docs"], sizes[b"num_records"]
    return {
        b"records_per_doc_avg": records / documents if documents else math.nan,
        b"bytes_per_record_avg": sizes[b"inverted_sz_mb"] * _MEBIBYTE / records if records else math.nan,
    }


def _errors(index: SearchIndex, count: int, key: bytes | None) -> Info:
    message = b"N/A"
    if key is not None:
        field, reason = index.failures[key]
        message = b"Invalid value of field '%b': %b" % (field, reason.encode())
    return {
        _FAILURES: count,
        b"last indexing error": message,
        b"last indexing error key": b"N/A" if key is None else key,
    }


def _merge_errors(reports: Iterable[Mapping[bytes, Any]]) -> Info:
    errors = [report[_ERRORS] for report in reports]
    first = min(errors, key=lambda item: (not item[_FAILURES], item[b"last indexing error key"]))
    return {**first, _FAILURES: sum([item[_FAILURES] for item in errors])}
