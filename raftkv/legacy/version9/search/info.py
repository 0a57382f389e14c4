"""The reply to FT.INFO below cluster version 10. Scripts can store it, so nothing here may change."""

from __future__ import annotations

from typing import Any

from raftkv.commands.index_builds import pause_reason
from raftkv.commands.registry import Context
from raftkv.commands.search.info import _errors
from raftkv.indexes.fields.terms import TextIndex
from raftkv.indexes.schema import FLAGS, TAG, TEXT, Field
from raftkv.indexes.search_index import SearchIndex
from raftkv.indexes.tokens import DEFAULT_STOPWORDS


def describe(_ctx: Context, index: SearchIndex, progress: float) -> dict[bytes, Any]:
    """Return the reply in its RESP3 form."""
    schema, build = index.schema, index.build
    info: dict[bytes, Any] = {
        b"index_name": index.name,
        b"index_options": [],
        b"index_definition": {
            b"key_type": b"JSON" if schema.on_json else b"HASH",
            b"prefixes": [*schema.prefixes],
            b"default_score": schema.score,
        },
        b"attributes": [*map(_attribute, schema.fields)],
        b"num_docs": len(index.keys),
        b"num_terms": sum([len(field.terms) for field in index.fields.values() if isinstance(field, TextIndex)]),
        b"total_index_memory_sz_mb": index.memory / (1 << 20),
        b"hash_indexing_failures": len(index.failures),
        b"indexing": int(build is not None),
        b"percent_indexed": progress,
        # The smallest key stands for the last one, because replicas meet the invalid documents in different orders.
        b"Index Errors": _errors(index, len(index.failures), min(index.failures, default=None)),
    }
    if index.is_paused:
        info[b"indexing_paused"] = pause_reason(index).encode()
    if schema.stopwords is not DEFAULT_STOPWORDS:
        info[b"stopwords_list"] = sorted(schema.stopwords)
    return info


def _attribute(field: Field) -> dict[bytes, Any]:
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
    return {**pairs, b"flags": [flag.encode() for flag in FLAGS if flag in field.flags]}
