"""Adds files to a copy of the log of eventual databases (:mod:`raftkv.offline.eventual_archive`)."""

from __future__ import annotations

import os
from contextlib import closing
from dataclasses import replace

from persistence.archive import shared_runs
from persistence.directory import write_file
from persistence.entries import NO_CHAIN, EntriesWriter
from persistence.files import join
from persistence.markers import write_receipt
from persistence.shared_archive import entries_name, save_shared_base
from persistence.storage import Storage, parent_of
from raftkv.backups.channel import CopyEventual, DeletedError
from raftkv.offline.eventual_archive import PROGRESS, write_progress


class _NoSummary:
    """Leaves a base's trailer without a time, because that would be compared with the watermarks of entries."""

    def feed(self, piece: bytes) -> None:
        pass

    def finish(self) -> tuple[int, int]:
        return 0, 0


def copy_eventual(request: CopyEventual, storage: Storage) -> None:
    """Serve the request, which may be repeated. Raises DeletedError and the errors of the storage."""
    path = os.fsdecode(request.path)
    if request.is_first:
        storage.make_dir(parent_of(path))
        storage.make_dir(path)
        write_progress(path, request.progress, storage)
        write_receipt(parent_of(path), storage.unencrypted())
    elif not storage.exists(join(path, PROGRESS)):
        raise DeletedError(f"{path} was deleted; a new copy is begun")
    if request.base is not None:
        from raftkv.offline.eventual import newest_write_ms  # it doubles the size of the process

        with closing(storage.open_read(os.fsdecode(request.snapshot))) as file:
            origin = replace(request.base, snapshot_bytes=file.size())
            save_shared_base(
                storage, path, origin, lambda at, size: file.pread(size, at), _NoSummary(), newest_write_ms
            )
    if entries := request.entries:
        writer = EntriesWriter(request.cluster_id, entries[0].term if entries[0].index > 1 else 0, NO_CHAIN)
        for entry in entries:
            writer.add(entry)
        header, content = writer.finish()
        write_file(path, entries_name(header), content, storage)
    write_progress(path, request.progress, storage)
    if request.checks_files and (index := request.progress.index):
        runs = shared_runs(path, storage.names(path))
        if not any(run.first and run.last >= index for run in runs):
            raise DeletedError(f"{path} has lost files; a new copy is begun")
