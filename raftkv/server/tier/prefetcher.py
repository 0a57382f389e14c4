"""Fetches cold values before they are needed, so that the event loop does not wait for the disk.

This module delays apply until the values of a committed entry have arrived. :mod:`raftkv.server.reads.cold_reads` does
the same for reads. Both only choose when commands run: a value that was not fetched is loaded synchronously.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from raftkv.consensus.journal import REGULAR
from raftkv.machine.cold_keys import ColdKeys
from raftkv.server.telemetry import LATENCY_BOUNDS_S, Histogram, containment
from raftkv.server.tier.fetcher import TURN_BYTES, Execute, Fetcher, Records
from raftkv.util.callbacks import ignore

if TYPE_CHECKING:
    from raftkv.consensus.replica import Replica
    from raftkv.consensus.transport.messages import Entry
    from raftkv.machine.machine import StateMachine
    from raftkv.store.cold import ColdStore

ROUNDS_MAX: Final = 4
"""How often the same commands wait for a fetch, because more of their keys were spilled during the previous one. They
then run in any case.
"""


class Prefetcher:
    """What reads and apply share to fetch cold values. Implements :class:`raftkv.consensus.engine.ApplyGate`."""

    def __init__(self, machine: StateMachine, execute: Execute, monotonic: Callable[[], float]) -> None:
        self._machine = machine
        self.store: ColdStore | None = None
        """None while tiering is off."""
        self.make_room: Callable[[], object] = ignore
        """Spills values if memory is above the limit. Called after reads have installed values."""
        self.must_wait: Callable[[], bool] = bool
        """Returns whether apply must wait, because values cannot be spilled fast enough."""
        self.latency = Histogram(LATENCY_BOUNDS_S)
        """The seconds that each batch took to read."""
        self.fetcher = Fetcher(execute, monotonic, self.latency)
        self.hits = 0
        """The read commands that needed no fetch, while tiering was on."""
        self.misses = 0
        """The values that reads have waited for."""
        self.apply_waits = 0
        """How often apply has waited for a fetch."""
        self._resume_apply: Callable[[], None] = ignore
        self._is_fetching = False
        self._records: Records = {}
        """What was fetched for the entries up to ``_fetched_through``. An entry's values are installed just before it is
        applied, so they cannot be spilled again in between.
        """
        self._fetched_through = 0
        self._waiting_index = self._rounds = 0

    def attach(self, replica: Replica, wake: Callable[[], object]) -> None:
        """Make ``replica`` wait for cold values. ``wake`` must lead to a call of :meth:`Replica.advance`."""
        engine = replica.core.engine

        def resume() -> None:
            engine.is_held = False
            wake()

        self._resume_apply = resume
        engine.gate = self
        replica.heartbeat.loads = self._loads

    def _loads(self) -> tuple[int, int]:
        store = self.store
        return (0, 0) if store is None else (store.loads_begun, store.loads_ended)

    def resume_apply(self) -> None:
        """Try to apply again at once, rather than at the next tick, because :attr:`must_wait` has ended."""
        self._resume_apply()

    def admits(self, entries: Sequence[Entry], at: int) -> bool:
        store = self.store
        if store is None:
            return True
        if self._is_fetching or self.must_wait():
            return False
        payload, index, _ = entries[at]
        try:
            if (
                store.count > store.pager.stubs
                and payload[0] == REGULAR
                and not self._install_or_fetch(store, entries, at)
            ):
                return False
        except Exception as error:  # noqa: BLE001 -- apply decides whether the entry is at fault
            containment.handle("read", error)
        if self._records and index >= self._fetched_through:
            self._records = {}
        return True

    def _install_or_fetch(self, store: ColdStore, entries: Sequence[Entry], at: int) -> bool:
        """Install the values for ``entries[at]`` and return True, or start to fetch them and return False."""
        payload, index, _ = entries[at]
        keys = ColdKeys(self._machine)
        keys.add_entry(payload, store.request_bytes_max)
        if not keys.size:
            return True
        if index != self._waiting_index:
            self._waiting_index, self._rounds = index, 0
        records = self._records
        if self._rounds == ROUNDS_MAX or all(stub in records for stub in keys.stubs()):
            keys.install(records)
            return True
        for payload, later, _ in entries[at + 1 :]:
            if keys.size >= TURN_BYTES:
                break
            if payload[0] == REGULAR:
                keys.add_entry(payload, store.request_bytes_max)
            index = later
        stubs = keys.stubs()
        self._records = records = {stub: records[stub] for stub in stubs if stub in records}
        self.fetcher.fetch([stub for stub in stubs if stub not in records], self._fetched, is_urgent=True)
        self._is_fetching, self._fetched_through = True, index
        self._rounds += 1
        self.apply_waits += 1
        return False

    def _fetched(self, records: Records) -> None:
        self._is_fetching = False
        self._records |= records
        self._resume_apply()
