"""Works off the queue of discarded data (:mod:`raftkv.store.lazy_free`) between the requests of clients."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from typing import Final

from raftkv.platform.memory import release_free_memory
from raftkv.server.runtime import Component
from raftkv.server.telemetry import containment
from raftkv.store.lazy_free import PROCESS_QUEUE

TURN_S: Final = 0.002
"""How long data is freed in one iteration of the event loop."""
TRIM_AFTER_S: Final = 0.02
"""The heap is trimmed after this much freeing, because trimming visits every free block."""
URGENT_TURN_S: Final = 0.05

os.register_at_fork(after_in_child=PROCESS_QUEUE.forget_workers)


def free_urgently(monotonic: Callable[[], float], apply_s: float) -> None:
    """Free discarded data after an entry that took ``apply_s``, for long enough to outpace the log."""
    until = monotonic() + URGENT_TURN_S + apply_s
    while PROCESS_QUEUE and monotonic() < until:
        PROCESS_QUEUE.release(1)


class LazyFreeing(Component):
    """Frees discarded data in short turns, and then returns the memory to the system."""

    def __init__(self, monotonic: Callable[[], float], trim: Callable[[], object] = release_free_memory) -> None:
        self._monotonic = monotonic
        self._trim = trim
        self._is_working = False
        self._next_turn: asyncio.Handle | None = None
        self._untrimmed_s = 0.0

    async def start(self) -> None:
        PROCESS_QUEUE.start_working()
        self._is_working = True

    def step(self) -> None:
        if PROCESS_QUEUE and self._is_working and self._next_turn is None:
            self._take_turn()

    def _take_turn(self) -> None:
        self._next_turn, began = None, self._monotonic()
        try:
            while PROCESS_QUEUE and self._monotonic() < began + TURN_S:
                PROCESS_QUEUE.release(1)
        except Exception as error:  # noqa: BLE001 -- the data of the failed step is freed at once instead
            containment.handle("housekeeping", error)
        self._untrimmed_s += self._monotonic() - began
        if PROCESS_QUEUE:
            self._next_turn = asyncio.get_running_loop().call_soon(self._take_turn)
        elif self._untrimmed_s >= TRIM_AFTER_S:
            self._untrimmed_s = 0.0
            self._trim()

    async def stop(self) -> None:
        if self._next_turn is not None:
            self._next_turn.cancel()
        if self._is_working:
            self._is_working = False
            PROCESS_QUEUE.stop_working()
