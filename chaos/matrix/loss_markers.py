"""The crash matrix scenario of a log that acknowledges entries before it syncs them."""

from __future__ import annotations

from typing import Final

from chaos.matrix.cells import DataLossError, Verdict
from chaos.matrix.faults import CellDisk
from persistence.errors import CorruptLogError
from persistence.wal import Log, LogOptions

DIRECTORY: Final = "data/log"
OPTIONS: Final = LogOptions(segment_bytes=64 << 10, preallocate=False, fsync="no", tracks_loss=True)


class LossMarkerScenario:
    """Such a log may lose entries, but must then say so. After a clean stop it must not."""

    def __init__(self) -> None:
        self.acknowledged = 0
        self.is_closed = False

    def prepare(self, disk: CellDisk) -> None:
        Log.open(DIRECTORY, OPTIONS, disk).close()

    def run(self, disk: CellDisk) -> None:
        log = Log.open(DIRECTORY, OPTIONS, disk)
        for index in (1, 2, 3):
            log.append(index, 1, b"entry")
            log.run_round(sync=False)
            self.acknowledged = log.durable_index
        log.close()
        self.is_closed = log.failed is None

    def open(self, disk: CellDisk) -> None:
        self.is_closed = False
        Log.open(DIRECTORY, OPTIONS, disk)

    def verify(self, disk: CellDisk, *, damaged: bool) -> Verdict:
        if self.is_closed:
            disk.power_cut(0, "nothing")
        try:
            log = Log.open(DIRECTORY, OPTIONS, disk)
        except CorruptLogError as error:
            if not damaged:
                raise DataLossError(str(error)) from error
            return "refused"
        if log.last_index < self.acknowledged and not log.may_lack_entries:
            raise DataLossError(f"the log ends at {log.last_index} of {self.acknowledged}, and claims to be complete")
        if self.is_closed and log.may_lack_entries and not damaged:
            raise DataLossError("the log was closed, but claims to lack entries")
        return "survived"
