"""Keeps this node's indexes and vector graphs in the folder ``index-cache`` of its data directory.

The files are checked against the data when they are used (:mod:`raftkv.store.index_cache`,
:mod:`raftkv.vectors.graph_cache`), so they can be written or deleted at any time, regardless of snapshots.
"""

from __future__ import annotations

import asyncio
import secrets
import shutil
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol
from weakref import WeakKeyDictionary

from raftkv.config import Settings
from raftkv.indexes.collection import Collection, Restore
from raftkv.server.runtime import Component, run_forked
from raftkv.server.telemetry import Logger, containment, read_resident_bytes
from raftkv.store import index_builds, index_cache
from raftkv.util import forked
from raftkv.vectors import graph_cache, indexing

if TYPE_CHECKING:
    from raftkv.machine.machine import StateMachine
    from raftkv.vectors.graph import Graph

FOLDER: Final = "index-cache"
DOCUMENTS_MIN: Final = 1000
CHANGED_SHARE: Final = 0.02
AGE_MAX_S: Final = 600.0
"""A file is replaced once CHANGED_SHARE of its contents have changed, or after this time if any have."""
INTERVAL_S: Final = 1.0
REST_FACTOR: Final = 20
"""After saving, the cache waits this many times as long as that took, up to AGE_MAX_S."""
UNCLAIMED_S: Final = 3600.0
"""How long after the start a loaded graph waits for the first search of its vectors."""
STOP_WITHIN_S: Final = 5.0
LIKENESS_MIN: Final = 0.5


class Room(Protocol):
    """The node's memory."""

    available: int
    resident_bytes: int
    owed_bytes: Callable[[], int]

    @property
    def tiers(self) -> bool: ...

    def may_build(self, is_new: bool, /) -> bool: ...


@dataclass(frozen=True, slots=True)
class _File:
    path: Path
    changes: int
    """The owner's count of changes when the file was written."""
    at_s: float


class _Candidate(NamedTuple):
    """A collection or graph that should have a file."""

    owner: Collection | Graph
    path: Path
    changes: int
    elements: int
    memory: int
    save: Callable[[], None] | None
    """None while it is being built."""


