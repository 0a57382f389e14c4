"""Copies the catalog from a node of shard 0 to the other shards."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Final, TypeAlias

from raftkv.errors import BusyError, RaftKVError
from raftkv.machine.catalog import AddScripts, Content, Copy
from raftkv.server.shards import Replica, Signal, Steps, Task

RETRY_S: Final = 0.25
"""The delay after a failed copy, while a request is waiting for it."""
FIRST_TIMEOUT_S: Final = 1.5
"""Short, so that a request outlasts a leader that hangs."""
RETRY_TIMEOUT_S: Final = 10.0
"""Long, because the first attempt may have failed for the size of the copy."""

Send: TypeAlias = Callable[[int, AddScripts | Copy | None, float], Steps[int]]
"""Logs an order, if there is one, on the given shard within a timeout, and returns the revision that the shard has."""


@dataclass(slots=True)
class _Progress:
    """What this node knows about the catalog of another shard."""

    confirmed: Content | None = None
    """The newest content that the shard is known to have."""
    copying: bool = False
    failed_at: float = -inf
    error: str = ""


class Publisher:
    """Sends each shard what it lacks, one copy at a time, so concurrent changes share one.

    A change costs one or two messages per shard, and nothing is sent without one. Several nodes may publish at once,
    because a shard ignores every order that does not move it forward.
    """

    def __init__(self, replica: Replica, send: Send) -> None:
        self._replica = replica
        self._catalog = replica.machine.catalog
        self._send = send
        self._content: Content | None = None
        self._shard_count = 0
        self._progress: defaultdict[tuple[int, int], _Progress] = defaultdict(_Progress)
        self._copy_ended = Signal(replica.call_later)

    def start(self, shard: int, retry_s: float) -> None:
        """Begin a copy if the shard may be behind, unless one is running or failed less than ``retry_s`` ago."""
        progress = self._progress_of(shard)
        if progress.copying or self._has(shard, self._catalog.revision):
            return
        if self._replica.clock.monotonic() >= progress.failed_at + retry_s:
            progress.copying = True
            Task(self._replica.call_later, self._update(shard), partial(self._on_copy_ended, progress))

    async def wait(self, shard: int, timeout_s: float) -> None:
        """Bring a shard up to this node's revision. Raises BusyError if it has not confirmed that in time."""
        clock, wanted = self._replica.clock, self._catalog.revision
        deadline = clock.monotonic() + timeout_s
        while not self._has(shard, wanted):
            if clock.monotonic() >= deadline:
                raise BusyError(self._progress_of(shard).error or f"no answer within {timeout_s:g} s")
            self.start(shard, RETRY_S)
            await self._copy_ended.wait(RETRY_S)

    def _progress_of(self, shard: int) -> _Progress:
        """A recovered shard may lack what it had confirmed, so each recovery makes this node ask again."""
        return self._progress[shard, len(self._replica.state.directory.abandoned or ())]

    def _has(self, shard: int, revision: int) -> bool:
        confirmed = self._progress_of(shard).confirmed
        return confirmed is not None and confirmed.revision >= revision

    def _on_copy_ended(self, progress: _Progress, content: Content, error: RaftKVError | None) -> None:
        progress.copying = False
        if error is None:
            progress.confirmed, progress.error = content, ""
        else:
            progress.failed_at, progress.error = self._replica.clock.monotonic(), error.message
        self._copy_ended.notify()

    async def _update(self, shard: int) -> Content:
        content, base = self._current(), self._progress_of(shard).confirmed
        held = await (self._install(shard, None) if base is None else self._copy(shard, content, base))
        if held < content.revision:  # unknown to this node, or another node has published meanwhile
            held = await self._copy(shard, content, None)
        if held < content.revision:
            raise BusyError(f"shard {shard} has revision {held} of the catalog, not {content.revision}")
        return content

    async def _copy(self, shard: int, content: Content, base: Content | None) -> int:
        held = 0
        for order in content.orders_after(base):
            held = await self._install(shard, order)
        return held

    def _install(self, shard: int, order: AddScripts | Copy | None) -> Steps[int]:
        return self._send(shard, order, RETRY_TIMEOUT_S if self._progress_of(shard).error else FIRST_TIMEOUT_S)

    def _current(self) -> Content:
        if not self._replica.state.is_valid:  # the other shards would lose their functions, hooks and indexes
            raise BusyError("shard 0 is rebuilding its state")
        count = len(self._replica.state.directory.shards)  # while the cluster is unsharded, changes get no revision
        if self._content is None or (self._content.revision, self._shard_count) != (self._catalog.revision, count):
            self._content, self._shard_count = self._catalog.content(), count
        return self._content
