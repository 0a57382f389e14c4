"""Makes a failing case smaller by delta debugging: it removes ever smaller runs of items while the failure stays."""

from __future__ import annotations

from collections.abc import Callable


def shrink(size: int, fails: Callable[[list[int]], bool], runs_max: int) -> list[int]:
    """The items that are needed for the failure, of those numbered 1 to ``size``. Calls ``fails`` at most so often."""
    kept, width, runs = list(range(1, size + 1)), size, 0
    while True:
        width, before = max(min(width, len(kept)) // 2, 1), len(kept)
        for start in reversed(range(0, before, width)):  # from the end: nothing after the failure matters
            if runs == runs_max:
                return kept
            runs += 1
            if fails(candidate := kept[:start] + kept[start + width :]):
                kept = candidate
        if width == 1 and len(kept) == before:
            return kept
