"""Bounds the pauses of Python's garbage collector while a node frees as many objects as it creates.

CPython collects the young generation when allocations minus deallocations pass a threshold. During mass expiry, or when
containers are overwritten, that difference stays near zero while the generation grows to millions of objects. The next
collection then stops the node for hundreds of milliseconds.

Python 3.14.0 to 3.14.4 have an incremental collector, which marks the whole heap in its first increment. That takes
about a second with a million containers, so on those versions this module schedules the collections and uses no
increments.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable
from typing import Final

from raftkv.server.runtime import Component

INCREMENTAL: Final = (3, 14) <= sys.version_info < (3, 14, 5)
GC_GENERATIONS: Final = (2_000_000 if INCREMENTAL else 50_000, 1, 350)
"""The thresholds of a node. Full collections are made rare: the state has no cycles, and collecting a million objects
stalls the node. The middle generation is kept small for the same reason. The incremental collector starts by itself
only where :class:`YoungGenerationLimit` does not run, as in a forked child.
"""
FULL_COLLECTION_OBJECTS: Final = 35_000_000
"""With the incremental collector, the net allocations between full collections: about as many as otherwise."""
MAX_YOUNG_OBJECTS: Final = 15_000
"""A collection takes about a microsecond per object when the objects refer into a large heap."""
GROWTH_BYTES: Final = 4 * 1024 * 1024
"""A few objects can hold much memory: an error whose traceback is in a cycle keeps all the arguments of its request."""
CHECK_EVERY_CPU_S: Final = 0.05
"""Counting the objects takes time too. Pacing it by CPU time keeps it free for an idle node."""


class YoungGenerationLimit(Component):
    """Triggers Python's garbage collector when its youngest generation holds too many objects, so that no collection
    pauses the node for long.
    """

    def __init__(self, cpu_time_s: Callable[[], float], overhead_bytes: Callable[[], int] = int) -> None:
        """``overhead_bytes`` returns the memory of the process besides its data."""
        self._overhead_bytes, self._least_overhead = overhead_bytes, 0
        self._cpu_time_s = cpu_time_s
        self._checked_s = cpu_time_s()
        self._thresholds = gc.get_threshold()
        self._collections = 0
        """Collections started here since the last full collection."""
        self._allocated = 0
        """Net allocations since the last full collection."""

    def step(self) -> None:
        """Collect the young objects if there are more than MAX_YOUNG_OBJECTS, or if the process has grown."""
        now_s = self._cpu_time_s()
        if now_s - self._checked_s < CHECK_EVERY_CPU_S:
            return
        self._checked_s = now_s
        self._least_overhead = min(self._least_overhead, overhead := self._overhead_bytes())
        if overhead - self._least_overhead < GROWTH_BYTES and len(gc.get_objects(0)) <= MAX_YOUNG_OBJECTS:
            return
        self._least_overhead = overhead
        if INCREMENTAL:
            self._collect_without_increments()
        else:
            self._collect_young_generations()

    def _collect_without_increments(self) -> None:
        self._allocated += gc.get_count()[0]
        if self._allocated < FULL_COLLECTION_OBJECTS:
            gc.collect(0)
        else:
            self._allocated = 0
            gc.collect()

    def _collect_young_generations(self) -> None:
        young, middle, old = self._thresholds
        # These collections must not bring the next full one closer: it takes seconds with a million keys.
        self._collections = min(self._collections, gc.get_count()[2]) + 1
        gc.set_threshold(young, middle, old + self._collections)
        gc.collect(1)
