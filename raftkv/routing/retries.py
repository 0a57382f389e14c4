"""The deadline of a request, and the pauses between its attempts."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Sequence
from typing import Self


class Retries:
    """Counts the failures of one request. ``pauses_s`` has the pause after each, and its last one repeats."""

    __slots__ = ("_monotonic", "_pauses_s", "deadline", "failures")

    def __init__(self, pauses_s: Sequence[float], monotonic: Callable[[], float], deadline: float) -> None:
        self._pauses_s, self._monotonic, self.deadline = pauses_s, monotonic, deadline
        self.failures = 0

    def left_s(self) -> float:
        return self.deadline - self._monotonic()

    def backoff_s(self) -> float:
        """Count a failure, and return the pause that follows it."""
        self.failures += 1
        return self._pauses_s[min(self.failures, len(self._pauses_s)) - 1]


class Attempts(Retries):
    """The retries of a coroutine. ``async for`` yields the number of each attempt, from 0, and ends at the deadline.

    An asynchronous generator would cost a task to close it after each success.
    """

    __slots__ = ("_has_begun", "_sleep", "_timeout_s", "has_turn")

    def __init__(
        self,
        pauses_s: Sequence[float],
        monotonic: Callable[[], float],
        sleep: Callable[[float], Awaitable[None]],
        deadline: float = math.inf,
        timeout_s: float = math.inf,
    ) -> None:
        """``timeout_s`` counts from the first failure, since the first attempt may wait long for a move or a lock."""
        super().__init__(pauses_s, monotonic, deadline)
        self._sleep, self._timeout_s, self._has_begun = sleep, timeout_s, False
        self.has_turn = False
        """Whether a shard has just redirected to itself. It has then waited for a lock, and holds back new locks only
        for a moment, so there is no pause.
        """

    async def again(self) -> bool:
        """Pause after a failure. Return False instead if the deadline has passed."""
        self.deadline = min(self.deadline, self._monotonic() + self._timeout_s)
        if self.left_s() <= 0:
            return False
        if (pause_s := self.backoff_s()) and not self.has_turn:
            await self._sleep(pause_s)
        return True

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> int:
        if self._has_begun and not await self.again():
            raise StopAsyncIteration
        self._has_begun = True
        return self.failures
