"""Empties deleted values in steps, for a :class:`raftkv.store.lazy_free.LazyFreeQueue`."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, Final

from raftkv.fast import HashValue, IndexedSet, ListValue, ZSet

BATCH: Final = 64
"""The number of objects freed in one step."""
_REMOVE_ONE: Final[dict[type[Any], Callable[[Any], object]]] = {
    HashValue: HashValue.popitem,
    ListValue: ListValue.pop,
    IndexedSet: lambda members: IndexedSet.pop_at(members, len(members) - 1),
    ZSet: ZSet.popitem,
    dict: dict.popitem,
    deque: deque.pop,
    list: list.pop,
}


def drain(collection: Any) -> Iterator[None]:
    """Empty a container value, dict, list or deque incrementally, yielding after each batch of elements.

    A subclass's overridden methods are bypassed, so a CRDT container does not record the removals as changes.
    """
    pop = next(pop for kind, pop in _REMOVE_ONE.items() if isinstance(collection, kind))
    while collection:
        for _ in range(min(len(collection), BATCH)):
            pop(collection)
        yield
