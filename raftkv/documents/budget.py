"""The work budget of a JSON command.

A short path can require unbounded work, and every replica must give up at the same point, so steps are counted rather
than timed. The definition of a step affects how the log replays and must not change.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from raftkv.errors import LimitError

STEPS_MAX: Final = 2_000_000
"""The budget of one command. A step is one visited value, or about a microsecond."""
BYTES_PER_STEP: Final = 32
"""The number of bytes of parsed or serialized text that count as one step."""


class WorkBudget:
    """Tracks the steps that one JSON command may still spend."""

    __slots__ = ("left", "patterns")

    def __init__(self, steps: float = STEPS_MAX) -> None:
        self.left = steps
        self.patterns: set[str] = set()
        """The regular expressions whose compilation was already charged. The charge does not depend on this node's
        cache.
        """
        if steps == STEPS_MAX and (budgets := _METERED.get()) is not None:
            budgets.append(self)

    @property
    def spent(self) -> int:
        """The number of steps used so far."""
        return int(STEPS_MAX - max(self.left, 0))

    def spend(self, steps: int) -> None:
        """Deduct ``steps`` from the budget. Raises CommandError if the budget is exceeded."""
        self.left -= steps
        if self.left < 0:
            raise LimitError(
                f"this takes more than {STEPS_MAX} steps, the most for one JSON command; nothing was changed. "
                "Use a narrower path or, in JSON.FIND, an index or a LIMIT"
            )


_METERED: Final[ContextVar[list[WorkBudget] | None]] = ContextVar("metered", default=None)


@contextmanager
def metered() -> Iterator[list[WorkBudget]]:
    """Collect the budgets of the commands that run inside the block, so that a script can be charged for their work."""
    budgets: list[WorkBudget] = []
    token = _METERED.set(budgets)
    try:
        yield budgets
    finally:
        _METERED.reset(token)
