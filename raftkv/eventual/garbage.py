"""Frees deleted values in bounded steps. Dropping a million objects at once would stop the node."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import Any, Final

from raftkv.store.sets import IndexedSet
from raftkv.store.zset import ZSet

BATCH: Final = 64
"""The number of objects freed in one step of :meth:`LazyFreeQueue.release`."""


class LazyFreeQueue:
    """A lazy-free queue for collections that no key refers to any more. Nested collections are emptied too."""

    def __init__(self) -> None:
        self._pending: deque[Iterator[None]] = deque()

    def __bool__(self) -> bool:
        return bool(self._pending)

    def add(self, steps: Iterator[None]) -> None:
        """Queue an iterator that frees about :data:`BATCH` objects per step."""
        self._pending.append(steps)

    def release(self, budget: int) -> None:
        """Free queued objects for up to ``budget`` steps of about :data:`BATCH` objects each."""
        pending = self._pending
        for _ in range(budget):
            if not pending:
                break
            try:
                next(pending[0])
            except StopIteration:
                pending.popleft()


def drain(collection: Any) -> Iterator[None]:
    """Empty a dict, list, deque, set or sorted set incrementally, yielding after each batch of elements.

    A subclass's overridden methods are bypassed, so a CRDT container does not record the removals as changes.
    """
    if isinstance(collection, IndexedSet | ZSet):
        for part in collection.containers():
            if type(part) in (dict, list):
                yield from drain(part)
        return
    pop: Any = (
        dict.popitem if isinstance(collection, dict) else deque.pop if isinstance(collection, deque) else list.pop
    )
    while collection:
        for _ in range(min(len(collection), BATCH)):
            pop(collection)
        yield
