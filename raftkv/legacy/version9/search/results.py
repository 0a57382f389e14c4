"""The order of search results, the reply of FT.SEARCH, and the merging of the results of several shards.

A shard answers a ``_PARTIAL`` search with its total and its best hits from offset 0, or all its nearest neighbours. Each
hit carries the values by which it is ordered, so the proxy can order the hits of all shards as a single node would.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple, TypeAlias

from raftkv.commands.args import format_float
from raftkv.legacy.version9.search.query_tree import Query
from raftkv.legacy.version9.search.request import Options
from raftkv.protocol.replies import ByProtocol, Reply

SortValue: TypeAlias = float | bytes | None


class Hit(NamedTuple):
    """A document in the result."""

    key: bytes
    score: float
    rank: SortValue
    """The value of the SORTBY field, else the distance in a nearest-neighbour search, else the negated score."""
    distance: float | None
    """The distance in a nearest-neighbour search."""
    fields: dict[bytes, bytes]


def ordered(keys: Iterable[bytes], rank_of: Callable[[bytes], Any], *, descending: bool) -> list[bytes]:
    """Order keys by rank, and then by key. Those whose rank is None come last in both directions."""
    ranks = {key: rank_of(key) for key in sorted(keys)}
    ranked = [key for key, rank in ranks.items() if rank is not None]
    ranked.sort(key=ranks.__getitem__, reverse=descending)
    return ranked + [key for key, rank in ranks.items() if rank is None]


def _sort_key(hit: Hit, options: Options) -> bytes | None:
    if options.sort_by is None or hit.rank is None:
        return None
    return b"$" + hit.rank if isinstance(hit.rank, bytes) else b"#" + format_float(hit.rank)


def reply_of(total: int, hits: Iterable[Hit], options: Options) -> Reply:
    """Return the reply for one page of hits."""
    flat: list[Reply] = [total]
    results = []
    for hit in hits:
        result: dict[bytes, Reply] = {b"id": hit.key}
        if b"WITHSCORES" in options.flags:
            result[b"score"] = hit.score
        if b"WITHSORTKEYS" in options.flags:
            result[b"sortkey"] = _sort_key(hit, options)
        if options.has_content:
            result[b"extra_attributes"] = hit.fields
        flat += result.values()
        results.append(result | {b"values": []})
    return ByProtocol(
        flat, {b"attributes": [], b"format": "STRING", b"results": results, b"total_results": total, b"warning": []}
    )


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
