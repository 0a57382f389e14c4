"""Minimises a failing case by delta debugging: removes ever smaller ranges of items as long as the failure persists."""

from __future__ import annotations

from collections.abc import Callable


def shrink(size: int, fails: Callable[[list[int]], bool], runs_max: int) -> list[int]:
    """Shrink a failing fuzz case whose items are numbered 1 to ``size``. Return the numbers of the items that are
    needed to reproduce the failure.

    ``fails`` returns whether a list of items still fails, and is called at most ``runs_max`` times.
    """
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
