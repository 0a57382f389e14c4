"""Keeps a node within ``maxmemory`` under the policy ``tier``, by moving its coldest values to disk.

Spilling is local: each node picks its own values by its own limit, and nothing about it enters the log. The leader
only refuses writes once the part of the data that cannot move exceeds the limit (:mod:`raftkv.server.memory.budget`).
"""

from __future__ import annotations

import asyncio
import errno
import sys
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from raftkv.machine.machine import StateMachine
from raftkv.server.disk import STALL_RETRY_S, TierStorage
from raftkv.server.memory import HeapTrimmer, MemoryBudget
from raftkv.server.telemetry import Logger, read_resident_bytes
from raftkv.server.tier.loading import load_back
from raftkv.server.tier.prefetcher import Prefetcher
from raftkv.server.tier.threads import ReaderThreads
from raftkv.store.cold import BATCH_BYTES, ColdStore, Placement, spill_bytes_max
from raftkv.store.spilling import Spiller
from raftkv.util.setting_types import MIB

TURN_BYTES_MAX: Final = 32 * MIB
"""The most that is spilled before the event loop gets a turn."""
DELETIONS_PER_TURN: Final = 4096
ENGINE_SHARE_MAX: Final = 4
"""At most this fraction of the limit is charged to the engine, whose buffers were sized for the limit at its start."""
PREPARED_S: Final = 10.0
"""How long a store that was opened for a CONFIG SET waits for the setting to be committed."""


@dataclass(frozen=True, slots=True)
class TierStats:
    """The state of a node's disk tier. All sizes and counters are zero while it is off."""

    enabled: bool = False
    state: str = "off"
    """``off``, ``on``, or ``loading`` while values return to memory after tiering was turned off."""
    hot_bytes: int = 0
    """The memory of the values that could move to disk, but have not."""
    pinned_bytes: int = 0
    """The memory that spilling cannot free: keys, stubs, the engine, and values that always stay in memory."""
    cold_keys: int = 0
    cold_bytes: int = 0
    """The packed size of the cold values, before compression."""
    disk_bytes: int = 0
    engine_memory_bytes: int = 0
    reads: int = 0
    writes: int = 0
    """The number of records read from and written to disk."""
    write_stalls: int = 0
    write_errors: int = 0


