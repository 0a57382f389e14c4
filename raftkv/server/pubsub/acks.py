"""Waits for other nodes to acknowledge numbered requests, which each of them answers in order."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from itertools import takewhile
from typing import Any, Final, Generic, TypeAlias, TypeVar

ACK_TIMEOUT_S: Final = 1.0

CallLater: TypeAlias = Callable[[float, Callable[[], object]], Any]
"""Schedules a function to be called after a delay in seconds."""
Name = TypeVar("Name")


class Acks(Generic[Name]):
    """The open requests. A node that misses :data:`ACK_TIMEOUT_S` is not awaited again until it has answered one."""

    def __init__(self, call_later: CallLater) -> None:
        self._call_later = call_later
        self.number = 0
        """The number of the latest request."""
        self._waiting: dict[int, tuple[set[Name], Callable[[], None]]] = {}
        self._late: set[Name] = set()

    def expect(self, names: Iterable[Name], done: Callable[[], None]) -> None:
        """Begin a request. ``done`` is called, possibly at once, when all have acknowledged it or it has timed out."""
        self.number += 1
        if awaited := {*names} - self._late:
            self._waiting[self.number] = awaited, done
            self._call_later(ACK_TIMEOUT_S, partial(self._time_out, self.number))
        else:
            done()

    def acknowledge(self, name: Name, number: int) -> None:
        """Stop waiting for ``name`` in all requests up to ``number``."""
        self._late.discard(name)
        covered = [*takewhile(number.__ge__, self._waiting)]
        for earlier in covered:
            self._waiting[earlier][0].discard(name)
        for _, done in [self._waiting.pop(earlier) for earlier in covered if not self._waiting[earlier][0]]:
            done()

    def give_up(self, *names: Name) -> None:
        """Stop waiting for nodes that have failed, until they answer again."""
        for name in names:
            self.acknowledge(name, self.number)
            self._late.add(name)

    def _time_out(self, number: int) -> None:
        if number in self._waiting:
            self.give_up(*self._waiting[number][0])
