"""The reply of FT.SEARCH, and the merging of the results of several shards.

A shard answers a ``_PARTIAL`` search with its total and its best hits from offset 0, or all its nearest neighbours. Each
hit carries the values by which it is ordered, so the proxy can order the hits of all shards as a single node would.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from raftkv.commands.args import format_float
from raftkv.commands.search.query_tree import Query
from raftkv.commands.search.results import SortValue, ordered
from raftkv.commands.search.results import reply_of as page_reply
from raftkv.legacy.version9.search.request import Options
from raftkv.protocol.replies import Reply


class Hit(NamedTuple):
    """A document in the result."""

    key: bytes
    score: float
    rank: SortValue
    """The value of the SORTBY field, else the distance in a nearest-neighbour search, else the negated score."""
    distance: float | None
    """The distance in a nearest-neighbour search."""
    fields: dict[bytes, bytes]


def _sort_key(hit: Hit, options: Options) -> bytes | None:
    if options.sort_by is None or hit.rank is None:
        return None
    return b"$" + hit.rank if isinstance(hit.rank, bytes) else b"#" + format_float(hit.rank)


def reply_of(total: int, hits: Iterable[Hit], options: Options) -> Reply:
    """Return the reply for one page of hits."""
    results = []
    for hit in hits:
        result: dict[bytes, Reply] = {b"id": hit.key}
        if b"WITHSCORES" in options.flags:
            result[b"score"] = hit.score
        if b"WITHSORTKEYS" in options.flags:
            result[b"sortkey"] = _sort_key(hit, options)
        if options.has_content:
            result[b"extra_attributes"] = hit.fields
        results.append(result)
    return page_reply(total, results)


def merge(parts: Sequence[Any], query: Query, options: Options) -> Reply:
    """Return the reply to a search, given the decoded replies of all shards to its ``_PARTIAL`` form."""
    total = sum([count for count, _ in parts])
    hits = {row[0]: Hit(*row) for _, rows in parts for row in rows}
    keys = list(hits)
    if query.nearest is not None:
        keys = ordered(keys, lambda key: hits[key].distance, descending=False)[: query.nearest.k]
        total = len(keys)
    keys = ordered(keys, lambda key: hits[key].rank, descending=options.descending)
    return reply_of(total, [hits[key] for key in keys[options.offset : options.offset + options.count]], options)