class IndexCache(Component):
    """Offers the files to builds after a start, and replaces outdated ones in a forked child.

    It exists before the snapshot is loaded, and takes its first step after :meth:`connect`.
    """

    _machine: StateMachine
    _has_recovered: Callable[[], bool]
    _is_sound: Callable[[], bool]

    def __init__(self, directory: str, monotonic: Callable[[], float], log: Logger) -> None:
        self._folder, self._monotonic, self._log = Path(directory, FOLDER), monotonic, log
        self._room: Room | None = None
        self._files: WeakKeyDictionary[Collection | Graph, _File] = WeakKeyDictionary()
        self._unclaimed: list[graph_cache.SavedGraph] = []
        self._started_s = self._check_at_s = self._save_at_s = monotonic()
        self._disk_margin = 0
        self._may_have_files = True
        self._postponed: WeakKeyDictionary[Collection, tuple[Path, int]] = WeakKeyDictionary()
        """The unfinished collections that recovery would have built if they had no file, with it and their former size."""
        self._task: asyncio.Task[None] | None = None
        self.awaits_recovery = any(path.suffix == ".index" for path in self._paths())
        """Whether builds should wait for the end of the log's replay, which the files are closest to."""
        if self.awaits_recovery:
            index_builds.restorers.append(self._restore_of)

    def connect(
        self, machine: StateMachine, room: Room, has_recovered: Callable[[], bool], is_sound: Callable[[], bool]
    ) -> None:
        """``is_sound`` says whether the state is that of a whole number of log entries."""
        self._machine, self._room, self._has_recovered, self._is_sound = machine, room, has_recovered, is_sound
        room.owed_bytes = self._owed_bytes

    def apply_settings(self, settings: Settings) -> None:
        self._disk_margin = settings.disk_high_bytes

    def step(self) -> None:
        if self._postponed:
            self._postponed = WeakKeyDictionary({item: file for item, file in self._postponed.items() if item.build})
        if self._has_recovered():
            self._end_recovery()
            if self._monotonic() >= self._check_at_s and (self._task is None or self._task.done()):
                self._check_at_s = self._monotonic() + INTERVAL_S
                self._task = asyncio.get_running_loop().create_task(self.refresh())

    async def stop(self) -> None:
        self._end_recovery()
        if self._task is not None:
            with suppress(TimeoutError):
                async with asyncio.timeout(STOP_WITHIN_S):
                    await self._task
                    self._save_at_s = self._monotonic()
                    await self.refresh()

    def _end_recovery(self) -> None:
        if self.awaits_recovery:
            self.awaits_recovery = False
            index_builds.restorers.remove(self._restore_of)

    # ---------------------------------------------------------------- restoring
    def _index_path(self, number: int, collection: Collection) -> Path:
        return self._folder / f"{number}-{collection.fingerprint:016x}.index"

    def _restore_of(self, number: int, collection: Collection) -> Restore | None:
        path = self._index_path(number, collection)
        if path not in self._paths():
            return None
        try:
            self._postponed[collection] = path, index_cache.saved_bytes(path)
        except Exception as error:  # noqa: BLE001 -- whatever is wrong with a cache, the build can do without it
            self._restored(path, collection, error)
            return None
        return index_cache.FileRestore(path, self._fits, partial(self._restored, path))

    def _owed_bytes(self) -> int:
        indexes = index_builds.all_indexes(self._machine.keyspace) if self._postponed else ()
        owed = [self._postponed[item][1] - item.memory for _, item in indexes if item.build and item in self._postponed]
        return max(sum(owed), 0)

    def may_build(self, is_new: bool) -> bool:
        """Return whether builds may continue. Writes may have taken the room of an index that was postponed for its
        file, which must not leave it paused. Under tiering, recovery itself respects the limit.
        """
        assert self._room is not None
        is_owed = not (is_new or self._room.tiers) and any(item.build for item in self._postponed)
        return is_owed or self._room.may_build(is_new)

    def _fits(self, size: int) -> bool:
        return self._room is not None and 2 * size < self._room.available * 7 // 8 - self._room.resident_bytes

    def _restored(self, path: Path, owner: Collection | Graph, error: Exception | None, changes: int = 0) -> None:
        if error is None:
            self._files[owner] = _File(path, changes, self._monotonic())
            self._log.info("index restored from its cache", file=path.name)
        else:
            self._log.warning("index cache not used", file=path.name, reason=str(error))

    def load_graphs(self) -> None:
        """Load the files of graphs. This blocks, so call it before the node serves."""
        assert self._room is not None
        room = (self._room.available - read_resident_bytes()) // 2
        for path in sorted(path for path in self._paths() if path.suffix == ".graph"):
            try:
                if (size := path.stat().st_size) < room:
                    self._unclaimed.append(graph_cache.SavedGraph(path))
                    room -= size
            except Exception as error:  # noqa: BLE001 -- whatever is wrong with a cache, the build can do without it
                self._log.warning("index cache not used", file=path.name, reason=str(error))

    async def restore_graph(self, vectors: indexing.Vectors) -> None:
        """Give vectors without a graph the loaded one that suits them best, if any does."""
        saved = max(self._unclaimed, key=lambda item: item.likeness(vectors), default=None)
        if saved is not None and saved.likeness(vectors) >= LIKENESS_MIN:
            self._unclaimed.remove(saved)
            self._restored(saved.path, saved.graph, None, changes=len(saved.graph))
            for _ in saved.attach(vectors):
                await asyncio.sleep(0)

    # ---------------------------------------------------------------- saving
    async def refresh(self) -> None:
        """Delete the files that are of no more use, and write those that are due."""
        began_s = self._monotonic()
        try:
            if began_s > self._started_s + UNCLAIMED_S:
                self._unclaimed.clear()
            if not self._is_sound():
                return
            await self._prune()
            if began_s >= self._save_at_s:
                await self._save_due()
        except OSError as error:
            self._save_at_s = began_s + AGE_MAX_S
            self._log.warning("the index cache cannot be written", reason=str(error))
        except Exception as error:  # noqa: BLE001 -- nothing depends on the cache
            self._save_at_s = began_s + AGE_MAX_S
            containment.handle("housekeeping", error)

    def _paths(self) -> set[Path]:
        try:
            return set(self._folder.iterdir())
        except OSError:
            return set()

    def _candidates(self) -> Iterator[_Candidate]:
        keyspace = self._machine.keyspace
        for number, index in index_builds.all_indexes(keyspace):
            if index.build is not None or len(index.keys) >= DOCUMENTS_MIN:
                path = self._index_path(number, index)
                save = None if index.build else partial(index_cache.save, path, keyspace[number], index)
                yield _Candidate(index, path, index.changes, len(index.keys), index.memory, save)
        for vectors in indexing.searched:
            for graph in vectors.graphs[:1]:
                file = self._files.get(graph)
                path = file.path if file else self._folder / f"{secrets.token_hex(8)}.graph"
                is_built = graph.is_between_batches and len(graph.pending) <= CHANGED_SHARE * len(vectors)
                save = partial(graph_cache.save, path, vectors, graph) if is_built else None
                yield _Candidate(graph, path, len(graph), len(vectors), indexing.reserved_bytes(vectors), save)

    async def _spare_disk_bytes(self) -> int:
        return (await asyncio.to_thread(shutil.disk_usage, self._folder.parent)).free - self._disk_margin

    async def _prune(self) -> None:
        """The data needs the disk more, so all files go before its space is low enough for an alarm."""
        if not self._may_have_files:
            return
        paths = await asyncio.to_thread(self._paths)
        self._may_have_files = bool(paths)
        if await self._spare_disk_bytes() > 0:
            paths -= {saved.path for saved in self._unclaimed} | {item.path for item in self._candidates()}
            paths -= {path for item, (path, _) in self._postponed.items() if item.build}  # SWAPDB renames candidates
        for path in paths:
            with suppress(OSError):
                await asyncio.to_thread(path.unlink)
        present = await asyncio.to_thread(self._paths)
        self._files = WeakKeyDictionary({owner: file for owner, file in self._files.items() if file.path in present})

    def _is_due(self, item: _Candidate) -> bool:
        file = self._files.get(item.owner)
        if item.save is None or file is None or file.path != item.path:
            return item.save is not None
        is_old = self._monotonic() > file.at_s + AGE_MAX_S
        return item.changes - file.changes > (0 if is_old else CHANGED_SHARE * item.elements)

    async def _save_due(self) -> None:
        if not any(map(self._is_due, self._candidates())):
            return
        assert self._room is not None
        room = min(await self._spare_disk_bytes(), self._room.available - self._room.resident_bytes)
        due, began_s = [], self._monotonic()
        for item in filter(self._is_due, self._candidates()):
            if 2 * item.memory < room:  # the child copies the pages of the objects that it reads
                room -= 2 * item.memory
                due.append(item)
        if not due or not self._is_sound():
            return
        self._may_have_files = True
        if status := await run_forked("the index cache", lambda: [item.save() for item in due if item.save]):
            raise forked.failure(status) or OSError(f"its process ended with status {status}")
        self._files.update({item.owner: _File(item.path, item.changes, began_s) for item in due})
        self._save_at_s = self._monotonic() + min(REST_FACTOR * (self._monotonic() - began_s), AGE_MAX_S)
