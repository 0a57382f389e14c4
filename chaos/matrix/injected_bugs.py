"""Deliberate storage bugs, used to check that the crash matrix detects data loss. The crash matrix injects a fault at
each file operation, one test (*cell*) per fault and operation.

Most bugs omit one sync: :func:`skipped_sync` turns the sync at a failpoint into a no-op. If no test then loses data,
either the sync is redundant or the matrix has a blind spot. :data:`REDUNDANT_SYNCS` lists the redundant ones with
reasons. :data:`INJECTED_BUGS` holds the other bugs, which are typical mistakes of ordering and of trusting unsynced
data.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final
from unittest import mock

from chaos.disk import Call
from chaos.matrix.faults import CellDisk
from chaos.matrix.sites import called_from, name_of
from persistence import directory
from persistence.directory import DataDirectory
from persistence.files import join
from persistence.recovery import Tail
from persistence.segment import Segment
from persistence.snapshots import SnapshotStore
from persistence.wal import Log
from persistence.writer import LogWriter
from raftkv.server.eventual import EventualStorage

REDUNDANT_SYNCS: Final = {
    "close: sync segment": "the closing mark only distinguishes corruption in the last round from a torn write",
    "set aside: syncdir damaged-1": "damaged data is kept only for inspection; the node resynchronizes from its peers",
    "open stopped directory: syncdir n1": "every change to a stopped node's directory rewrites and syncs its identity",
    "prune archive: sync part": "only the name of the pruning marker is read",
}
"""The failpoints whose sync can be omitted without data loss, each with the reason."""


@dataclass(frozen=True, slots=True)
class InjectedBug:
    """A deliberate storage bug: a description, the crash test scenario that should detect the bug, and the attribute to
    patch in order to inject the bug.
    """

    description: str
    scenario: str
    owner: Any
    attribute: str
    replacement: Callable[..., Any]


@contextmanager
def skipped_sync(name: str) -> Iterator[None]:
    """Turn the syncs at the failpoint ``name`` into no-ops for the duration of the context."""

    def lies(call: Call) -> bool:
        return name_of(called_from(), call) == name

    with mock.patch.object(CellDisk, "is_lying", lambda _self, call: lies(call)):
        yield


@contextmanager
def injected(bug: InjectedBug) -> Iterator[None]:
    """Patch the bug into the production code for the duration of the context."""
    with mock.patch.object(bug.owner, bug.attribute, bug.replacement):
        yield


# -- the log
_write_buffered = Log._write_buffered


def _acknowledge_first(self: Any, *, sync: bool) -> None:
    self._durable = (self._writer.written + len(self._pending), self.last_index)
    _write_buffered(self, sync=sync)


def _count_without_sync(self: Any) -> None:
    self.unsynced = False
    self._round_start = self._offset
    self.must_sync = False


def _trust_page_cache(self: Tail, segment: Segment) -> int:
    return self.cut_bytes(segment.end)


def _retire_unsynced(self: Any) -> None:
    while len(self.segments) > 1 and self.segments[0].number < self.state.first_segment:
        self._spares.retire(self.segments.pop(0).file)


def _write_and_retire(self: Any, items: Any, *, sync: bool) -> None:
    _write(self, items, sync=False)
    _retire_unsynced(self)
    if sync:
        self.sync()


_write = LogWriter.write


# -- snapshots
_publish = SnapshotStore.publish


def _prune_first(self: Any, path: str, info: Any) -> None:
    for name in self._names():
        self.files.unlink(join(self.directory, name))
    _publish(self, path, info)


# -- the directory
def _write_in_place(path: str, identity: Any, files: Any) -> None:
    file = files.open(join(path, directory.IDENTITY), create=True)
    file.pwrite([directory._encode_identity(identity)], 0)
    file.fdatasync()
    file.close()
    files.fsync_dir(path)


def _move_in_memory(self: Any, cluster_id: str, disk_id: str) -> None:
    self.identity = self.identity._replace(disk_id=disk_id, next_cluster_id=cluster_id)


_set_aside = DataDirectory.set_aside


def _set_aside_and_keep_the_mark(self: Any, new_disk_id: str, notes: bytes) -> str:
    path = _set_aside(self, new_disk_id, notes)
    self._set_identity(self.identity._replace(log_id="77"))
    return path


# -- eventual databases
_care = EventualStorage.maintain


def _cut_before_it_is_saved(self: Any, log_bytes_max: int) -> bool:
    if not self.writer.running and self.log.bytes_on_disk > log_bytes_max:
        self.log.compact_to(self.log.last_index)
        self.log.sync()
    return _care(self, log_bytes_max)


INJECTED_BUGS: Final = {
    "cut-before-it-is-saved": InjectedBug(
        "the log of eventual databases is compacted before the snapshot exists",
        "eventual",
        EventualStorage,
        "maintain",
        _cut_before_it_is_saved,
    ),
    "acknowledge-first": InjectedBug(
        "entries count as durable before they are written", "log", Log, "_write_buffered", _acknowledge_first
    ),
    "count-without-sync": InjectedBug(
        "a group commit round counts as durable without its fsync", "log", LogWriter, "sync", _count_without_sync
    ),
    "believe-the-cache": InjectedBug(
        "after a failed sync the tail in the page cache is trusted",
        "log",
        Tail,
        "repair",
        _trust_page_cache,
    ),
    "retire-unsynced": InjectedBug(
        "segments are retired before the compaction record is durable",
        "log",
        LogWriter,
        "write",
        _write_and_retire,
    ),
    "prune-first": InjectedBug(
        "older snapshots are deleted before the new one exists", "snapshots", SnapshotStore, "publish", _prune_first
    ),
    "identity-in-place": InjectedBug(
        "the identity is overwritten in place", "directory", directory, "_write_identity", _write_in_place
    ),
    "mark-outlives-log": InjectedBug(
        "a log is set aside, but the identity still records one",
        "set aside",
        DataDirectory,
        "set_aside",
        _set_aside_and_keep_the_mark,
    ),
    "move-in-memory": InjectedBug(
        "the log is changed before the directory is marked as moving to another cluster",
        "move",
        DataDirectory,
        "begin_move",
        _move_in_memory,
    ),
}
