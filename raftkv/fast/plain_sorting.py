"""Sorts strings, in Python. ``sorting.c`` does it in C, without an object for each sort key."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from itertools import count, islice
from typing import Any

from raftkv.util.chunking import CHUNK_SIZE, sorted_in_chunks


def sort_strings(
    elements: Collection[bytes],
    wanted: int,
    keys: Iterable[Any] | None = None,
    parse: Callable[[Any], float] | None = None,
    descending: bool = False,
    /,
) -> list[bytes]:
    """Return the first ``wanted`` elements, ordered by their keys and then by themselves.

    By default, an element is its own key. Keys are compared as strings, with None first, or else as the numbers that
    ``parse`` makes of them, with None as 0. It must never return NaN. The C version parses plain decimals itself.
    """
    if keys is None and parse is None and len(elements) <= CHUNK_SIZE:
        return sorted(elements, reverse=descending)[:wanted]
    rows: Iterable[tuple[Any, ...]] = zip(elements if keys is None else keys, elements, count())
    if parse is None:
        rows = ((key is not None, key or b"", element, at) for key, element, at in rows)
    else:
        rows = ((0.0 if key is None else parse(key), element, at) for key, element, at in rows)
    ordered = sorted_in_chunks(rows)
    return [row[-2] for row in islice(reversed(ordered) if descending else ordered, wanted)]
