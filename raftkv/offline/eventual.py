"""Loads and installs a node's eventual databases, which have their own log and snapshots in the data directory."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Final

from persistence.errors import CorruptionError
from persistence.files import Files
from persistence.snapshots import SnapshotMeta, SnapshotStore
from persistence.wal import Log, LogOptions
from raftkv.eventual.disk_format import dump, encode_entry, load, replay, snapshot_records
from raftkv.eventual.store import Store
from raftkv.eventual.timestamps import REPLICA_BYTES

LOG: Final = "eventual-log"
"""The name of the log directory, which exists only if the node has eventual databases."""
SNAPSHOTS: Final = "eventual-snapshots"
TERM: Final = 1
"""The term of every entry, because this log has no elections."""
RESTORED: Final = SnapshotMeta(2, TERM, b"")
"""A restored log begins after entry 1, so that :func:`recover` notices when its snapshot is damaged or missing."""


def recover(store: Store, data_dir: Path, options: LogOptions, files: Files | None) -> tuple[Log, SnapshotStore, int]:
    """Fill the empty ``store`` from disk, and return the open log, the snapshot store and the last snapshot index.

    Raises CorruptionError.
    """
    log = Log.open(str(data_dir / LOG), options, files)
    try:
        snapshots = SnapshotStore(str(data_dir / SNAPSHOTS), files)
        # Verify the file first, because loading a part of a damaged one cannot be undone.
        if (found := snapshots.load_newest(lambda _content: None)) is not None:
            load(store, snapshots.read(found))
        covered = found.index if found is not None else 0
        if log.first_index > covered + 1:
            raise CorruptionError(
                str(data_dir / SNAPSHOTS),
                0,
                f"the log begins at entry {log.first_index}, and no snapshot reaches that far",
            )
        for index in range(max(covered + 1, log.first_index), log.last_index + 1):
            replay(store, log.entry(index)[0])
        if log.last_index < covered:
            # A power cut lost entries that the snapshot covers. A new entry with one of their indexes would never be
            # replayed.
            log.clear()
            log.append(covered, TERM, encode_entry([], store.format))
            log.sync()
    except BaseException:
        log.close()
        raise
    return log, snapshots, covered


def store_from_snapshot(chunks: Iterable[bytes], now_ms: int) -> Store:
    """Build a store from a snapshot's content. Raises InvariantError, and propagates errors from ``chunks``."""
    store = Store(bytes(REPLICA_BYTES), lambda: now_ms)
    load(store, chunks)
    store.keyspace.now_ms = now_ms
    return store


def newest_write_ms(chunks: Iterable[bytes]) -> int:
    """Return the time of the newest write that a snapshot covers, without loading its keys."""
    store = Store(bytes(REPLICA_BYTES), lambda: 0)
    for _ in snapshot_records(store, chunks):
        pass
    return store.clock.peek_ms()


def install(store: Store, data_dir: Path, files: Files) -> None:
    """Write the snapshot and the log from which a node starts with this store. Raises PersistenceError, OSError."""
    writer = SnapshotStore(str(data_dir / SNAPSHOTS), files).begin(RESTORED)
    for chunk in dump(store):
        writer.write(chunk)
    writer.commit()
    with Log.open(str(data_dir / LOG), files=files) as log:
        log.append(RESTORED.index, RESTORED.term, encode_entry([], store.format))
    if log.failed is not None:
        raise log.failed


def store_from_directory(data_dir: Path, files: Files, now_ms: int) -> Store:
    """Load a stopped node's eventual databases.

    Recovery writes through ``files``, so pass an in-memory overlay to leave the disk unchanged. Raises CorruptionError,
    OSError, RaftKVError.
    """
    store = Store(bytes(REPLICA_BYTES), lambda: now_ms)
    log, _, _ = recover(store, data_dir, LogOptions(), files)
    log.close()
    store.keyspace.now_ms = now_ms
    return store
