"""Packs time intervals into rows so that no two intervals in a row overlap."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TypeVar

T = TypeVar("T")


def pack_rows(items: Iterable[T], span: Callable[[T], tuple[float, float]]) -> list[list[T]]:
    """Distribute the items over as few rows as possible, each sorted by time."""
    found: list[list[T]] = []
    for item in sorted(items, key=lambda thing: span(thing)[0]):
        free = next((line for line in found if span(line[-1])[1] <= span(item)[0]), None)
        if free is None:
            found.append([item])
        else:
            free.append(item)
    return found
