"""How much one command may do. A short path can ask for any amount of work, and every replica has to give up at the same
point: so steps are counted, not timed. What a step is belongs to the meaning of the log, and stays as it is.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from raftkv.errors import CommandError

STEPS_MAX: Final = 2_000_000
"""A step is a value that is looked at: about a microsecond."""
BYTES_A_STEP: Final = 32
"""Of text that is read or written."""


class Work:
    """What is left to one command."""

    __slots__ = ("left", "patterns")

    def __init__(self, steps: float = STEPS_MAX) -> None:
        self.left = steps
        self.patterns: set[str] = set()
        """Regular expressions that it has paid for, whether this node had to compile them or not."""
        if steps == STEPS_MAX and (works := _METERED.get()) is not None:
            works.append(self)

    @property
    def spent(self) -> int:
        """The steps taken of a command's limit."""
        return int(STEPS_MAX - max(self.left, 0))

    def spend(self, steps: int) -> None:
        """Raises CommandError when there are not so many."""
        self.left -= steps
        if self.left < 0:
            raise CommandError(
                f"this takes more than {STEPS_MAX} steps, the most for one JSON command; nothing was changed. "
                "Use a narrower path or, in JSON.FIND, an index or a LIMIT"
            )


_METERED: Final[ContextVar[list[Work] | None]] = ContextVar("metered", default=None)


@contextmanager
def metered() -> Iterator[list[Work]]:
    """Collects the work of the commands that run inside, so that a script can be charged for it."""
    works: list[Work] = []
    token = _METERED.set(works)
    try:
        yield works
    finally:
        _METERED.reset(token)
