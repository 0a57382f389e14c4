"""The crash matrix scenario for the log and snapshots of eventual databases."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from random import Random
from typing import Final

import raftkv.commands  # noqa: F401 -- registers the commands
from chaos.matrix.cells import Judgement, LostError
from chaos.matrix.faults import CellDisk
from persistence.errors import PersistenceError
from raftkv.commands.registry import Context
from raftkv.config import Settings
from raftkv.consensus.fork import ForkedWriter
from raftkv.errors import RaftKVError
from raftkv.eventual.operations import Told
from raftkv.eventual.runner import EventualRunner
from raftkv.eventual.saved import entry_of
from raftkv.offline.eventual import TERM
from raftkv.server.eventual import Saved, open_saved

DIRECTORY: Final = "data"
DATABASE: Final = 1
WRITES: Final = 40
LOG_BYTES: Final = 6000
SETTINGS: Final = Settings(node_id="n1", eventual=(DATABASE,), eventual_fsync="always", segment_bytes=1 << 20)
NOW_MS: Final = 1_700_000_000_000


class _Writer(ForkedWriter):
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


class EventualLife:
    """Increments a counter and adds a set element in each write, and restarts halfway through."""

    def __init__(self) -> None:
        self.asked = self.certain = self.lives = 0

    def prepare(self, disk: CellDisk) -> None:
        disk.make_dir(DIRECTORY)

    def _open(self, disk: CellDisk) -> Saved:
        self.lives += 1
        draw = Random(self.lives).randbytes  # noqa: S311 -- seeded on purpose
        saved = open_saved(SETTINGS, DIRECTORY, lambda: NOW_MS, files=disk, draw=draw, make_writer=_Writer)
        saved.store.open(DATABASE)
        return saved

    def _write(self, saved: Saved) -> None:
        told: list[Told] = []
        runner = EventualRunner(saved.store, told.extend, strict=True)
        saved.store.keyspace.now_ms = saved.store.clock.now_ms
        self.asked += 1
        context = Context(saved.store.keyspace, DATABASE, self.asked)
        runner.run(context, [[b"INCR", b"n"], [b"SADD", b"s", b"%0100d" % self.asked]])
        runner.finish(DATABASE)
        saved.log.append(saved.log.last_index + 1, TERM, entry_of([record for _, _, record in told]))
        saved.log.sync()
        self.certain = self.asked
        if saved.care(LOG_BYTES):
            saved.log.sync()

    def live(self, disk: CellDisk) -> None:
        for _ in range(2):
            saved = self._open(disk)
            for _ in range(WRITES):
                self._write(saved)
            saved.log.close()

    def open(self, disk: CellDisk) -> None:
        self._open(disk)

    def judge(self, disk: CellDisk, *, damaged: bool) -> Judgement:
        try:
            saved = self._open(disk)
        except (RaftKVError, PersistenceError):
            if damaged:
                return "refused"
            raise
        least = self.certain - 1 if damaged else self.certain  # a bit flip in the last round looks like a torn write
        found = self._count(saved)
        if not least <= found <= self.asked:
            raise LostError(f"{found} writes are there, {self.certain} of {self.asked} were acknowledged")
        disk.power_cut(0, "nothing")
        again = self._open(disk)
        if self._count(again) != found:
            raise LostError("the recovered state was not durable")
        self._write(again)
        disk.power_cut(0, "scattered")
        if self._count(self._open(disk)) != found + 1:
            raise LostError("a write after the recovery is not there")
        return "survived"

    @staticmethod
    def _count(saved: Saved) -> int:
        """Return the number of writes present, checking that the counter and the set agree."""
        view = saved.store.views[DATABASE]
        counted, added = int(view.get(b"n") or 0), len(view.get(b"s") or ())
        if counted != added:
            raise LostError(f"{counted} were counted, and {added} are in the set")
        return counted
