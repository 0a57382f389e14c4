"""Packs time intervals into rows so that no two intervals in a row overlap."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TypeVar

T = TypeVar("T")


def lines(things: Iterable[T], span: Callable[[T], tuple[float, float]]) -> list[list[T]]:
    """Distribute the items over as few rows as possible, each sorted by time."""
    found: list[list[T]] = []
    for one in sorted(things, key=lambda thing: span(thing)[0]):
        free = next((line for line in found if span(line[-1])[1] <= span(one)[0]), None)
        if free is None:
            found.append([one])
        else:
            free.append(one)
    return found
