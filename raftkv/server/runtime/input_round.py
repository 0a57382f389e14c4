"""Defers work until the input at hand has been read, so that the requests of many clients are handled together."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable


class InputRound:
    """A ``call_soon`` whose work runs after the requests that have already arrived from clients have been read.

    Clients that have just got a reply often send their next request at once. If the next log entry or read round started
    without them, the clients would settle into two alternating groups, and each group would pay for a whole round.
    """

    def __init__(self, loop_call_soon: Callable[..., object]) -> None:
        self._loop_call_soon = loop_call_soon
        self._deferred: deque[Callable[[], None]] = deque()
        self._is_open = False
        self.read_input: Callable[[], None] = lambda: None
        """Reads and dispatches the input of all ready client sockets."""

    def call_soon(self, work: Callable[[], None]) -> None:
        """Call ``work`` at the end of the open round, or else from the event loop after another round."""
        if self._is_open:
            self._deferred.append(work)
        else:
            self._loop_call_soon(self._run_then, work)

    def _run_then(self, work: Callable[[], None]) -> None:
        try:
            self.run()
        finally:
            work()

    def run(self) -> None:
        """Read client input, then run the work that it deferred. Whatever that work defers in turn, or leaves undone by
        raising, goes to the event loop.
        """
        deferred = self._deferred
        self._is_open = True
        try:
            self.read_input()
            self._is_open = False
            while deferred:
                deferred.popleft()()
        finally:
            self._is_open = False
            while deferred:
                self._loop_call_soon(deferred.popleft())
