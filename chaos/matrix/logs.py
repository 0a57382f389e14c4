"""Crash matrix scenarios for the write-ahead log, checked against a list of every state that the log was in."""

from __future__ import annotations

import copy
import zlib
from contextlib import suppress
from functools import cache
from typing import Final

from chaos.matrix.cells import DataLossError, Verdict
from chaos.matrix.faults import CellDisk
from persistence.errors import CorruptLogError
from persistence.reserve import Reserve
from persistence.wal import Log, LogOptions

DIRECTORY: Final = "data/log"
OPTIONS: Final = LogOptions(
    segment_bytes=8192, cache_bytes=2000, preallocate=True, compress_bytes_min=512, salt=1 << 60
)
RESERVE_BYTES: Final = 40_000
TORN_SEEDS: Final = 200

State = tuple[tuple[tuple[bytes, int, int], ...], tuple[int, str | None]]


@cache
def payload(index: int, term: int, size: int = 600) -> bytes:
    """Return a payload that is unique to the entry. Payloads at odd indexes are compressible."""
    if index % 2:
        return (b"%d.%d." % (index, term)) * (size // 4)
    seed = zlib.crc32(b"%d.%d" % (index, term))
    return bytes((seed >> (at % 24)) + at * at * 7 & 0xFF for at in range(size))


def state_of(log: Log) -> State:
    """Return the log's visible state: its entries, term and vote."""
    entries = log.entries(log.first_index, log.entry_count) if log.last_index else []
    return tuple(entries), (log.hard_state.term, log.hard_state.voted_for)


class PreparingLog(Log):
    """A log that preallocates segments on request instead of on a thread."""

    def prepare_segment(self, *, cancel: bool = False) -> None:
        """Preallocate a segment as the preallocator thread would. Raises OSError."""
        if self._spares.needs_spare or cancel:
            self._spares.prepare(lambda: cancel)


class LogScenario:
    """Exercises group commit, votes, truncation, rollover, compaction, recycling, clearing and a restart."""

    def __init__(self) -> None:
        self.states: list[State] = [((), (0, None))]
        self.acknowledged = 0
        """The position in ``states`` of the newest acknowledged state."""
        self.before_last_round = 0
        """The value of ``acknowledged`` before the last round, in which a bit flip may look like a torn write."""
        self._log: PreparingLog | None = None
        self._opened_at = 0
        """The position in ``states`` at which the log was opened. Its sequence numbers count from there."""

    def prepare(self, disk: CellDisk) -> None:
        """Create the files that a crash would leave: a log with a torn tail, a segment file whose preallocation did not
        finish, and a preallocated segment file of the wrong size.
        """
        log = self._open(disk)
        self._append(4, 1)
        self._sync()
        self._append(5, 1)
        log.begin_sync()
        for name, size in (("0000000007.prep", 100), ("0000000008.spare", 100)):
            disk.open(f"{DIRECTORY}/{name}", create=True).preallocate(size, lambda: False)
        disk.fsync_dir(DIRECTORY)
        for seed in range(TORN_SEEDS):
            torn = copy.deepcopy(disk)
            torn.power_cut(seed, "scattered")
            if Log.open(DIRECTORY, OPTIONS, torn).torn_bytes > 0:
                disk.power_cut(seed, "scattered")
                return
        raise AssertionError("no power cut leaves a torn tail")

    def run(self, disk: CellDisk) -> None:
        log = self._open(disk)
        self._workload(log)
        self._sync()
        self.acknowledged = len(self.states) - 1
        log.close()
        self.before_last_round = self.acknowledged  # the closing mark proves that all rounds were durable
        log = self._open(disk)
        log.set_hard_state(9, None)
        self._record_state()
        self._append(3, 9)
        self._sync()
        self._append(2, 9)
        if self._opened_at + log.sequence != len(self.states) - 1:
            raise AssertionError("the log counts its changes differently from this scenario")

    def _workload(self, log: PreparingLog) -> None:
        self._append(6, 1)
        self._sync()
        log.prepare_segment(cancel=True)
        log.prepare_segment()
        log.set_hard_state(2, "n2")
        self._record_state()
        self._sync()
        self._append(7, 2)
        self._group_commit()
        self._append(8, 2)
        log.truncate_from(log.last_index - 9)
        self._record_state()
        self._append(3, 3)
        self._sync()
        for _ in range(3):
            self._append(12, 3)
            log.compact_to(log.last_index - 4)
            self._record_state()
            self._sync()
        log.prepare_segment()
        self._append(3, 4)
        log.clear()
        self._record_state()
        self._sync()
        log.append(100, 5, payload(100, 5))
        self._record_state()
        self._append(14, 5)
        self._sync()

    def _group_commit(self) -> None:
        """Append more entries while a sync is in flight. That sync acknowledges only the earlier entries."""
        log = self._current()
        log.begin_sync()
        written = len(self.states) - 1
        self._append(2, 2)
        self.before_last_round = self.acknowledged
        log.finish_sync()
        self.acknowledged = written
        self._sync()

    def _current(self) -> PreparingLog:
        assert self._log is not None
        return self._log

    def _open(self, disk: CellDisk, reserve: Reserve | None = None) -> PreparingLog:
        log = PreparingLog.open(DIRECTORY, OPTIONS, disk, reserve)
        assert isinstance(log, PreparingLog)
        self._log = log
        found = state_of(log)
        if found not in self.states[self.acknowledged :]:
            raise DataLossError(f"the log recovered to a state that was not among the last {len(self.states)}")
        self.states.append(found)
        self._opened_at = self.acknowledged = len(self.states) - 1  # a recovered state must be durable
        return log

    def _append(self, count: int, term: int) -> None:
        log = self._current()
        for _ in range(count):
            index = log.last_index + 1
            log.append(index, term, payload(index, term))
            self._record_state()

    def _record_state(self) -> None:
        self.states.append(state_of(self._current()))

    def _sync(self) -> None:
        self.before_last_round = self.acknowledged
        self._current().sync()
        self.acknowledged = len(self.states) - 1

    def open(self, disk: CellDisk) -> None:
        Log.open(DIRECTORY, OPTIONS, disk)

    def verify(self, disk: CellDisk, *, damaged: bool) -> Verdict:
        certain = self.before_last_round if damaged else max(self.acknowledged, self._reported_durable())
        try:
            found = state_of(Log.open(DIRECTORY, OPTIONS, copy.deepcopy(disk)))
        except CorruptLogError as error:
            if not damaged:
                raise DataLossError(str(error)) from error
            return "refused"
        if found not in self.states[certain:]:
            where = [number for number, state in enumerate(self.states) if state == found]
            raise DataLossError(
                f"state {certain} or later was acknowledged, but the log is in {where or 'no known state'}"
            )
        self._check_usable(disk, found)
        return "survived"

    def _reported_durable(self) -> int:
        """Return the position in ``states`` of the newest state that the log reports as durable.

        ``states`` lists every state (entries, term and vote) that the log has been in, oldest first.
        """
        return self._opened_at + (self._log.durable_sequence if self._log else 0)

    @staticmethod
    def _check_usable(disk: CellDisk, found: State) -> None:
        """Check that the recovered state is durable and that the log accepts new writes."""
        disk_copy = copy.deepcopy(disk)
        Log.open(DIRECTORY, OPTIONS, disk_copy)
        disk_copy.power_cut(0, "nothing")
        if state_of(Log.open(DIRECTORY, OPTIONS, disk_copy)) != found:
            raise DataLossError("the recovered log was not durable")
        log = Log.open(DIRECTORY, OPTIONS, disk)
        for _ in range(16):
            log.append(log.last_index + 1, 1 << 20, payload(log.last_index + 1, 1 << 20))
        log.sync()
        expected = state_of(log)
        disk.power_cut(0, "nothing")
        if state_of(Log.open(DIRECTORY, OPTIONS, disk)) != expected:
            raise DataLossError("data written and synced after the recovery is missing")


class FullDiskScenario(LogScenario):
    """A crash matrix scenario that fills the disk during a log write, a segment rollover and a segment preallocation.

    A node keeps some disk space in reserve for such emergencies. The scenario also covers releasing that reserve and
    allocating it again.
    """

    def prepare(self, disk: CellDisk) -> None:
        self._open(disk)

    def run(self, disk: CellDisk) -> None:
        reserve = self._reserve(disk, RESERVE_BYTES)
        log = self._open(disk, reserve)
        self._append(2, 1)
        self._sync()
        disk.capacity_bytes = disk.used_bytes + 100
        with suppress(OSError):  # the preallocator thread ignores errors too
            log.prepare_segment()
        self._append(2, 1)
        self._sync()
        with suppress(OSError):
            reserve.allocate()
            disk.capacity_bytes = None
            reserve.allocate()  # after a shortage this also probes for extra space
        log = self._restart(disk, RESERVE_BYTES // 2)
        disk.capacity_bytes = disk.used_bytes
        log.append(log.last_index + 1, 2, payload(log.last_index + 1, 2, 9000))
        self._record_state()
        self._sync()
        self._restart(disk, RESERVE_BYTES // 4)
        self._append(2, 3)
        self._sync()
        self._reserve(disk, 0)

    def _restart(self, disk: CellDisk, reserve_bytes: int) -> PreparingLog:
        """Remove the simulated disk's capacity limit, then close and reopen the log with only ``reserve_bytes`` of disk
        space reserved for emergencies.
        """
        disk.capacity_bytes = None
        self._reserve(disk, RESERVE_BYTES)
        self._current().close()
        return self._open(disk, self._reserve(disk, reserve_bytes))

    @staticmethod
    def _reserve(disk: CellDisk, size: int) -> Reserve:
        reserve = Reserve("data", size, disk)
        reserve.allocate()
        return reserve
