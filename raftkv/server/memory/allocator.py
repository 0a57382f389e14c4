"""Configures the C library's allocator, which holds every value larger than 512 bytes and the tables of dicts."""

from __future__ import annotations

import ctypes
from typing import Final

M_ARENA_MAX: Final = -8


def use_one_arena() -> None:
    """Make all threads allocate from the same heap. Call this before starting any.

    By default glibc gives each thread its own arena, and reuses freed memory only within it. Snapshots are loaded on
    another thread than the one that later overwrites their values, so a restarted node would grow to twice its data
    size. Separate arenas avoid lock contention, but the GIL already serializes nearly all allocations.
    """
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is not None:  # musl has neither arenas nor mallopt
        mallopt(M_ARENA_MAX, 1)
