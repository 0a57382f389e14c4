"""Finds what a node's storage can restore, and tests a restore. Both use the code of ``raftkv restore``."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from persistence.directory import write_file
from persistence.files import join, read_file
from persistence.points import Coverage
from persistence.storage import Storage
from raftkv.backups.channel import RestoreTest, Result, Survey, SurveyDirectory
from raftkv.backups.retention import Retention
from raftkv.backups.timeline import Timeline
from raftkv.errors import RaftKVError
from raftkv.offline.backup import open_storage
from raftkv.offline.checked_json import encode_checked
from raftkv.offline.eventual_archive import EventualArchive
from raftkv.offline.repository import FORMAT_VERSION, LOG, PASSED_TEST, DamagedError, PassedTest, decode
from raftkv.offline.restorable import archive_times, restorable, restorable_times


def survey(request: Survey | SurveyDirectory, storage: Storage, now_ms: int) -> Result:
    """Report the restorable times and the last passed test. The warning says that the newest point is lost."""
    if isinstance(request, SurveyDirectory):
        found = restorable(os.fsdecode(request.path), storage)
        first_ms, last_ms = archive_times(found, storage) or (0, 0)
        return Result(first_ms=first_ms, last_ms=last_ms, warning=_loss(found))
    loss, tested_ms = "", 0
    if (archive := request.archive) is not None:
        if request.keep_s:
            Retention(archive.lineage, request.keep_s, now_ms).prune(Timeline(archive, storage, "log").log, storage)
        loss = _loss(restorable(join(archive.folder, LOG), storage))
        with suppress(DamagedError, FileNotFoundError):
            path = join(archive.folder, PASSED_TEST)
            tested_ms = decode(read_file(path, storage), PassedTest, path).finished_ms
    folders = {item.folder for item in (archive, request.backups) if item is not None and not item.group.shard}
    times = [ms for folder in folders for ms in restorable_times(folder, storage, request.shards) or ()]
    return Result(first_ms=min(times, default=0), last_ms=max(times, default=0), warning=loss, tested_ms=tested_ms)


def _loss(found: Coverage) -> str:
    if found.runs and not found.runs[-1].first:
        return f"the files before entry {found.runs[-1].entries[0].first} are missing"
    gap = found.gap_after(found.ranges[-1]) if found.ranges else None
    return str(gap) if gap is not None and gap.is_loss else ""


def restore_and_compare(request: RestoreTest, wall_ms: Callable[[], int]) -> Result:
    """Run a restore test, and record that it has passed. Raises RaftKVError if it has not."""
    from raftkv.offline.eventual_restore import restored_store  # these load the whole state machine
    from raftkv.offline.points import restored_digest

    folder, eventual = request.destination.folder, request.eventual
    try:
        storage = open_storage(Path(os.fsdecode(request.identity_file)) if request.identity_file else None)
        digest = restored_digest(join(folder, LOG), request.index, storage)
        if eventual is not None:
            archive, cluster_id = EventualArchive(join(folder, LOG), storage), request.destination.group.cluster_id
            digest ^= restored_store(archive, cluster_id, *eventual).full_digest(eventual.time_ms)
    except RaftKVError as error:  # a node has a setting in place of the commands' option
        raise RaftKVError(error.message.replace("--identity", "restore_test_identity_file")) from error
    if digest != request.digest:
        also = "" if eventual is None else " and the eventual databases"
        raise RaftKVError(
            f"{folder} restores entry {request.index}{also} to the digest {digest:016x}, but the leader had "
            f"{request.digest:016x}; take a backup, and compare it with the archive using raftkv diff"
        )
    passed = PassedTest(FORMAT_VERSION, request.index, wall_ms())
    write_file(folder, PASSED_TEST, encode_checked(passed), storage)
    return Result(tested_ms=passed.finished_ms)
