"""Frees discarded data in bounded steps. Dropping a million objects at once would stop the node.

Like the allocator, the queue :data:`PROCESS_QUEUE` belongs to the process. It takes flushed databases, dropped indexes and
histories, and in C every large container that loses its last reference, whether by deletion, overwriting, expiry or
eviction.
"""

from __future__ import annotations

import gc
import sys
from collections import deque
from collections.abc import Iterator
from itertools import repeat
from typing import Any, Final

from raftkv.fast import set_lazy_queue
from raftkv.indexes.collection import FreedInSteps

STEPS_AT_ONCE: Final = 16
"""The steps that :meth:`ProcessQueue.add` takes itself, so that little data is freed before a command replies."""
_STEP_OBJECTS: Final = 64
_SOLE_REFERENCES: Final = 2
"""The reference count of an object that only one list holds, including the argument of ``getrefcount``."""


class LazyFreeQueue:
    """A queue of iterators, each step of which frees some objects. Several threads may take steps."""

    def __init__(self) -> None:
        self._pending: deque[Iterator[None]] = deque()

    def __bool__(self) -> bool:
        return bool(self._pending)

    def add(self, steps: Iterator[None]) -> None:
        self._pending.append(steps)

    def release(self, budget: int) -> None:
        """Take up to ``budget`` steps."""
        for _ in range(budget):
            try:
                steps = self._pending.popleft()
            except IndexError:
                break
            ahead = len(self._pending)
            if next(steps, self) is not self:
                # What a step has set free goes first, or a flushed database would pile up its large containers.
                self._pending.insert(0 if len(self._pending) <= ahead else len(self._pending), steps)


class ProcessQueue(LazyFreeQueue):
    """A queue that frees everything at once unless some node of this process works it off."""

    def __init__(self) -> None:
        super().__init__()
        self._workers = 0

    def add(self, steps: Iterator[None]) -> None:
        for taken, _ in enumerate(steps, 1):
            if self._workers and taken >= STEPS_AT_ONCE:
                self._pending.append(steps)
                break

    def start_working(self) -> None:
        """Promise to call :meth:`release` until :meth:`stop_working`."""
        self._workers += 1
        set_lazy_queue(self._pending.append)

    def stop_working(self) -> None:
        self._workers -= 1
        if not self._workers:
            set_lazy_queue(None)
            self._pending.clear()

    def forget_workers(self) -> None:
        """Call this in a forked child. What is pending stays, since freeing it would only copy pages."""
        self._workers = 0
        set_lazy_queue(None)


PROCESS_QUEUE: Final = ProcessQueue()


def discard(objects: list[Any]) -> None:
    """Empty a list, and free in steps whatever only it refers to."""
    PROCESS_QUEUE.add(_dismantle(objects))


def _dismantle(stack: list[Any]) -> Iterator[None]:
    """Take objects apart down to their long containers. The items of those are assumed to be small."""
    while stack:
        for _ in range(_STEP_OBJECTS):
            if not stack:
                return
            if sys.getrefcount(stack[-1]) > _SOLE_REFERENCES:
                stack.pop()
            elif type(stack[-1]) in (dict, list, set, deque) and len(stack[-1]) > _STEP_OBJECTS:
                pop = dict.popitem if type(stack[-1]) is dict else type(stack[-1]).pop
                deque(map(pop, repeat(stack[-1], _STEP_OBJECTS)), maxlen=0)
                break
            else:
                stack += gc.get_referents(stack.pop())
        yield


FreedInSteps.discard = discard