class TierService:
    """Follows the memory settings: spills values while tiering is on, and loads them back once it is off.

    Implements :class:`raftkv.machine.tier.Tier`.
    """

    def __init__(
        self,
        storage: TierStorage,
        budget: MemoryBudget,
        machine: StateMachine,
        monotonic: Callable[[], float],
        log: Logger,
    ) -> None:
        self.storage = storage
        self._budget = budget
        self._machine = machine
        self._monotonic = monotonic
        self._log = log
        self._loop = loop = asyncio.get_running_loop()
        self._threads = ReaderThreads(loop.call_soon_threadsafe)
        self.prefetcher = Prefetcher(machine, self._threads.execute, monotonic)
        self.prefetcher.make_room = self.make_room
        self.prefetcher.must_wait = lambda: self.must_wait
        self.enabled = False
        self.must_wait = False
        """Whether apply must pause, because memory is above the limit and the disk has not caught up."""
        self._spiller: Spiller | None = None
        self._backlog: int | None = None
        """The bytes above the limit that were left for later turns; None means the whole excess."""
        self._is_stalled = False
        self._write_stalls = self._write_errors = 0
        self._trimmer = HeapTrimmer(read_resident_bytes)
        self._keep_until = 0.0
        self._next_turn: asyncio.Handle | None = None
        self._loading: asyncio.Task[None] | None = None
        machine.tier = self
        storage.live_bytes = lambda: budget.used
        storage.on_opened = budget.on_settings = self._follow
        self._follow()

    @property
    def store(self) -> ColdStore | None:
        return self.storage.store

    def _follow(self) -> None:
        """Point the hooks at the current settings and store. This may run during apply, or on another thread."""
        self.prefetcher.store = self._budget.cold_store = self.storage.store
        self._machine.spills = bool(self._budget.tier_limit) or self.enabled
        self._backlog = None

    async def prepare(self, limit: int) -> None:
        """Open the store ahead of a change of the settings, off the event loop. Raises ImportError and OSError."""
        self._keep_until = float("inf")
        try:
            await asyncio.to_thread(self.storage.open, limit)
        finally:
            self._keep_until = self._monotonic() + PREPARED_S

    # ------------------------------------------------------------ Tier
    def placement(self, settings: Mapping[bytes, bytes], /) -> Placement | None:
        return self.storage.placement(settings)

    def after_entry(self, machine: StateMachine, /) -> None:
        if machine is self._machine:
            self.make_room()
            while self.must_wait and machine.is_applying:
                time.sleep(STALL_RETRY_S)
                self._is_stalled = False
                self.make_room()
            if machine.is_applying and self.enabled:  # one script can move many times the RAM through the heap
                self._trimmer.check(self._budget.used, self._budget.tier_limit)
        else:
            self.storage.after_entry(machine)

    # ------------------------------------------------------------ spilling
    def make_room(self) -> None:
        """Spill values if memory is above the limit. Call this only between commands.

        It frees as much as was added since the last call. An older excess, as after the limit was lowered, is worked
        off in later turns of the event loop.
        """
        budget = self._budget
        if budget.tiers != self.enabled:
            self._switch()
        if not self.enabled:
            return
        budget.refresh(int(1000 * self._monotonic()))
        excess = self._excess()
        if excess <= 0 or not budget.spillable_bytes:
            self._backlog, budget.is_disk_full = 0, False
        else:
            backlog = min(excess, self._backlog) if self._backlog is not None and budget.complete else excess
            most = max(
                TURN_BYTES_MAX, excess - budget.tier_limit // 2
            )  # branches can copy faster than turns would spill
            self._spill(min(excess + budget.min_eviction_bytes, excess - backlog + BATCH_BYTES, most))
            budget.refresh(int(1000 * self._monotonic()))
            excess = self._excess()
            # What a stall has left is no backlog, or each stall would raise the level at which memory is held.
            self._backlog = max(min(excess, backlog) if self._is_stalled else excess, 0)
            if self._is_stalled or (excess > 0 and not budget.is_disk_full):
                self._continue_later()
        self._set_must_wait(must_wait=self._is_stalled and excess > budget.slack)

    def _excess(self) -> int:
        """Return the bytes to spill. Once there are pages, large collections get at most half of the limit: a busy queue
        replaces all its memory during one snapshot, whose fork keeps the old contents. Branches rely on that too. The fork
        also copies what the pages themselves take in memory, so that counts towards the half, down to an eighth.
        """
        budget, store = self._budget, self.storage.store
        if store is None or not (store.pager.count or self._machine.keyspace.sharing_databases):
            return budget.used - budget.tier_limit
        pageable = sum([usage.pageable_bytes for usage in budget.usages.values() if usage.database.may_page])
        allowed = max(budget.tier_limit // 2 - store.pager.memory, budget.tier_limit // 8)
        return max(budget.used - budget.tier_limit, pageable - allowed)

    def _spill(self, wanted: int) -> None:
        budget = self._budget
        store = self.storage.store
        if store is None and not budget.is_disk_full:
            store = self.storage.require(budget.tier_limit)
        if store is None:
            budget.is_disk_full = True
            return
        if self._spiller is None or self._spiller.store is not store:
            self._spiller = Spiller(store)
        # Pinned, a value that is too large to move stops growing at maxmemory. Beyond that, as in a replay, it must move.
        room = sys.maxsize if budget.pinned > budget.tier_limit else budget.spare_bytes
        self._spiller.value_bytes_max = spill_bytes_max(room, store)
        may_write = not (self._is_stalled or budget.is_disk_full)  # if not, reads must still not fill the memory
        try:
            if may_write:
                store.pager.flush()  # the pages that commands have edited
            while wanted > 0 and (freed := self._spiller.spill(budget.usages.values(), wanted, may_write=may_write)):
                wanted -= freed
        except BlockingIOError:
            self._write_stalls += 1
            self._is_stalled = True
        except OSError as error:
            self._write_errors += 1
            if error.errno != errno.ENOSPC:
                store.on_failure(error)
            budget.is_disk_full = True
        else:
            return
        if may_write:
            self._spill(wanted)  # values that still have their record need no write

    def _set_must_wait(self, *, must_wait: bool) -> None:
        if self.must_wait and not must_wait:
            self._loop.call_soon(self.prefetcher.resume_apply)
        self.must_wait = must_wait

    def _continue_later(self) -> None:
        if self._next_turn is None:
            self._next_turn = self._loop.call_later(STALL_RETRY_S if self._is_stalled else 0, self._continue)

    def _continue(self) -> None:
        self._next_turn = None
        self._work()

    def _work(self) -> None:
        self._is_stalled = self._budget.is_disk_full = False  # try again
        self.make_room()
        store = self.storage.store
        try:
            if store is not None and store.collect(DELETIONS_PER_TURN) == DELETIONS_PER_TURN:
                self._continue_later()
            if store is not None:
                store.pager.flush()
        except OSError as error:
            if store is not None and error.errno not in {errno.EAGAIN, errno.ENOSPC}:
                store.on_failure(error)

    # ------------------------------------------------------------ switching
    def _switch(self) -> None:
        budget = self._budget
        self.enabled = budget.tiers
        self._is_stalled = budget.is_disk_full = False
        self._set_must_wait(must_wait=False)
        self._follow()
        if self.enabled:
            self._stop_loading()
            self.storage.require(budget.tier_limit)
            self._log.info("tiering is on", maxmemory=budget.tier_limit, directory=str(self.storage.settings.tier_path))
        else:
            budget.engine_bytes = 0

    def _stop_loading(self) -> None:
        if self._loading is not None:
            self._loading.cancel()
            self._loading = None

    def step(self) -> None:
        """Retry failed writes, delete dead records, and wind the tier down if it is no longer wanted."""
        storage, budget = self.storage, self._budget
        if storage.store is None and not self._machine.spills:
            return
        if self.enabled and storage.engine is not None:
            budget.engine_bytes = min(storage.engine.reserved_bytes, budget.tier_limit // ENGINE_SHARE_MAX)
        self._work()
        if self.enabled:
            self._trimmer.step(self._monotonic(), budget.used, budget.tier_limit)
        elif storage.store is not None:
            self._wind_down(storage.store)

    def _wind_down(self, store: ColdStore) -> None:
        if self._loading is not None:
            if not self._loading.done():
                return
            finished, self._loading = self._loading, None
            finished.result()
        if self.storage.is_in_use:
            if not store.is_empty:
                self._loading = self._loop.create_task(load_back(self._machine, store))
        elif not self._budget.tier_limit and self._monotonic() >= self._keep_until:
            self.storage.close()
            self._spiller, self._write_stalls, self._write_errors = None, 0, 0
            self._follow()
            self._log.info("tiering is off: all values are in memory")

    async def stop(self) -> None:
        """Delete the tier's files. The replica must have stopped, because apply may read them."""
        self._stop_loading()
        if self._next_turn is not None:
            self._next_turn.cancel()
        self._machine.spills = False
        self._threads.close()
        self.storage.close()
        self.storage.wait_closed()

    # ------------------------------------------------------------ reports
    def stats(self) -> TierStats:
        budget, store, engine = self._budget, self.storage.store, self.storage.engine
        if store is None or engine is None or (store.is_empty and not self.enabled):
            return TierStats(enabled=self.enabled, state="on" if self.enabled else "off")
        return TierStats(
            enabled=self.enabled,
            state="on" if self.enabled else "loading",
            hot_bytes=budget.spillable_bytes,
            pinned_bytes=budget.pinned,
            cold_keys=store.count - store.pager.stubs - sum(usage.ledger.stubs for usage in budget.usages.values()),
            cold_bytes=budget.cold_bytes,
            disk_bytes=engine.disk_bytes,
            engine_memory_bytes=engine.memory_bytes,
            reads=store.reads,
            writes=store.writes,
            write_stalls=self._write_stalls,
            write_errors=self._write_errors,
        )
