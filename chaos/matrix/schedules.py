"""The crash matrix scenario for scheduled backups in a directory: claiming it, recording a backup, and retention."""

from __future__ import annotations

from contextlib import closing
from typing import Final

from chaos.matrix.archives import CLUSTER, base
from chaos.matrix.cells import DataLossError, Verdict
from chaos.matrix.faults import CellDisk
from persistence.backup import Backup, BackupInfo, save_backup
from persistence.errors import CorruptionError
from persistence.files import join
from persistence.storage import Storage, parent_of
from raftkv.backups.channel import BackUp, Destination
from raftkv.backups.schedule import Schedule
from raftkv.backups.take import new_directory
from raftkv.backups.timeline import Timeline
from raftkv.machine.lineage import Epoch, Lineage
from raftkv.offline import repository

PREFIX: Final = "data/prefix"
GROUP: Final = repository.Group(repository.FORMAT_VERSION, CLUSTER, "aa", 1)


class ScheduleScenario:
    """Two leaders take a backup each, and keep one. Every record must have its backup, and none reported be lost."""

    def __init__(self) -> None:
        self.reported_ms = 0

    def prepare(self, disk: CellDisk) -> None:
        """Do nothing, because the run creates the prefix."""

    def run(self, disk: CellDisk) -> None:
        storage, lineage = Storage(local=disk), Lineage()
        for index in (10, 20):
            lineage = lineage.begin(GROUP.incarnation, Epoch(f"e{index}", index, index, index - 1, 0))
            destination = Destination(PREFIX.encode(), GROUP, (), lineage)
            if index == 10:
                archive = Timeline(destination, storage, "log")
                archive.archive()
                archive.claim(index)
            self._back_up(storage, destination, index)
        with new_directory(join(PREFIX, "by-hand"), storage):
            pass

    def _back_up(self, storage: Storage, destination: Destination, index: int) -> None:
        def save(path: str) -> dict[int, BackupInfo]:
            info = save_backup(storage, parent_of(path), path, *base(index))
            storage.confirm(path)
            return {0: info}

        def report(finished_ms: int) -> None:
            self.reported_ms = finished_ms

        request = BackUp(destination, 1, 1, {0: GROUP.name}, b"", applied=index)
        Schedule(request, Timeline(destination, storage, "backups"), lambda: 1000 * index).run(save, report)

    def open(self, disk: CellDisk) -> None:
        """Do nothing, because the next run of the schedule is the recovery."""

    def verify(self, disk: CellDisk, *, damaged: bool) -> Verdict:
        found = repository.scheduled_backups(join(PREFIX, GROUP.name), Storage(local=disk))
        try:
            if self.reported_ms > max((record.finished_ms for _, record in found), default=0):
                raise DataLossError("a backup that was reported is missing")
            for path, _ in found:
                with closing(disk.open_read(path)) as file:
                    list(Backup(file))
        except (DataLossError, CorruptionError, FileNotFoundError) as error:
            if damaged:
                return "refused"
            raise DataLossError(str(error)) from error
        return "survived"
