"""Bounds the memory of a tool that loads a whole state, by moving values to a temporary tier on disk.

The tier's directory is created when the first value moves, so a small state costs nothing. It is removed when the state
is freed or the process exits. After SIGKILL, the next tool that needs a tier removes it.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
import weakref
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NoReturn

from persistence import tier as rocks
from persistence.exhaustion import exhausted
from raftkv.errors import RaftKVError
from raftkv.machine.machine import StateMachine
from raftkv.platform.memory import peak_bytes, read_resident_bytes
from raftkv.store.cold import ColdStore, Placement
from raftkv.store.keyspace import Keyspace
from raftkv.store.spilling import Spiller
from raftkv.util.system_memory import memory_available
from raftkv.util.temporary import LockedDirectory, large_files_directory

RESIDENT_SHARE: Final = 4
"""A state may keep 1 / RESIDENT_SHARE of the machine's memory. ``raftkv diff`` loads two."""
TIERED_RESIDENT_SHARE: Final = 32
TIERED_RESIDENT_BYTES: Final = 64 << 20
FULL_PERCENT: Final = 90
"""A tool stops at this share of the machine's memory, before the kernel kills it."""
ENGINE_BYTES: Final = 32 << 20
STALL_PAUSE_S: Final = 0.005
EXIT_DISK: Final = 74


class TemporaryTier:
    """A :class:`~raftkv.machine.tier.Tier` that lasts as long as the state that it serves."""

    def __init__(self, parent: str = "", resident_bytes: int | None = None) -> None:
        """By default, the files are in :func:`large_files_directory`, and the limit depends on the machine's memory."""
        engine = _TemporaryEngine(parent or large_files_directory())
        self._store = ColdStore(engine, engine.fail)
        self._spiller = Spiller(self._store)
        self._available = memory_available()
        self._resident_bytes = resident_bytes
        self._has_engine = rocks.is_available()

    def placement(self, memory_settings: Mapping[bytes, bytes]) -> Placement | None:
        return Placement(self._store, self._limit(memory_settings)) if self._has_engine else None

    def after_entry(self, machine: StateMachine) -> None:
        if machine.may_tier:
            self.trim(machine.keyspace, machine.memory.settings)
        else:
            _check_memory(self._available)

    def trim(self, keyspace: Keyspace, memory_settings: Mapping[bytes, bytes]) -> None:
        """Spill the values that exceed the limit. Call this between commands. Raises RaftKVError."""
        _check_memory(self._available)
        if self._has_engine and peak_bytes() > (
            limit := self._limit(memory_settings)
        ):  # until then, keys need not be measured
            # Stubs do not count, or many keys would leave no room for the values that are in use.
            self._spiller.trim(keyspace, limit + self._store.memory)

    def _limit(self, memory_settings: Mapping[bytes, bytes]) -> int:
        if self._resident_bytes is not None:
            return self._resident_bytes
        is_tiered = memory_settings.get(b"maxmemory_policy") == b"tier"
        return tiered_limit(self._available) if is_tiered else self._available // RESIDENT_SHARE


def tiered_limit(available: int) -> int:
    """Return what a state may keep in memory beside a node with the policy ``tier``, which has little to spare."""
    return min(available // TIERED_RESIDENT_SHARE, TIERED_RESIDENT_BYTES)


def bounded_machine(parent: str = "", resident_bytes: int | None = None) -> StateMachine:
    """Return an empty machine for replays that has a :class:`TemporaryTier`."""
    machine = StateMachine.for_replay()
    machine.tier = TemporaryTier(parent, resident_bytes)
    return machine


def within_memory(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the chunks of a snapshot that is being loaded. Raises RaftKVError if it cannot fit."""
    available = memory_available()
    for chunk in chunks:
        _check_memory(available)
        yield chunk


def _check_memory(available: int) -> None:
    """Raise RaftKVError if this process is about to exhaust ``available`` bytes."""
    limit = available * FULL_PERCENT // 100
    if peak_bytes() > limit and read_resident_bytes() > limit:  # the peak is cheaper, but may be that of the parent
        remedy = "" if rocks.is_available() else ", or install rocksdict so that values can go to temporary files"
        raise RaftKVError(
            f"the data does not fit in the {available >> 20:,} MiB of memory here; use a machine with more{remedy}"
        )


class _TemporaryEngine:
    """An :class:`~raftkv.store.cold.Engine` that opens its files at the first write, and waits out write stalls."""

    def __init__(self, parent: str) -> None:
        self._parent = parent
        self._engine: rocks.RocksEngine | None = None
        self._directory: LockedDirectory | None = None

    def write(self, records: Sequence[tuple[int, bytes]]) -> None:
        while True:
            try:
                return (self._engine or self._open()).write(records)
            except BlockingIOError:
                time.sleep(STALL_PAUSE_S)
            except OSError as error:
                raise RaftKVError(self._explain("write", error)) from error

    def read(self, ids: Sequence[int]) -> list[bytes]:
        return [] if self._engine is None else self._engine.read(ids)

    def delete(self, ids: Sequence[int]) -> None:
        if self._engine is not None:
            try:
                self._engine.delete(ids)
            except OSError as error:
                raise RaftKVError(self._explain("write", error)) from error

    def fail(self, error: OSError) -> NoReturn:
        """Exit after a failed read. An exception could become a command's error reply, and so a different state."""
        sys.stderr.write(f"raftkv: {self._explain('read', error)}\n")
        sys.stderr.flush()
        if self._directory is not None:
            self._directory.remove()
        os._exit(EXIT_DISK)

    def _explain(self, action: str, error: OSError) -> str:
        if lacking := exhausted(error):
            return f"cannot {action} temporary files: this process ran out of {lacking.name}; raise its limit"
        return (
            f"cannot {action} temporary files in {self._parent}: {error.strerror or error}. Set TMPDIR to a directory "
            "on a disk with room for the data"
        )

    def _open(self) -> rocks.RocksEngine:
        _exit_normally_on_signals()
        self._directory = directory = LockedDirectory(self._parent)
        opened: list[rocks.RocksEngine] = []
        weakref.finalize(self, _close, opened, directory)
        self._engine = rocks.RocksEngine(f"{directory.path}/values", memory_bytes=ENGINE_BYTES)
        opened.append(self._engine)
        return self._engine


def _close(opened: list[rocks.RocksEngine], directory: LockedDirectory) -> None:
    try:
        for engine in opened:
            engine.close()
    finally:
        directory.remove()


def _exit_normally_on_signals() -> None:
    """Make the signals that would kill the process run its finalizers first."""
    if threading.current_thread() is threading.main_thread():
        for number in (signal.SIGTERM, signal.SIGHUP):
            if signal.getsignal(number) == signal.SIG_DFL:
                signal.signal(number, lambda received, _frame: sys.exit(128 + received))
