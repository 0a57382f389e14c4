"""An injectable clock.

Code below the server layer never calls :mod:`time` directly, so the simulator can substitute its own clock.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from threading import get_ident
from typing import Protocol


class Clock(Protocol):
    """A monotonic clock for intervals and a wall clock for timestamps."""

    def monotonic(self) -> float:
        """Seconds since an arbitrary point; never goes back."""
        ...

    def wall_ms(self) -> int:
        """Milliseconds since the Unix epoch; may jump."""
        ...


class SystemClock:
    """The operating system's clocks."""

    monotonic = staticmethod(time.monotonic)

    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000


def thread_cpu_clock() -> Callable[[], float]:
    """Return a function that reports the CPU time, in seconds, of the thread that called ``thread_cpu_clock``. The
    returned function may be called from any thread.
    """
    if not hasattr(time, "pthread_getcpuclockid"):  # macOS: fall back to the CPU time of the whole process
        return time.process_time
    clock = time.pthread_getcpuclockid(get_ident())
    return lambda: time.clock_gettime(clock)
