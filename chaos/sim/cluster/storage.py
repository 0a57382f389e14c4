"""The production log and snapshot store of a simulated node, with I/O that takes virtual time."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress

from chaos.sim.cluster.node import Node
from persistence.committer import EVERYSEC_S
from persistence.errors import LogFailedError
from persistence.snapshots import SnapshotMeta, SnapshotStore
from persistence.wal import Log


class TimedLog(Log):
    """The production write-ahead log, adapted to the simulator: scheduled events replace its group-commit thread, and
    each sync takes virtual time.
    """

    member: Node
    _round_running = False
    _round_wanted = False
    _sync_planned = False

    def request_sync(self) -> None:
        if self.options.fsync == "always":
            self.request_fsync()
            return
        self.member.later(0.00002, self._write_unsynced)
        if not self._sync_planned:
            self._sync_planned = True
            self.member.later(EVERYSEC_S, self._sync_as_planned)

    def _write_unsynced(self) -> None:
        self.run_round(sync=False)
        self._report()

    def _sync_as_planned(self) -> None:
        self._sync_planned = False
        self.request_fsync()

    def request_fsync(self) -> None:
        if self._round_running:
            self._round_wanted = True
            return
        self._round_running = True
        self.member.later(0.00002, self._begin)

    def sync(self) -> None:
        self.member.charge(self.member.fsync_s())
        super().sync()

    def _begin(self) -> None:
        self._round_wanted = False
        with suppress(LogFailedError):  # the next tick finds it in ``failed``
            if self.begin_sync() or self._writer.unsynced:
                self.member.later(self.member.fsync_s(), self._finish)
                return
        self._ended()  # an empty round also reports, because a direct sync may have made everything durable

    def _finish(self) -> None:
        with suppress(LogFailedError):
            self.finish_sync()
        self._ended()

    def _ended(self) -> None:
        self._round_running = False
        self._report()
        if self._round_wanted and self.buffered_count:  # otherwise the report above satisfied the request
            self.request_fsync()

    def _report(self) -> None:
        self.member.replica.on_durable()
        self.member.advance()


class DelayedWriter:
    """Stands in for the child process that a real node forks to write a snapshot. Captures the state when the snapshot
    starts, and writes it a little later in virtual time.
    """

    def __init__(self, member: Node, store: SnapshotStore) -> None:
        self._member = member
        self._store = store
        self._finished: bool | None = None
        self.running = False
        self.failure: OSError | None = None

    def start(self, index: int, term: int, extra: bytes, chunks: Callable[[], Iterable[bytes]]) -> None:
        content = list(chunks())
        self.running, self._finished = True, None
        self._member.later(self._member.snapshot_s(), self._write, SnapshotMeta(index, term, extra), content)

    def _write(self, meta: SnapshotMeta, content: list[bytes]) -> None:
        try:
            file = self._store.begin(meta, level=1)
            for chunk in content:
                file.write(chunk)
            file.commit()
            self._finished = True
            self._member.snapshots += 1
        except OSError as error:
            self.failure = error
            self._store.discard(meta)
            self._finished = False

    def poll(self) -> bool | None:
        finished = self._finished
        if finished is not None:
            self.running = False
        return finished
