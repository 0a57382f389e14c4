"""Configures the C library's allocator, which holds every value larger than 512 bytes and large tables."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raftkv.platform.memory import (
    M_ARENA_MAX,
    M_MMAP_THRESHOLD,
    M_TRIM_THRESHOLD,
    release_free_memory,
    set_allocator_option,
)

MMAP_THRESHOLD_MAX: Final = 32 * 1024 * 1024
"""glibc raises its threshold up to this size by itself."""
TRIM_INTERVAL_S: Final = 2.0
TRIM_SHARE: Final = 16
TRIM_BYTES_MIN: Final = 4 * 1024 * 1024
"""The heap is trimmed once its overhead has grown by 1 / TRIM_SHARE of ``maxmemory``, and by at least this much."""


def use_one_arena() -> None:
    """Make all threads allocate from the same heap. Call this before starting any.

    By default glibc gives each thread its own arena, and reuses freed memory only within it. Snapshots are loaded on
    another thread than the one that later overwrites their values, so a restarted node would grow to twice its data
    size. Separate arenas avoid lock contention, but the GIL already serializes nearly all allocations.
    """
    set_allocator_option(M_ARENA_MAX, 1)


def map_large_blocks(size: int) -> None:
    """Give each block of ``size`` bytes or more its own mapping, which returns to the system when it is freed.

    In the heap, the copies of a large request leave holes that stay resident, and that the next request may not fit.
    """
    if size < MMAP_THRESHOLD_MAX:
        set_allocator_option(M_MMAP_THRESHOLD, size)
        set_allocator_option(M_TRIM_THRESHOLD, 2 * size)  # the ratio that glibc keeps


class HeapTrimmer:
    """Calls ``release`` when the process has come to hold noticeably more memory than its data needs.

    Under tiering, keys gradually displace values. Keys live in slabs of their own, so they cannot reuse the holes that
    the values leave in the heap.
    """

    def __init__(self, resident_bytes: Callable[[], int], release: Callable[[], object] = release_free_memory) -> None:
        self._resident_bytes = resident_bytes
        self._release = release
        self._due_s = 0.0
        self._least_overhead: int | None = None
        """The lowest difference between resident and used memory since the last release."""

    def step(self, now_s: float, used: int, limit: int) -> None:
        if now_s >= self._due_s:
            self._due_s = now_s + TRIM_INTERVAL_S
            self.check(used, limit)

    def check(self, used: int, limit: int) -> None:
        """Like :meth:`step`, but at once."""
        overhead = self._resident_bytes() - used
        if self._least_overhead is None or overhead < self._least_overhead:
            self._least_overhead = overhead
        elif overhead - self._least_overhead >= max(limit // TRIM_SHARE, TRIM_BYTES_MIN):
            self._release()
            self._least_overhead = self._resident_bytes() - used
