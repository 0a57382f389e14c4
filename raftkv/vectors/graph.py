"""An approximate nearest-neighbour index (HNSW, from usearch) over a vector set, or a field of a search index.

A graph is a cache on one node, and is never in a snapshot or used in apply. Writes only note elements as *pending*; a search
compares those exactly, so it sees every write at once. Entries are never removed. An entry is stale if its owner no
longer holds the very record object for which it was made.

:meth:`Graph.insert` runs on a thread, where usearch releases the GIL, and everything else on the event loop. A fork
waits for that thread's current step, so that the child can search.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from itertools import islice
from pathlib import Path
from threading import Lock
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from raftkv.vectors.layout import Space

BATCH_ELEMENTS: Final = 512
_BATCH_BYTES: Final = 256 * 1024
_LOCKED_BYTES: Final = 4096
"""The size of the records that are inserted while a search may be waiting, which takes a few milliseconds."""
_LOCKED_ELEMENTS_MAX: Final = 16
_BUILD_EFFORT: Final = 128
_STALE: Final = object()
"""The record of a loaded entry that belongs to no element."""
_inserting: Final = Lock()
_fork_turnstile: Final = Lock()


def _take_turn() -> None:
    """Exclude forks and steps of insertion until ``_inserting`` is released."""
    with _fork_turnstile:
        _inserting.acquire()


def _unlock_in_child() -> None:
    for lock in (_inserting, _fork_turnstile):  # the thread may have been waiting in the turnstile
        if lock.locked():
            lock.release()


os.register_at_fork(before=_take_turn, after_in_parent=_inserting.release, after_in_child=_unlock_in_child)


class Graph:
    """Call :meth:`begin_batch`, :meth:`insert` and :meth:`end_batch` in turn to index the pending elements."""

    def __init__(self, space: Space, elements: dict[Any, Any]) -> None:
        self.pending = elements.copy()
        """The current records that may not be in the graph yet, by name."""
        self._space = space
        self._index: Any = None
        self._names: list[Any] = []
        self._records: list[Any] = []
        """The name and record of each entry. An entry's position is its key in usearch."""
        self._batch: NDArray[Any] = np.empty(0)
        self._inserted = 0
        self._lock = Lock()
        """Guards the index, which moves in memory when it grows."""
        self._turnstile = Lock()
        """Held while waiting for the lock. Locks are not fair, so the thread could otherwise starve a search."""

    def __len__(self) -> int:
        """Return the number of entries, including stale ones."""
        return self._inserted

    @property
    def batch_elements(self) -> int:
        return max(1, min(BATCH_ELEMENTS, _BATCH_BYTES // self._space.row_bytes))

    @property
    def is_between_batches(self) -> bool:
        """Whether the graph has entries, and no thread is changing it."""
        return 0 < self._inserted == len(self._names)

    def begin_batch(self, rows_of: Callable[[Sequence[Any]], NDArray[Any]]) -> None:
        """Choose the pending elements that :meth:`insert` will add. ``rows_of`` returns the vectors of records."""
        count = self.batch_elements
        self._names += islice(self.pending, count)
        self._records += islice(self.pending.values(), count)
        self._batch = np.ascontiguousarray(rows_of(self._records[self._inserted :]))

    def insert(self) -> None:
        """Add the current batch to the index."""
        if self._index is None:
            self._index = self._new_index()
        rows, self._batch = self._batch, np.empty(0)
        keys = np.arange(self._inserted, len(self._records), dtype=np.uint64)
        step = max(1, min(_LOCKED_ELEMENTS_MAX, _LOCKED_BYTES // self._space.row_bytes))
        for start in range(0, len(rows), step):
            _take_turn()
            with self._turnstile:
                self._lock.acquire()
            try:
                self._index.add(keys[start : start + step], rows[start : start + step], threads=1)
            finally:
                self._lock.release()
                _inserting.release()

    def end_batch(self) -> None:
        """Mark the elements of the current batch as indexed, unless they have changed since it began."""
        for name, record in zip(self._names[self._inserted :], self._records[self._inserted :], strict=True):
            if self.pending.get(name) is record:
                del self.pending[name]
        self._inserted = len(self._names)
        if len(self.pending) < BATCH_ELEMENTS:  # iterating over a dict takes as long as when it was largest
            self.pending = dict(self.pending.items())

    def nearest(self, row: NDArray[Any], effort: int, count: int, current: dict[Any, Any]) -> dict[Any, Any]:
        """Find about the ``effort`` nearest entries, and return the first ``count`` that are still in ``current``."""
        with self._turnstile, self._lock:
            self._index.expansion_search = effort
            keys = self._index.search(row, effort, threads=1).keys.tolist()
        found = {}
        for key in keys:
            name, record = self._names[key], self._records[key]
            if current.get(name) is record:
                found[name] = record
                if len(found) == count:
                    break
        return found

    # ---------------------------------------------------------------- for raftkv.vectors.graph_cache
    def entries(self, span: slice, current: dict[Any, Any]) -> tuple[list[Any], list[Any]]:
        """Return the names and records of some entries. The record of a stale one is None."""
        pairs = zip(self._names[span], self._records[span], strict=True)
        return self._names[span], [record if current.get(name) is record else None for name, record in pairs]

    def save(self, path: Path) -> None:
        """Write the index, between batches. This takes no lock, so a forked child may call it."""
        self._index.save(path)

    def load(self, path: Path) -> None:
        """Give an empty graph the entries of a saved index, all of them stale. The file must be intact."""
        index = self._new_index()
        index.load(path)
        self._index, self._names, self._records = index, [None] * len(index), [_STALE] * len(index)
        self._inserted = len(index)

    def revive(self, position: int, name: Any) -> None:
        """Let a loaded entry stand for the pending element that has its vector."""
        if name in self.pending:
            self._names[position], self._records[position] = name, self.pending.pop(name)

    def _new_index(self) -> Any:
        from usearch.index import Index

        return Index(
            ndim=self._space.dimensions,
            metric=self._space.metric,
            dtype=self._space.scalar,
            connectivity=self._space.links,
            expansion_add=_BUILD_EFFORT,
            enable_key_lookups=False,
        )
