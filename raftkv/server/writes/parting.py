"""A member that is to leave tells the others first what only it knows.

A write to an eventual database is acknowledged by one node. Were that node removed in the next moment, and its disk with it,
nobody would have the write. So the leader asks it before the removal is committed: it takes no more writes there, and
answers when another member has all that it has. A member that does not answer is removed all the same.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Any, Final, Protocol

from raftkv.clock import Clock

PARTS_S: Final = 5.0
"""After so long, a member that has parted asks a quorum whether it is still a member, and may take writes again."""
COUNTS_S: Final = 2.0
"""That it has parted counts for so long."""


class Asking(Protocol):
    """How members are asked (:class:`raftkv.server.writes.PeerCalls`)."""

    def ask(self, peer: str, task: Any, index: int, done: Callable[[Any, Any], None]) -> None: ...


class Partings:
    """The leader's side."""

    def __init__(self, calls: Asking, clock: Clock, concerns: Callable[[str], bool]) -> None:
        """``concerns``: whether a member has eventual databases, and can be asked."""
        self._calls = calls
        self._clock = clock
        self._concerns = concerns
        self._asked: dict[str, float | None] = {}
        """When each answered; None: not yet."""

    def is_over(self, member: str) -> bool:
        """Whether it may be removed now. Ask again until it is so."""
        if not self._concerns(member):
            return True
        answered = self._asked.get(member, -math.inf)
        if answered is None:
            return False
        if self._clock.monotonic() - answered < COUNTS_S:
            return True
        self._asked[member] = None
        self._calls.ask(member, "part", 0, partial(self._answered, member))
        return False

    def _answered(self, member: str, *_: object) -> None:
        self._asked[member] = self._clock.monotonic()
