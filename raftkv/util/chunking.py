"""Operations on large collections, split into chunks so that the GIL is released regularly.

A single call into C holds the GIL until it returns. Other threads need the GIL periodically, above all the heartbeat
thread (:mod:`raftkv.consensus.heartbeat`). Large collections are therefore never copied, joined or hashed in one call.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Hashable, Iterable, Iterator
from itertools import chain, islice, pairwise
from typing import TYPE_CHECKING, Any, Final, TypeVar

if TYPE_CHECKING:
    from _typeshed import SupportsDunderLT

CHUNK_SIZE: Final = 1 << 16
"""Number of elements handled per call, which takes about ten milliseconds."""
JOINED_MAX: Final = 1 << 12
"""Number of byte strings joined per call. A join takes 80 bytes of scratch memory per part, which malloc then keeps."""

_Item = TypeVar("_Item")
_Key = TypeVar("_Key", bound=Hashable)
_Ordered = TypeVar("_Ordered", bound="SupportsDunderLT[Any]")


def in_chunks(items: Iterable[_Item]) -> Iterator[list[_Item]]:
    """Yield ``items`` in lists of at most :data:`CHUNK_SIZE` elements."""
    rest = iter(items)
    while part := list(islice(rest, CHUNK_SIZE)):
        yield part


def join_in_chunks(parts: list[bytes]) -> bytes:
    """Concatenate ``parts``, :data:`JOINED_MAX` at a time."""
    return b"".join([b"".join(parts[at : at + JOINED_MAX]) for at in range(0, len(parts), JOINED_MAX)])


def unique(items: Iterable[_Key]) -> dict[_Key, None]:
    """Return ``items`` without duplicates, in order of first appearance."""
    rest = iter(items)
    found = dict.fromkeys(islice(rest, CHUNK_SIZE))
    for item in rest:
        found.setdefault(item)
        deque(map(found.setdefault, islice(rest, CHUNK_SIZE)), maxlen=0)
    return found


def sorted_in_chunks(items: Iterable[_Ordered]) -> list[_Ordered]:
    """Sort distinct ``items``: sort each chunk, split all chunks at common pivots, and merge range by range.

    The pivots are regular samples of the sorted chunks, so no range holds more than two chunks' worth of items
    (parallel sorting by regular sampling, Shi and Schaeffer 1992).
    """
    parts = list(in_chunks(items))
    for part in parts:
        part.sort()
    count = len(parts)
    if all(one[-1] < other[0] for one, other in pairwise(parts)):
        return list(chain.from_iterable(parts))
    samples = sorted(part[at] for part in parts for at in range(0, len(part), -(-len(part) // count)))
    pivots = samples[count::count]
    cuts = [[0, *(bisect_left(part, pivot) for pivot in pivots), len(part)] for part in parts]
    found: list[_Ordered] = []
    for span in range(len(pivots) + 1):
        found += sorted(
            chain.from_iterable(part[cut[span] : cut[span + 1]] for part, cut in zip(parts, cuts, strict=True))
        )
    return found
