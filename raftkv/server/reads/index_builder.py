"""Builds new secondary indexes in short steps on the event loop, and holds the reads that need them."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import TYPE_CHECKING, Final

from raftkv.errors import InternalError, RaftKVError
from raftkv.server.telemetry import containment
from raftkv.store.index_builds import advance_build, all_indexes, is_pending, limit_builds

if TYPE_CHECKING:
    from raftkv.indexes.collection import Collection
    from raftkv.machine.machine import StateMachine
    from raftkv.server.reads.gates import Gates

STEP_S: Final = 0.002
"""A request takes several turns of the event loop, and waits for one step in each."""
BATCH_KEYS: Final = 16
"""The number of keys between two readings of the clock."""


class IndexBuilder:
    """Advances this node's unfinished indexes (:mod:`raftkv.store.index_builds`), one step per turn of the loop."""

    def __init__(
        self,
        machine: StateMachine,
        gates: Gates,
        call_soon: Callable[[Callable[[], None]], object],
        monotonic: Callable[[], float],
        may_build: Callable[[bool], bool] = lambda _is_new: True,
    ) -> None:
        """``may_build`` says whether there is memory for another step, given whether the index is new."""
        self._may_build = may_build
        self.has_paused = False
        """Whether a build waited for memory at the last check."""
        self._machine = machine
        self._gates = gates
        self._call_soon = call_soon
        self._monotonic = monotonic
        self._is_running = False
        self._waiting: list[tuple[Collection, Callable[[RaftKVError | None], None]]] = []

    def start(self) -> None:
        """Begin or resume the builds of unfinished indexes. Call this periodically."""
        if (self._builds() or self._waiting) and not self._is_running:
            self._is_running = True
            self._call_soon(lambda: self._gates.await_valid_state(self._step))

    def wait(self, collection: Collection, done: Callable[[RaftKVError | None], None]) -> None:
        """Call ``done`` once ``collection`` is complete, paused or gone, and the state may be read."""
        self._waiting.append((collection, done))
        self.start()

    def _builds(self) -> dict[Collection, int]:
        """Pause the builds that lack memory, and return the others with their database numbers."""
        keyspace, builds = self._machine.keyspace, {}
        may_build = cache(self._may_build)
        self.has_paused = False
        for number, collection in all_indexes(keyspace):
            if (build := collection.build) is None:
                continue
            build.is_paused = not (build.outdated or may_build(is_pending(keyspace, number, collection)))
            self.has_paused |= build.is_paused
            if not build.is_paused:
                builds[collection] = number
        limit_builds(keyspace)
        return builds

    def _step(self, error: RaftKVError | None) -> None:
        self._is_running = False
        if error is None:
            try:
                self._advance()
            except Exception as failure:  # noqa: BLE001 -- the build is tried again later
                containment.handle("read", failure)
                error = InternalError()
        builds = self._builds() if error is None else {}
        ready = [done for collection, done in self._waiting if collection not in builds]
        self._waiting = [item for item in self._waiting if item[0] in builds]
        for done in ready:
            done(error)
        if builds:
            self.start()

    def _advance(self) -> None:
        """Work on the index that a read has waited for longest, or else on any."""
        builds = self._builds()
        if not builds:
            return
        collection = next((awaited for awaited, _ in self._waiting if awaited in builds), next(iter(builds)))
        until = self._monotonic() + STEP_S
        while collection.build is not None and self._monotonic() < until:
            advance_build(self._machine.keyspace[builds[collection]], collection, BATCH_KEYS)
