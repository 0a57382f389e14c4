"""Holds back this node's scripts while more would make the log's backlog outlast ``request_timeout_ms``.

A write that times out after it was sent has an unknown outcome, and still takes its time on every replica. One that times
out here has definitely not run. The other queues count only bytes, which say nothing about the cost of a script.

After a slow entry, scripts are sent in *windows*. An empty entry follows each, and the time until that is applied sets the
size of the next. A window that has grown large, or is not used up for a while, ends all this.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from functools import partial
from typing import Final

from raftkv.errors import BusyError
from raftkv.machine.batch import tick_group
from raftkv.protocol.encoder import encode_commands
from raftkv.server.client_state import SCRIPT_NAME, PendingGroup, PendingRequest

SLOW_ENTRY_SHARE: Final = 1 / 20
BACKLOG_SHARE: Final = 1 / 4
"""The shares of the timeout that make an entry slow, and that the backlog should take."""
SIZE_MIN, SIZE_FIRST, SIZE_MAX = 4, 16, 4096
GROWTH_MAX: Final = 4
OVERLOADED: Final = (
    "scripts arrive faster than they can run, and request_timeout_ms has passed; nothing was done. Try again later, or make "
    "the scripts faster"
)


class ScriptWindow:
    """Passes writes on to ``send``, in the order of each connection."""

    def __init__(
        self, send: Callable[[PendingRequest], None], monotonic: Callable[[], float], request_s: Callable[[], float]
    ) -> None:
        self._send, self._monotonic, self._request_s = send, monotonic, request_s
        self.size = 0
        """How many scripts the current window has, or 0 if there is none."""
        self._left = 0
        self._began = 0.0
        self._held: dict[Hashable, tuple[float, list[PendingRequest]]] = {}
        """The deadline and the requests of each client, oldest first."""

    def on_applied(self, seconds: float) -> None:
        """Note how long an entry has taken."""
        if not self.size and seconds > SLOW_ENTRY_SHARE * self._request_s():
            self.size, self._left, self._began = SIZE_FIRST, SIZE_FIRST, self._monotonic()

    def submit(self, request: PendingRequest) -> None:
        """Call this for every write while there is a window."""
        if request.is_shared and _scripts_in(request) > max(self._left, 0):
            for row in request.split():
                self.submit(row)
        elif (sender := None if request.client is None else request.client.id) in self._held:
            self._held[sender][1].append(request)
        elif self._left <= 0 and sender is not None and request.is_first and _scripts_in(request):
            self._held[sender] = self._monotonic() + self._request_s(), [request]
        else:
            self._pass([request])

    def waiting(self) -> list[PendingRequest]:
        return [request for _, requests in self._held.values() for request in requests]

    def _pass(self, requests: list[PendingRequest]) -> None:
        was_open = self._left > 0
        for request in requests:
            self._left -= _scripts_in(request)
            self._send(request)
        if was_open and self._left <= 0:
            self._send(PendingGroup(tick_group(), [], 2, partial(self._open_next, self._monotonic())))

    def _open_next(self, closed_at: float, *_result: object) -> None:
        self._began = self._monotonic()
        growth = BACKLOG_SHARE * self._request_s() / max(self._began - closed_at, 1e-6)
        self.size = self._left = max(int(self.size * min(growth, GROWTH_MAX)), SIZE_MIN)
        if self.size > SIZE_MAX and not self._held:
            self.size = 0
        while self._held and self._left > 0:
            self._pass(self._held.pop(next(iter(self._held)))[1])

    def step(self) -> None:
        now = self._monotonic()
        for sender in [sender for sender, (deadline, _) in self._held.items() if deadline <= now]:
            for request in self._held.pop(sender)[1]:
                request.fail(BusyError(OVERLOADED))
        if self._left > 0 and now > self._began + self._request_s():
            self.size = 0


def _scripts_in(request: PendingRequest) -> int:
    return len(SCRIPT_NAME.findall(request.raw or encode_commands(request.commands)))
