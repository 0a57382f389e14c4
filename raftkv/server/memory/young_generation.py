"""Bounds the pauses of Python's garbage collector while a node frees as many objects as it creates.

CPython collects the young generation when allocations minus deallocations pass a threshold. During mass expiry, or when
containers are overwritten, that difference stays near zero while the generation grows to millions of objects. The next
collection then stops the node for hundreds of milliseconds.
"""

from __future__ import annotations

import gc
from collections.abc import Callable
from typing import Final

from raftkv.server.runtime import Component

MAX_YOUNG_OBJECTS: Final = 15_000
"""A collection takes about a microsecond per object when the objects refer into a large heap."""
CHECK_EVERY_CPU_S: Final = 0.05
"""Counting the objects takes time too. Pacing it by CPU time keeps it free for an idle node."""


class YoungGenerationLimit(Component):
    """Triggers Python's garbage collector when its youngest generation holds too many objects, so that no collection
    pauses the node for long.
    """

    def __init__(self, cpu_time_s: Callable[[], float]) -> None:
        self._cpu_time_s = cpu_time_s
        self._checked_s = cpu_time_s()
        self._thresholds = gc.get_threshold()
        self._collections = 0
        """Collections started here since the last full collection."""

    def step(self) -> None:
        """Run Python's garbage collector on generations 0 and 1 if generation 0 holds more than MAX_YOUNG_OBJECTS
        objects.
        """
        now_s = self._cpu_time_s()
        if now_s - self._checked_s < CHECK_EVERY_CPU_S:
            return
        self._checked_s = now_s
        if len(gc.get_objects(0)) <= MAX_YOUNG_OBJECTS:
            return
        young, middle, old = self._thresholds
        # These collections must not bring the next full one closer: it takes seconds with a million keys.
        self._collections = min(self._collections, gc.get_count()[2]) + 1
        gc.set_threshold(young, middle, old + self._collections)
        gc.collect(1)
