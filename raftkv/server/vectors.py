"""Builds the search graphs of vector sets and search indexes in the background."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable
from weakref import WeakSet

from raftkv.server.runtime import Component
from raftkv.server.telemetry import containment
from raftkv.vectors import indexing


class VectorIndexer(Component):
    """Inserts pending elements into the graphs on one thread at a time, taking a batch from each graph in turn."""

    def __init__(self, restore: Callable[[indexing.Vectors], Awaitable[None]] | None = None) -> None:
        """``restore`` may give vectors their first graph from a cache."""
        self._restore = restore
        # NumPy's BLAS would start a thread per core, and wait for them in a search even when the cores are busy.
        os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
        self._task: asyncio.Task[None] | None = None
        self._failed: WeakSet[indexing.Vectors] = WeakSet()
        """The vectors whose graph could not be built. They are searched exactly."""

    def step(self) -> None:
        if indexing.searched and (self._task is None or self._task.done()) and indexing.is_available():
            self._task = asyncio.get_running_loop().create_task(self.catch_up())

    async def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def catch_up(self) -> None:
        """Index until no searched set has pending elements."""
        is_behind = True
        while is_behind:
            is_behind = await self._index_round()

    async def _index_round(self) -> bool:
        """Return whether any set needed a batch. No reference to a set outlives the round, so deleted ones drop out."""
        worked = False
        for vectors in list(indexing.searched):
            if vectors not in self._failed:
                worked |= await self._index_batch(vectors)
        return worked

    async def _index_batch(self, vectors: indexing.Vectors) -> bool:
        try:
            if not vectors.graphs and self._restore is not None:
                await self._restore(vectors)
            graph = indexing.next_graph(vectors)
            if graph is None:
                return False
            graph.begin_batch(vectors.graph_rows)
            await asyncio.to_thread(graph.insert)
            graph.end_batch()
        except Exception as error:  # noqa: BLE001 -- a graph is only a cache
            vectors.graphs.clear()
            self._failed.add(vectors)
            containment.handle("housekeeping", error)
        return True
