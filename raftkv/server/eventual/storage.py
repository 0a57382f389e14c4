"""The log and snapshots of eventual databases. They use the same code as the Raft log, in their own directories."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import Final, TypeVar

from persistence.errors import CorruptionError
from persistence.files import Files
from persistence.inspect import Gap, records
from persistence.snapshot_file import read_content
from persistence.snapshots import SnapshotMeta, SnapshotStore
from persistence.wal import Log, LogOptions
from raftkv.config import Settings
from raftkv.consensus.snapshots.fork import ForkedWriter
from raftkv.errors import BusyError, RaftKVError
from raftkv.eventual.chunks import KeyLog, read_rows
from raftkv.eventual.disk_format import CELLS, CHUNKED_SNAPSHOTS, dump, encode_entry, entry_records, snapshot_records
from raftkv.eventual.key_logs import History, extract
from raftkv.eventual.merging import Record
from raftkv.eventual.store import Store
from raftkv.eventual.stripes import STRIPES
from raftkv.eventual.timestamps import REPLICA_BYTES
from raftkv.offline.eventual import LOG, SNAPSHOTS, TERM, recover
from raftkv.server.telemetry import internal_errors, logs

SALT_BYTES: Final = 8
KEY_BYTES_LOGGED: Final = 256
_log: Final = logs.get_logger("raftkv.server")
_Item = TypeVar("_Item")


@dataclass(slots=True)
class EventualStorage:
    """The recovered store of the eventual databases, with their open log and snapshot store."""

    store: Store
    log: Log
    snapshots: SnapshotStore
    writer: ForkedWriter
    snapshot_index: int
    """The index of the newest log entry that a snapshot covers."""
    directory: str
    pending_snapshot_index: int = 0
    unchecked: int = 0
    """After a failed snapshot: how many stripes have yet to be searched for a key that cannot be encoded."""
    retain_bytes: int = 0
    """How much of the log may be kept for an archive."""
    archived_index: int | None = None
    """The last archived entry, while this node writes the archive."""
    wants_snapshot: bool = False

    def maintain(self, log_bytes_max: int) -> bool:
        """Start a snapshot when the log has grown, and compact the log once the snapshot is written.

        Call this periodically. Return True if the log was compacted and needs a sync.
        """
        if self.unchecked:
            self.unchecked -= 1
            # Encoding the stripe quarantines and reports any key that cannot be encoded. The forked child that writes
            # snapshots cannot do that.
            for _ in read_rows(self.store, self.unchecked, CELLS):
                pass
        if self.writer.running:
            written = self.writer.poll()
            if written is False and not self.unchecked:
                _log.error("a snapshot of eventual databases failed", reason=str(self.writer.failure))
                self.unchecked = STRIPES
            if written:
                self._compact()
                return True
        elif (
            self.store.staged or self.store.observed or (self.store.withheld and self.store.format < CHUNKED_SNAPSHOTS)
        ):
            return False
        elif self.log.last_index > self.snapshot_index and (self.wants_snapshot or self._log_bytes > log_bytes_max):
            self.pending_snapshot_index = self.log.last_index
            if self.store.withheld:
                self.log.sync()  # the child reads its files
            self.writer.start(self.pending_snapshot_index, TERM, b"", self._dump)
        return False

    def _dump(self) -> Iterator[bytes]:
        if not (keys := self.store.quarantined_keys()):
            return dump(self.store)
        return dump(self.store, filter(None, extract(keys, self._history(self._new_entries()), {})))

    def history(self, unwritten: list[bytes]) -> History:
        """Return what is logged now, and then the records ``unwritten``. It is read later, while the log grows."""
        index, last = self.snapshot_index, encode_entry(unwritten)

        def until_compacted(items: Iterable[_Item]) -> Iterator[_Item]:
            remaining = iter(items)
            while self.snapshot_index == index:
                if (item := next(remaining, None)) is None:
                    return
                yield item
            raise BusyError("a snapshot has replaced the log")

        entries = (self.log.entry(at)[0] for at in range(index + 1, self.log.last_index + 1))
        snapshot, log = self._history(chain(entries, [last]))
        return until_compacted(snapshot), until_compacted(log)

    def _history(self, entries: Iterable[bytes]) -> History:
        return self._snapshot_records(), chain.from_iterable(map(entry_records, entries))

    def _snapshot_records(self) -> Iterator[Record | KeyLog]:
        if index := self.snapshot_index:
            yield from snapshot_records(self.store, read_content(self.snapshots.files, self.snapshots.paths()[index]))

    def _new_entries(self) -> Iterator[bytes]:
        """Yield the entries that the pending snapshot adds. A forked child cannot use the open log for that."""
        path, index = str(Path(self.directory, LOG)), self.snapshot_index
        for _, record, body in records(path, self.snapshots.files, index + 1, self.pending_snapshot_index):
            if not isinstance(record, Gap) and record.entry_index == index + 1:
                index += 1
                yield body
        if index < self.pending_snapshot_index:
            raise CorruptionError(path, 0, f"entry {index + 1} cannot be read")

    @property
    def is_settled(self) -> bool:
        """Whether the store shows the whole log. It lacks writes to quarantined keys, and an unfinished full sync."""
        return not (self.store.withheld or self.store.staged or self.store.observed)

    @property
    def _log_bytes(self) -> int:
        return self.log.bytes_from(self.snapshot_index + 1) if self.retain_bytes else self.log.bytes_on_disk

    def _compact(self) -> None:
        """For an archive, keep the log since the previous snapshot, so that the next writer can begin without a gap."""
        first = self.pending_snapshot_index  # one entry stays: an empty log would count from 1 again
        if self.retain_bytes:
            needed = min(self.snapshot_index, first if self.archived_index is None else self.archived_index)
            first = min(first, max(needed, self.log.first_within(self.retain_bytes)))
        self.snapshot_index, self.wants_snapshot = self.pending_snapshot_index, False
        self.log.compact_to(first)


def report(error: Exception, database: int, key: bytes | None) -> None:
    """Count and log an unexpected exception in an eventually consistent database.

    If ``key`` is given, also log that the key is quarantined: commands can delete the key but not otherwise use it.
    """
    internal_errors.report("eventual", error, database=database)
    if key is not None:
        _log.error(
            "a key is quarantined, and missing from backups, until a peer restores it or it is deleted",
            database=database,
            quarantined=repr(key[:KEY_BYTES_LOGGED])[1:],
        )


def open_storage(
    settings: Settings,
    path: str,
    wall_ms: Callable[[], int],
    *,
    files: Files | None = None,
    draw: Callable[[int], bytes] = secrets.token_bytes,
    make_writer: type[ForkedWriter] = ForkedWriter,
) -> EventualStorage:
    """Recover the eventual databases from ``path``, or create empty storage there.

    ``draw`` returns random bytes. Raises RaftKVError if the files are corrupt.
    """
    directory = Path(path)
    store = Store(draw(REPLICA_BYTES), wall_ms, report)
    options = LogOptions(
        segment_bytes=settings.segment_bytes,
        fsync=settings.eventual_fsync,
        salt=int.from_bytes(draw(SALT_BYTES), "big") or 1,
    )
    try:
        log, snapshots, covered = recover(store, directory, options, files)
    except CorruptionError as error:
        raise RaftKVError(
            f"{error}. The other members have this data: move {directory / LOG} and {directory / SNAPSHOTS} away, and start again"
        ) from error
    writer = make_writer(
        lambda index, term, extra: snapshots.begin(SnapshotMeta(index, term, extra), settings.snapshot_level),
        lambda index, term, extra: snapshots.adopt(SnapshotMeta(index, term, extra)),
        lambda index, term, extra: snapshots.discard(SnapshotMeta(index, term, extra)),
    )
    return EventualStorage(store, log, snapshots, writer, covered, path)
