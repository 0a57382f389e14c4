"""The crash matrix scenario for the log and snapshots of eventual databases."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from random import Random
from typing import Final

import raftkv.commands  # noqa: F401 -- registers the commands
from chaos.matrix.cells import DataLossError, Verdict
from chaos.matrix.faults import CellDisk
from persistence.errors import PersistenceError
from raftkv.commands.registry import Context
from raftkv.config import Settings
from raftkv.consensus.snapshots.fork import ForkedWriter
from raftkv.errors import RaftKVError
from raftkv.eventual.disk_format import encode_entry
from raftkv.eventual.operations import EncodedOperation
from raftkv.eventual.runner import EventualRunner
from raftkv.offline.eventual import TERM
from raftkv.server.eventual import EventualStorage, open_storage

DIRECTORY: Final = "data"
DATABASE: Final = 1
WRITES: Final = 40
LOG_BYTES: Final = 6000
SETTINGS: Final = Settings(node_id="n1", eventual=(DATABASE,), eventual_fsync="always", segment_bytes=1 << 20)
NOW_MS: Final = 1_700_000_000_000


class InlineWriter(ForkedWriter):
    """Writes snapshots synchronously in this process, so that faults can be injected into its calls."""

    _written = False

    def start(self, index: int, term: int, extra: bytes, chunks: Callable[[], Iterable[bytes]]) -> None:
        file = self._begin(index, term, extra)
        for chunk in chunks():
            file.write(chunk)
        file.commit()
        self._adopt(index, term, extra)
        self._written = True

    @property
    def running(self) -> bool:
        return self._written

    def poll(self) -> bool:
        self._written = False
        return True


class EventualScenario:
    """Increments a counter and adds a set element in each write, and restarts halfway through."""

    def __init__(self) -> None:
        self.attempted = self.acknowledged = self.incarnations = 0
        self._operations: list[EncodedOperation] = []

    def prepare(self, disk: CellDisk) -> None:
        disk.make_dir(DIRECTORY)

    def _open(self, disk: CellDisk) -> EventualStorage:
        self.incarnations += 1
        draw = Random(self.incarnations).randbytes  # noqa: S311 -- seeded on purpose
        saved = open_storage(SETTINGS, DIRECTORY, lambda: NOW_MS, files=disk, draw=draw, make_writer=InlineWriter)
        saved.store.open(DATABASE)
        return saved

    def _runner(self, saved: EventualStorage) -> EventualRunner:
        return EventualRunner(saved.store, self._operations.extend, strict=True)

    def _write(self, saved: EventualStorage, runner: EventualRunner) -> None:
        operations = self._operations
        operations.clear()
        saved.store.keyspace.now_ms = saved.store.clock.now_ms
        self.attempted += 1
        context = Context(saved.store.keyspace, DATABASE, self.attempted)
        runner.run(context, [[b"INCR", b"n"], [b"SADD", b"s", b"%0100d" % self.attempted]])
        runner.finish(DATABASE)
        saved.log.append(saved.log.last_index + 1, TERM, encode_entry([record for _, _, record in operations]))
        saved.log.sync()
        self.acknowledged = self.attempted
        if saved.maintain(LOG_BYTES):
            saved.log.sync()

    def run(self, disk: CellDisk) -> None:
        for _ in range(2):
            saved = self._open(disk)
            runner = self._runner(saved)
            for _ in range(WRITES):
                self._write(saved, runner)
            saved.log.close()

    def open(self, disk: CellDisk) -> None:
        self._open(disk)

    def verify(self, disk: CellDisk, *, damaged: bool) -> Verdict:
        try:
            saved = self._open(disk)
        except (RaftKVError, PersistenceError):
            if damaged:
                return "refused"
            raise
        least = (
            self.acknowledged - 1 if damaged else self.acknowledged
        )  # a bit flip in the last round looks like a torn write
        found = self._count(saved)
        if not least <= found <= self.attempted:
            raise DataLossError(
                f"{found} writes were recovered; {self.acknowledged} of {self.attempted} were acknowledged"
            )
        disk.power_cut(0, "nothing")
        again = self._open(disk)
        if self._count(again) != found:
            raise DataLossError("the recovered state was not durable")
        self._write(again, self._runner(again))
        disk.power_cut(0, "scattered")
        if self._count(self._open(disk)) != found + 1:
            raise DataLossError("a write made after the recovery is missing")
        return "survived"

    @staticmethod
    def _count(saved: EventualStorage) -> int:
        """Return how many of the scenario's writes survived in ``saved``. Each write increments a counter and adds a
        set element, so raise DataLossError if the counter differs from the set's size.
        """
        view = saved.store.views[DATABASE]
        counted, added = int(view.get(b"n") or 0), len(view.get(b"s") or ())
        if counted != added:
            raise DataLossError(f"the counter is {counted}, but the set has {added} elements")
        return counted
