"""The order of search results, and the replies of FT.SEARCH and FT.AGGREGATE."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import chain
from typing import Any, TypeAlias

from raftkv.protocol.replies import ByProtocol, Reply

SortValue: TypeAlias = float | bytes | None
Result: TypeAlias = dict[bytes, Reply]
"""One result as RESP3 has it. RESP2 has only the values."""


def ordered(keys: Iterable[bytes], rank_of: Callable[[bytes], Any], *, descending: bool) -> list[bytes]:
    """Order keys by rank, and then by key. Those whose rank is None come last in both directions."""
    ranks = {key: rank_of(key) for key in sorted(keys)}
    ranked = [key for key, rank in ranks.items() if rank is not None]
    ranked.sort(key=ranks.__getitem__, reverse=descending)
    return ranked + [key for key, rank in ranks.items() if rank is None]


def reply_of(total: int, results: list[Result], warnings: Iterable[Reply] = ()) -> Reply:
    """Return the reply for one page of results."""
    maps = [result | {b"values": []} for result in results]
    return ByProtocol(
        [total, *chain.from_iterable(map(dict.values, results))],
        {b"attributes": [], b"format": "STRING", b"results": maps, b"total_results": total, b"warning": [*warnings]},
    )
