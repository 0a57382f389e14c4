"""Runs the data directory state machine with faults in any order, and checks that it detects injected bugs."""

from __future__ import annotations

import contextlib
from dataclasses import replace
from functools import partial
from unittest import mock

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis.stateful import run_state_machine_as_test

from chaos.matrix.cells import DataLossError
from chaos.matrix.injected_bugs import INJECTED_BUGS, injected, skipped_sync
from persistence import recovery, writer
from persistence.directory import DataDirectory
from persistence.errors import CorruptSnapshotError, PersistenceError
from persistence.files import join
from persistence.incoming import IncomingSnapshot
from persistence.records import TRUNCATE, HardState
from persistence.snapshot_file import ChunkReader, SnapshotInfo
from persistence.writer import LogWriter
from tests.repetition import scaled
from tests.unit.examples import examples
from tests.unit.persistence.directory_machine import DirectoryMachine

COMMON = settings(
    stateful_step_count=30,
    deadline=None,
    database=None,
    suppress_health_check=list(HealthCheck),
)
DirectoryMachine.TestCase.settings = settings(COMMON, max_examples=examples(200), derandomize=True)
TestDirectory = pytest.mark.extended(DirectoryMachine.TestCase)


@pytest.mark.soak
def test_many_more_examples():
    run_state_machine_as_test(DirectoryMachine, settings=settings(COMMON, max_examples=scaled(400), print_blob=True))


# ------------------------------------------------------------------ it can fail
def patching(owner, attribute, new):
    """Return a factory for a context manager that patches in a bug."""
    return partial(mock.patch.object, owner, attribute, new)


write_records = LogWriter.write
snapshot = DirectoryMachine.snapshot
begin_segment = writer.begin_segment


def hold_truncations_back(self, items, *, sync):
    """Bug: report a truncation as durable at once, but write it only with the next records."""
    items = [*getattr(self, "held_back", []), *items]
    kept = len(items)
    while kept and getattr(items[kept - 1], "kind", 0) == TRUNCATE:
        kept -= 1
    self.written -= len(getattr(self, "held_back", []))
    self.held_back = items[kept:]
    write_records(self, items[:kept], sync=sync)
    self.written += len(self.held_back)


def compact_first(self, share):
    """Bug: compact the log before the snapshot exists."""
    meta = self.next_snapshot(share)
    if meta is not None and meta.index - 1 > self.log.first_index > 0:
        self.compact_log(meta.index - 1)
    snapshot(self, share)


def begin_segment_without_state(store, previous, state):
    return begin_segment(store, previous, replace(state, hard_state=HardState()))


def move_before_identity_update(self, new_disk_id, _notes):
    """Bug: move the log and snapshots before updating the identity, which briefly leaves the old disk id empty."""
    old, target = self.identity, join(self.path, self._next_damaged_dir())
    self._files.make_dir(target)
    for path in (self.log_path, self.snapshot_path):
        if self._files.exists(path):
            self._files.rename(path, join(target, path.rpartition("/")[2]))
    self._files.fsync_dir(target)
    self._files.fsync_dir(self.path)
    self._set_identity(old._replace(disk_id=new_disk_id, repairs=(*old.repairs, old.disk_id)))
    return target


def trust_complete_length(self, sink, limit):
    """Bug: accept a received file without verification once it has the right length."""
    if self.is_complete or self.offset < self.total_bytes:
        return False
    with contextlib.suppress(CorruptSnapshotError):
        reader = ChunkReader(self._file)
        self._info = SnapshotInfo(self.name, reader.meta, self.total_bytes, 0, self._seal)
    return False


BUGS = {
    "the rename of a snapshot is not synced": partial(skipped_sync, "publish: syncdir snapshots"),
    "the rename of a new segment is not synced": partial(skipped_sync, "roll: syncdir log"),
    "a snapshot gets its name before it is synced": partial(skipped_sync, "snapshot: sync part"),
    "a segment is left behind without a sync": partial(skipped_sync, "roll: sync segment"),
    **{
        INJECTED_BUGS[name].description: partial(injected, INJECTED_BUGS[name])
        for name in ("acknowledge-first", "count-without-sync", "believe-the-cache", "prune-first", "identity-in-place")
    },
    "a truncation counts before it is written": patching(LogWriter, "write", hold_truncations_back),
    "the log is compacted before its snapshot is there": patching(DirectoryMachine, "snapshot", compact_first),
    "a new segment forgets the vote": patching(writer, "begin_segment", begin_segment_without_state),
    "a received snapshot is believed without its seal": patching(IncomingSnapshot, "advance", trust_complete_length),
    "the directory is emptied under its old disk id": patching(DataDirectory, "set_aside", move_before_identity_update),
    "damage is cut like a torn tail": patching(recovery, "find_proof_of_damage", lambda *_: None),
}


@pytest.mark.extended
@pytest.mark.parametrize("bug", BUGS)
def test_an_injected_bug_is_detected(bug):
    search = settings(COMMON, max_examples=1000, derandomize=True, phases=[Phase.generate], report_multiple_bugs=False)
    with BUGS[bug](), pytest.raises((DataLossError, PersistenceError, AssertionError)) as found:
        run_state_machine_as_test(DirectoryMachine, settings=search)
    print(f"\n{bug}: {found.value}")
