"""Tells a slow leader from a failed one, by asking its followers.

A short timeout finds a failure quickly. But giving up on a leader that is only busy wastes its work, and the retry makes it
busier. So a call outlasts its timeout for as long as another member of the shard still follows that leader.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from raftkv.consensus.transport.tunnels import TunnelTarget
from raftkv.errors import RaftKVError, UnknownOutcomeError
from raftkv.server.shards.replica import Replica
from raftkv.server.shards.tasks import Done, Steps, Task

CHECK_S: Final = 0.25
ASK_BEFORE_S: Final = 0.6
"""How long before a call's timeout the followers are asked."""
CONFIRMED_S: Final = 0.8
"""How long their answer holds."""
EXTENSION_S_MAX: Final = 3.0
"""A leader can also be cut off from this node alone."""


@dataclass(slots=True, eq=False)
class _Call:
    shard: int
    target: TunnelTarget
    due: float


class SlowCalls:
    """The calls in flight whose timeouts can be extended."""

    def __init__(self, replica: Replica, is_followed: Callable[[int, TunnelTarget], Steps[bool]]) -> None:
        self._replica, self._is_followed = replica, is_followed
        self._calls: dict[_Call, Done] = {}
        self._asking: set[TunnelTarget] = set()
        self._is_checking = False

    def send(self, shard: int, until: float, target: TunnelTarget, data: bytes, timeout_s: float, done: Done) -> None:
        """Like :attr:`Replica.send`, but wait ``until`` that time for a leader that is followed."""
        call = _Call(shard, target, self._replica.clock.monotonic() + timeout_s)
        self._calls[call] = done
        if not self._is_checking:
            self._is_checking = True
            self._replica.call_later(CHECK_S, self._check)
        extension_s = min(until - call.due, EXTENSION_S_MAX)
        self._replica.send(target, data, timeout_s + extension_s, partial(self._end, call))

    def _end(self, call: _Call, reply: bytes | None, error: RaftKVError | None) -> None:
        if done := self._calls.pop(call, None):
            done(reply, error)

    def _check(self) -> None:
        now, call_later = self._replica.clock.monotonic(), self._replica.call_later
        for call in [call for call in self._calls if call.due < now + ASK_BEFORE_S]:
            if call.target not in self._asking:
                self._asking.add(call.target)
                Task(call_later, self._is_followed(call.shard, call.target), partial(self._on_answer, call.target))
            if call.due < now + CHECK_S:  # if this node was stalled, it first reads the answers that have arrived
                call_later(max(call.due - now, CHECK_S / 5), partial(self._expire, call, call.due))
        self._is_checking = bool(self._calls)
        if self._is_checking:
            call_later(CHECK_S, self._check)

    def _on_answer(self, target: TunnelTarget, is_followed: bool | None, _error: RaftKVError | None) -> None:
        self._asking.remove(target)
        for call in self._calls if is_followed else ():
            if call.target == target:
                call.due = max(call.due, self._replica.clock.monotonic() + CONFIRMED_S)

    def _expire(self, call: _Call, due: float) -> None:
        if call.due == due:
            self._end(call, None, UnknownOutcomeError(f"{call.target.node_id} did not answer in time"))
