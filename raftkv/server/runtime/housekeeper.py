"""The timer behind the periodic steps of a node's components."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

HOUSEKEEPING_S: Final = 0.1
"""The interval between checks of timeouts, held writes, expired keys and idle clients."""


class Housekeeper:
    """Calls ``step`` at :meth:`start` and then every HOUSEKEEPING_S until :meth:`stop`."""

    def __init__(self, loop: asyncio.AbstractEventLoop, step: Callable[[], None]) -> None:
        self._loop = loop
        self._step = step
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        self._run()

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _run(self) -> None:
        # Schedule the next run first, so that an exception cannot end the cycle.
        self._timer = self._loop.call_later(HOUSEKEEPING_S, self._run)
        self._step()
