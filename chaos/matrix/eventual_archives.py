"""The crash matrix scenario for the archive of eventual databases: two copies of a log, and pruning."""

from __future__ import annotations

import os
from random import Random
from typing import Final

from msgspec.structs import replace

from chaos.disk import Disk
from chaos.matrix.cells import DataLossError, Verdict
from chaos.matrix.eventual import DATABASE, NOW_MS, InlineWriter
from chaos.matrix.faults import CellDisk
from persistence.directory import write_file
from persistence.files import read_file
from persistence.storage import Storage
from raftkv.backups.channel import CopyEventual
from raftkv.backups.eventual import copy_eventual
from raftkv.commands.registry import Context
from raftkv.config import Settings
from raftkv.errors import RaftKVError
from raftkv.eventual.disk_format import encode_entry
from raftkv.eventual.operations import EncodedOperation
from raftkv.eventual.runner import EventualRunner
from raftkv.offline.eventual import TERM
from raftkv.offline.eventual_archive import EventualArchive
from raftkv.offline.eventual_restore import store_at
from raftkv.offline.repository import Progress
from raftkv.server.eventual import LogCopier, open_storage

PATH: Final = "data"
MINUTE_MS: Final = 60_000
SETTINGS: Final = Settings(node_id="n1", cluster_id="c1", segment_bytes=1 << 20, archive_base_s=60)
MINUTES, SECOND_COPY, KEPT = 6, 3, 5


class EventualArchiveScenario:
    """Archives a counter that is incremented once per minute."""

    def __init__(self) -> None:
        self._requests: list[CopyEventual] = []
        self._first, self._last = 1, 0
        """The minutes that must be restorable."""

    def prepare(self, disk: CellDisk) -> None:
        """Run the node on another disk, and keep its requests and the snapshots that they name."""
        own, now_ms = Disk(), NOW_MS
        for files in (own, disk):
            files.make_dir(PATH)
        draw = Random(1).randbytes  # noqa: S311 -- seeded on purpose
        node = open_storage(SETTINGS, PATH, lambda: now_ms, files=own, draw=draw, make_writer=InlineWriter)
        node.store.open(DATABASE)
        node.retain_bytes = 1 << 20
        operations: list[EncodedOperation] = []
        runner = EventualRunner(node.store, operations.extend, strict=True)
        for minute in range(1, MINUTES + 1):
            now_ms += MINUTE_MS
            node.store.keyspace.now_ms = node.store.clock.now_ms
            runner.run(Context(node.store.keyspace, DATABASE, minute), [[b"INCR", b"n"]])
            runner.finish(DATABASE)
            node.log.append(minute, TERM, encode_entry([operations.pop()[2]]))
            node.log.sync()
            node.maintain(0)
            if minute in (1, SECOND_COPY):
                copier = LogCopier(SETTINGS, node, PATH)
            copier.set_goal({}, Progress())
            while copier.progress != copier.goal:
                copier.stored(request := copier.next_request())
                if request.base is not None:
                    write_file(PATH, str(request.base.index), read_file(os.fsdecode(request.snapshot), own), disk)
                    request = replace(request, snapshot=f"{PATH}/{request.base.index}".encode())
                self._requests.append(request)

    def run(self, disk: CellDisk) -> None:
        storage = Storage(local=disk)
        while self._requests:
            copy_eventual(self._requests[0], storage)
            self._last = max(self._last, (self._requests.pop(0).progress.reached_ms - NOW_MS) // MINUTE_MS)
        self._first = KEPT
        EventualArchive(PATH, storage).prune(NOW_MS + MINUTE_MS * KEPT)

    def open(self, disk: CellDisk) -> None:
        EventualArchive(PATH, Storage(local=disk))

    def verify(self, disk: CellDisk, *, damaged: bool) -> Verdict:
        try:
            self._check(disk)
            self.run(disk)
            disk.power_cut(0, "nothing")
            self._check(disk)
        except RaftKVError as error:
            if damaged:
                return "refused"
            raise DataLossError(error.message) from error
        return "survived"

    def _check(self, disk: CellDisk) -> None:
        archive = EventualArchive(PATH, Storage(local=disk))
        for path, problem in archive.problems():
            raise RaftKVError(f"{path}: {problem}")
        for minute in range(self._first, self._last + 1):
            store, _ = store_at(archive, SETTINGS.cluster_id, NOW_MS + MINUTE_MS * minute)
            if (found := store.views[DATABASE].get(b"n")) != b"%d" % minute:
                raise DataLossError(f"the counter is {found!r} after {minute} increments")
