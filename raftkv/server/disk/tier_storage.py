"""Opens the disk tier when a node first needs it, which may be while its snapshot is loaded, and closes it again."""

from __future__ import annotations

import errno
import threading
import time
from collections.abc import Callable, Mapping
from typing import Final
from weakref import WeakKeyDictionary, WeakSet

from persistence.tier import RocksEngine, is_available
from raftkv.config import Settings
from raftkv.machine.machine import StateMachine
from raftkv.machine.tier import FixedTier
from raftkv.server.disk.failure import exit_at_once, exit_for_damaged_tier
from raftkv.server.disk.tier_sharing import share_with_children
from raftkv.server.memory import HeapTrimmer, effective_settings, memory_available, tier_limit
from raftkv.server.telemetry import read_resident_bytes
from raftkv.store.cold import ColdStore, Placement
from raftkv.store.database.loads import REQUEST_SHARE
from raftkv.util.callbacks import ignore

MISSING_PACKAGE: Final = "maxmemory-policy tier needs the package rocksdict (pip install rocksdict)"
EXIT_UNSUPPORTED: Final = 2
"""The exit code for invalid settings."""
STALL_RETRY_S: Final = 0.005
ENGINE_SHARE: Final = 8
"""The engine's write buffers take at most this fraction of ``maxmemory``."""
REBUILD_SHARE: Final = 8
"""A state that is being rebuilt beside the live one keeps this fraction of ``maxmemory`` in memory."""


class _StallWait:
    """Waits for the engine to catch up. An instance lives as long as the snapshot loader that it was given to."""

    def __call__(self) -> None:
        time.sleep(STALL_RETRY_S)


class TierStorage:
    """Owns the process's ``ColdStore`` and its engine.

    It implements :class:`raftkv.machine.tier.Tier` for states that are not live yet: snapshots that are being loaded,
    and scratch machines.
    """

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.available = memory_available()
        self._trimmer = HeapTrimmer(read_resident_bytes)
        self.store: ColdStore | None = None
        self.engine: RocksEngine | None = None
        self.live_bytes: Callable[[], int] = int
        """Returns the memory that the live state uses."""
        self.on_opened: Callable[[], object] = ignore
        """Called by the thread that has opened the store."""
        self._opening = threading.Lock()
        self._closing: threading.Thread | None = None
        self._stop_sharing: Callable[[], None] = ignore
        self._loaders: WeakSet[_StallWait] = WeakSet()
        self._rebuilds: WeakKeyDictionary[StateMachine, tuple[int, FixedTier | None]] = WeakKeyDictionary()
        """The tier of each scratch machine, with the revision of the settings that it was made for."""

    def open(self, limit: int) -> ColdStore:
        """Return the store, which is opened for a ``maxmemory`` of ``limit`` if necessary. Any thread may call this.

        Raises ImportError without ``rocksdict``, and OSError.
        """
        with self._opening:
            if self.store is None:
                self.wait_closed()
                engine = RocksEngine(self.settings.tier_path, self.settings.tier_compression, limit // ENGINE_SHARE)
                store = ColdStore(engine, exit_for_damaged_tier)
                store.request_bytes_max, store.wait = self.available // REQUEST_SHARE, _StallWait()
                self._stop_sharing = share_with_children(store, engine)
                self.engine, self.store = engine, store
                self.on_opened()
            return self.store

    def require(self, limit: int) -> ColdStore | None:
        """Like :meth:`open`, but return None if the disk is full, and end the process for any other failure: without
        the tier, the node would run out of memory.
        """
        if self.store is None and not is_available():
            exit_at_once(
                f"this node cannot hold the cluster's data, so it will exit: {MISSING_PACKAGE}", EXIT_UNSUPPORTED
            )
        try:
            return self.open(limit)
        except OSError as error:
            if error.errno not in {errno.ENOSPC, errno.EDQUOT}:
                exit_for_damaged_tier(error)
        return None

    @property
    def is_in_use(self) -> bool:
        """Whether a stub, a snapshot loader or a forked child still needs the store."""
        if self.store is None or self.engine is None:
            return False
        return bool(not self.store.is_empty or self.engine.is_held or self._loaders)

    def close(self) -> None:
        """Drop the store, and delete its files on another thread."""
        with self._opening:
            store, engine, self.store, self.engine = self.store, self.engine, None, None
            if store is not None and engine is not None:
                store.on_failure = lambda _error: None  # at shutdown, a reader may outlive the engine
                self._stop_sharing()
                self._rebuilds.clear()
                self._closing = threading.Thread(target=engine.close, name="tier-close")
                self._closing.start()

    def wait_closed(self) -> None:
        if self._closing is not None:
            self._closing.join()

    # ------------------------------------------------------------ Tier
    def _limit(self, overrides: Mapping[bytes, bytes]) -> int:
        return tier_limit(effective_settings(self.settings, overrides), self.available)

    def placement(self, settings: Mapping[bytes, bytes], /) -> Placement | None:
        limit = self._limit(settings)
        if not limit or (store := self.require(limit)) is None:
            return None
        wait = _StallWait()
        self._loaders.add(wait)
        # The other half is for the keys that follow, and for what the loader's estimate leaves out.
        return Placement(store, max(limit - self.live_bytes(), 0) // 2, wait, limit)

    def after_entry(self, machine: StateMachine, /) -> None:
        if not machine.may_tier:
            return
        revision, tier = self._rebuilds.get(machine, (None, None))
        if revision != machine.memory.revision:
            limit = self._limit(machine.memory.settings)
            store = self.require(limit) if limit else None
            tier = None if store is None else FixedTier(store, limit // REBUILD_SHARE, _StallWait())
            self._rebuilds[machine] = machine.memory.revision, tier
        try:
            if tier is not None:
                tier.after_entry(machine)
                if machine.is_applying:  # as for the live state
                    self._trimmer.check(tier.resident_bytes, tier.resident_bytes * REBUILD_SHARE)
        except OSError as error:
            if error.errno != errno.ENOSPC:
                exit_for_damaged_tier(error)
