"""Suspends Python's garbage collector for work that creates many objects and little garbage."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def without_gc(*, freeze: bool = False) -> Iterator[None]:
    """With ``freeze``, no later collection visits the objects that exist at the end either, which suits imports."""
    enabled = gc.isenabled()
    gc.disable()
    try:
        yield
        if freeze:
            gc.freeze()
    finally:
        if enabled:
            gc.enable()
