"""Allows for the time that writes across slots wait on their node.

Under overload, that wait can exceed the timeout of an attempt. The node would then run only requests whose clients have left.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import Final

from raftkv.client.effects import Effect, Exchange, Outcome
from raftkv.errors import OVERLOADED, BusyError, RaftKVError

TIMEOUTS_MAX: Final = 2
"""With default settings, a node has run or refused a request within this many timeouts."""
MARGIN: Final = 1.5
DEADLINE_SHARE_MAX: Final = 0.6


class Queueing:
    """How long the last such write to one shard has taken."""

    def __init__(self) -> None:
        self._took_s = 0.0

    def is_too_late(self, last_error: RaftKVError | None, left_s: float, deadline_s: float) -> bool:
        """Return whether a write that has waited in vain, on its node or for a connection, cannot wait as long again."""
        has_waited = isinstance(last_error, BusyError) or (last_error is not None and last_error.message == OVERLOADED)
        return has_waited and left_s < self._reserve_s(deadline_s)

    def _reserve_s(self, deadline_s: float) -> float:
        return min(MARGIN * self._took_s, DEADLINE_SHARE_MAX * deadline_s)

    def perform(
        self, exchange: Exchange, monotonic: Callable[[], float], deadline_s: float
    ) -> Generator[Effect, Outcome, Outcome]:
        """Perform an exchange with timeouts that fit the last one."""
        times = [monotonic()]
        if self._took_s > exchange.timeout_s / 4:
            exchange.timeout_s *= TIMEOUTS_MAX
        exchange.reserve_s, exchange.on_connected = self._reserve_s(deadline_s), lambda: times.append(monotonic())
        outcome = yield exchange
        if outcome.sent:  # without a reply, it would have taken longer
            self._took_s = max(monotonic() - times[-1], self._took_s if outcome.error else 0)
        return outcome
