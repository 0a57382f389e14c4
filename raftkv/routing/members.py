"""The order in which the members of a shard are tried."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import TypeVar

_T = TypeVar("_T")


class Suspects:
    """The names of the members that have failed in the last ``duration_s``. Only writers need a lock."""

    def __init__(self, monotonic: Callable[[], float], duration_s: float = math.inf) -> None:
        self._monotonic, self._duration_s = monotonic, duration_s
        self._until: dict[object, float] = {}

    def __contains__(self, name: object) -> bool:
        until = self._until.get(name)
        return until is not None and until > self._monotonic()

    def add(self, name: str) -> None:
        now = self._monotonic()
        current = {item: until for item, until in self._until.items() if until > now}
        self._until = current | {name: now + self._duration_s}

    def discard(self, name: str) -> None:
        self._until.pop(name, None)

    def put_last(self, members: Iterable[_T], name_of: Callable[[_T], str] = str) -> list[_T]:
        """Return ``members`` with the suspects at the end. They are still tried, because the others may fail too."""
        return sorted(members, key=lambda member: name_of(member) in self) if self._until else [*members]
