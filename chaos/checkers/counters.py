"""Checks that the reads of a counter lie between a lower and an upper bound, as Jepsen's ``counter`` checker does.

This is weaker than linearizability, but needs neither a search nor replies to the increments. Unlike Jepsen's checker,
it allows negative increments: one that may or may not precede a read lowers the lower bound.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate

from chaos.checkers.linearizability import Violation
from chaos.history import Operation


class Increments:
    """The increments of a counter that did not fail, summed up over time."""

    def __init__(self, history: Sequence[Operation]) -> None:
        adds = [operation for operation in history if operation.action == "add" and operation.outcome != "fail"]
        self._invocations, self._invoked = _running_sums((add.invoked, add.argument) for add in adds)
        self._completions, self._completed = _running_sums((add.completed, add.argument) for add in adds)

    def bounds(self, begin: float, end: float) -> tuple[int, int]:
        """Return the lowest and highest value of a counter that has every increment acknowledged before ``begin``, and
        any of the others invoked by ``end``.
        """
        certain_down, certain_up = self._completed[bisect_left(self._completions, begin)]
        possible_down, possible_up = self._invoked[bisect_right(self._invocations, end)]
        return certain_up + possible_down, possible_up + certain_down


def _running_sums(amounts: Iterable[tuple[float, int]]) -> tuple[list[float], list[tuple[int, int]]]:
    """Return the times in order, and for each prefix of them the sums of the negative and of the positive amounts."""
    ordered = sorted(amounts)
    down = accumulate((min(amount, 0) for _, amount in ordered), initial=0)
    up = accumulate((max(amount, 0) for _, amount in ordered), initial=0)
    return [time for time, _ in ordered], list(zip(down, up, strict=True))


def check_bounds(key: str, history: Sequence[Operation]) -> Iterator[Violation]:
    """Yield a violation for each read that the increments before and during it cannot explain."""
    increments = Increments(history)
    for read in history:
        if read.action == "read" and read.outcome == "ok":
            value, (lower, upper) = read.result or 0, increments.bounds(read.invoked, read.completed)
            if not lower <= value <= upper:
                allowed = lower if lower == upper else f"between {lower} and {upper}"
                anomaly = "below-lower-bound" if value < lower else "above-upper-bound"
                yield Violation(key, f"the counter is {value}, but must be {allowed}", (read,), anomaly)
