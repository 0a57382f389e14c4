"""Defers work until the input at hand has been read, so that the requests of many clients are handled together."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable


class InputRound:
    """A ``call_soon`` that saves a turn of the event loop while client sockets are being read.

    The reader sets :attr:`is_open` while it dispatches input, and then calls :meth:`finish`.
    """

    def __init__(self, loop_call_soon: Callable[[Callable[[], None]], object]) -> None:
        self._loop_call_soon = loop_call_soon
        self._deferred: deque[Callable[[], None]] = deque()
        self.is_open = False

    def call_soon(self, work: Callable[[], None]) -> None:
        """Call ``work`` at the end of the open round, or else from the event loop."""
        if self.is_open:
            self._deferred.append(work)
        else:
            self._loop_call_soon(work)

    def finish(self) -> None:
        """Run the deferred work. Whatever that defers in turn, or leaves undone by raising, goes to the event loop."""
        self.is_open = False
        deferred = self._deferred
        try:
            while deferred:
                deferred.popleft()()
        finally:
            while deferred:
                self._loop_call_soon(deferred.popleft())
