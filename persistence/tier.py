"""The disk tier's storage engine: immutable records under ascending ids, in RocksDB (the optional ``rocksdict``).

The files are disposable. They have no write-ahead log and are wiped when the engine opens and closes, because the Raft
log and the snapshots are the durable state.

Ascending ids mean that flushed files do not overlap, so a read consults one file and needs no Bloom filter. Tombstones
for random ids would spoil that, and RocksDB would not know how much space they stand for. A deletion is therefore only
noted in memory (:mod:`persistence.tier_records`), and automatic compaction is off. Once enough of the tier is garbage, a
maintenance thread writes the tombstones for the emptiest files and compacts those files, a few at a time.
"""

from __future__ import annotations

import errno
import importlib.util
import os
import resource
import threading
import time
from array import array
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from struct import Struct
from typing import TYPE_CHECKING, Final

from persistence.exhaustion import exhausted, exhaustion_errno, raise_if_out_of_memory
from persistence.tier_directory import TierDirectory
from persistence.tier_records import RecordRange, RecordTable

if TYPE_CHECKING:
    from rocksdict import Options

COMPRESSIONS: Final = ("none", "lz4", "zstd")
MIB: Final = 1024 * 1024
WRITE_BUFFERS: Final = 3
WRITE_BUFFER_BYTES_MIN: Final = MIB // 2
WRITE_BUFFER_BYTES_MAX: Final = 4 * MIB
BLOCK_BYTES: Final = 4096
OPEN_FILES_MAX: Final = 4096
HEADROOM_BYTES: Final = 32 * MIB
"""The free space below which writes fail with ENOSPC, so that compaction still has room to reclaim space."""
GARBAGE_START: Final = 1 / 3
GARBAGE_STOP: Final = 1 / 4
"""Compaction starts and stops when these shares of the stored bytes belong to deleted records."""
GARBAGE_WHEN_FULL: Final = 1 / 20
GARBAGE_BYTES_MIN: Final = MIB
BACKLOG_BYTES: Final = 64 * MIB
"""While garbage exceeds the live bytes by this much, writes stall rather than grow the tier beyond its earlier size."""
COMPACTION_BYTES: Final = 8 * MIB
"""Neighboring files are compacted together until they hold this much."""
MOVE_BYTES: Final = 32 * MIB
MAINTENANCE_INTERVAL_S: Final = 0.5
_STALL_RETRY_S: Final = 0.005
_RELEASE_BATCH: Final = 1024
_ID_END: Final = 2**63
_SILENT_OPTIONS: Final = """
[Version]
rocksdb_version=9.0.0
options_file_version=1.1
[DBOptions]
info_log_level=HEADER_LEVEL
[CFOptions "default"]
"""
_key: Final = Struct(">Q").pack
_file_limits: Final[dict[RocksEngine, int]] = {}
"""The number of files that each open engine may keep open."""


def reserved_files() -> int:
    """Return the number of file descriptors that the open engines of this process may take."""
    return sum(_file_limits.values())


def is_available() -> bool:
    """Return whether ``rocksdict`` is installed, without loading it."""
    return importlib.util.find_spec("rocksdict") is not None


class RocksEngine:
    """Stores records in the directory ``path``. All methods are thread-safe, and none may be used after a fork.

    Failures are raised as OSError: BlockingIOError if the disk is behind, ENOSPC if it is full, and EIO for damage or a
    missing record. Exhausted resources keep their own errno, except that a read without memory raises MemoryError. Once
    the maintenance thread has met a lasting failure, every call raises it.
    """

    def __init__(self, path: str | os.PathLike[str], compression: str = "lz4", memory_bytes: int = 16 * MIB) -> None:
        """``memory_bytes`` limits the write buffers. Indexes take about 15 more bytes per record.

        Raises ImportError without ``rocksdict``, and OSError if the directory cannot be used.
        """
        import rocksdict

        if compression not in COMPRESSIONS:
            raise ValueError(f"unknown compression {compression!r}; use one of {', '.join(COMPRESSIONS)}")
        self._new_batch = rocksdict.WriteBatch
        share = memory_bytes // (WRITE_BUFFERS + 1)
        self._buffer_bytes = min(WRITE_BUFFER_BYTES_MAX, max(WRITE_BUFFER_BYTES_MIN, share))
        self._directory = TierDirectory(path)
        self.path = str(self._directory.path)
        files_max = min(OPEN_FILES_MAX, resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 4)
        try:
            self.free_bytes = self._directory.free_bytes()
            options = _options(self._directory.engine_path, compression, self._buffer_bytes, files_max)
            self._db = rocksdict.Rdict(str(self._directory.engine_path), options, {"default": options})
        except Exception as error:  # noqa: BLE001 -- rocksdict raises plain exceptions
            self._directory.release()
            raise self._translate(error) from None
        writing = rocksdict.WriteOptions()
        writing.disable_wal = True  # type: ignore[method-assign,assignment]  # a property, despite the stubs
        writing.no_slowdown = True  # a write holds the GIL
        self._db.set_write_options(writing)
        self._compacting = rocksdict.CompactOptions()
        self._compacting.set_exclusive_manual_compaction(False)
        self._compacting.set_bottommost_level_compaction(rocksdict.BottommostLevelCompaction.skip())

        self._lock = threading.Lock()
        """Guards the fields below. It is never held while waiting for the disk."""
        self._idle = threading.Condition(self._lock)
        self._records = RecordTable()
        self._holds: dict[object, array[int]] = {}
        """Each hold, oldest first, with the records that were deleted while it was the newest."""
        self._readers = 0
        self._is_flush_blocked = False
        """Whether RocksDB has run out of space and has not recovered yet."""
        self._written_bytes = 0
        """What has been written since the free space was measured."""
        self._stored_bytes_max = 0
        self._last_id = self._moved_id = self._unmoved_bytes = 0
        """The highest id written, the highest one moved to level 1, and the bytes between them."""
        self._is_writing_tombstones = False
        self._failure: OSError | None = None
        self._closed = False
        self.wanted_free_bytes = 0
        """While the disk has less free space than this, even a little garbage is compacted away."""
        self.disk_bytes = 0
        """The size of the files, as the maintenance thread last measured it."""
        self._wake = threading.Event()
        self._thread = threading.Thread(target=self._maintain, name="tier-maintenance", daemon=True)
        self._thread.start()
        _file_limits[self] = files_max

    @property
    def memory_bytes(self) -> int:
        """The memory held by write buffers, indexes and the table of records."""
        with self._lock:
            if self._closed:
                return 0
            names = ("size-all-mem-tables", "estimate-table-readers-mem")
            return self._records.memory_bytes + sum(map(self._property, names))

    @property
    def reserved_bytes(self) -> int:
        """Like :attr:`memory_bytes`, but unaffected by flushes, so that warnings and OOM errors do not come and go with them.

        A write buffer that has been filled once counts as full. Those on their way to the disk do not count.
        """
        with self._lock:
            if self._closed:
                return 0
            stored = max(self._stored_bytes_max, self._records.live_bytes + self._records.dead_bytes)
            indexes = self._records.memory_bytes + self._property("estimate-table-readers-mem")
            return indexes + min(stored, self._buffer_bytes)

    @property
    def is_full(self) -> bool:
        """Whether writes fail for lack of disk space."""
        return self._is_flush_blocked or self.free_bytes < HEADROOM_BYTES + COMPACTION_BYTES

    @property
    def is_held(self) -> bool:
        return bool(self._holds)

    def write(self, records: Sequence[tuple[int, bytes]]) -> None:
        """Store all records or none, without waiting for the disk. An id can be written only once."""
        batch = self._new_batch(raw_mode=True)
        for record, data in records:
            batch.put(_key(record), data)
        size = batch.size_in_bytes()
        with self._lock:
            self._check()
            room = self.free_bytes - HEADROOM_BYTES - size
            if room < 0:
                raise OSError(errno.ENOSPC, f"the disk of the tier {self.path} is full; free space or delete keys")
            if room < self._written_bytes:
                self._wake.set()
                raise BlockingIOError(errno.EAGAIN, "the tier's free space is being measured")
            live, dead = self._records.live_bytes, self._records.dead_bytes
            is_behind = dead > live + BACKLOG_BYTES and live + dead > self._stored_bytes_max
            if self._is_writing_tombstones or (is_behind and not self._is_flush_blocked):
                self._wake.set()
                raise BlockingIOError(errno.EAGAIN, "the tier's compaction has not caught up with deletions")
            try:
                self._db.write(batch)
            except Exception as error:  # noqa: BLE001 -- rocksdict raises plain exceptions
                raise self._translate(error) from None
            self._written_bytes += size
            self._unmoved_bytes += size
            self._last_id = max(self._last_id, records[-1][0] if records else 0)
            self._stored_bytes_max = max(self._stored_bytes_max, live + dead)
            self._records.add(records)

    def read(self, ids: Sequence[int]) -> list[bytes]:
        """Return the records in the order of ``ids``. The GIL is released while the disk is read."""
        with self._lock:
            self._check()
            self._readers += 1
        try:
            found: list[bytes] = self._db.get(list(map(_key, ids)))  # type: ignore[assignment]  # a list for a list
        except Exception as error:  # noqa: BLE001 -- rocksdict raises plain exceptions
            raise_if_out_of_memory(error)
            raise self._translate(error) from None
        finally:
            with self._lock:
                self._readers -= 1
                if self._closed:
                    self._idle.notify_all()
        if None in found:
            raise self._damaged(f"record {ids[found.index(None)]} is missing")  # type: ignore[arg-type]  # None if missing
        return found

    def delete(self, ids: Sequence[int]) -> None:
        """Note that the records are no longer needed. This works even on a full or stalled disk."""
        with self._lock:
            self._check()
            if self._holds:
                next(reversed(self._holds.values())).extend(ids)
            else:
                self._records.mark_dead(ids)

    def hold(self) -> object:
        """Keep the records that exist now readable until :meth:`release` is called with the result."""
        hold = object()
        with self._lock:
            self._holds[hold] = array("Q")
        return hold

    def release(self, hold: object) -> None:
        """End a hold. Later holds do not delay the deletions that it held back, so overlapping holds starve none."""
        with self._lock:
            holds = list(self._holds)
            position, ids = holds.index(hold), self._holds.pop(hold)
            if position:
                self._holds[holds[position - 1]].extend(ids)
                return
        for start in range(0, len(ids), _RELEASE_BATCH):
            with self._lock:
                self._records.mark_dead(ids[start : start + _RELEASE_BATCH])

    def close(self) -> None:
        """Wait for reads in progress, then delete the files. Later calls to other methods raise EBADF."""
        with self._lock:
            if self._closed:
                return
            self._closed = True
            self._idle.wait_for(lambda: not self._readers)
        self._wake.set()
        self._thread.join()
        with suppress(Exception):  # closing flushes, which fails on a full or damaged disk
            self._db.close()
        del _file_limits[self]
        self._directory.release()
        self.disk_bytes = 0

    def _check(self) -> None:
        if self._closed:
            raise OSError(errno.EBADF, f"the tier {self.path} is closed")
        if self._failure:
            raise OSError(self._failure.errno, self._failure.strerror)

    def _property(self, name: str) -> int:
        return self._db.property_int_value(f"rocksdb.{name}") or 0

    def _damaged(self, reason: str) -> OSError:
        return OSError(errno.EIO, f"the tier {self.path} is damaged: {reason}")

    def _translate(self, error: Exception) -> OSError:
        """Classify an error of RocksDB, whose status is available only as text."""
        text = str(error)
        if "Write stall" in text:
            return BlockingIOError(errno.EAGAIN, "the tier's disk has not caught up with earlier writes")
        if "No space left" in text or "quota exceeded" in text.lower():
            return OSError(errno.ENOSPC, f"the disk of the tier {self.path} is full: {text}")
        if number := exhaustion_errno(error):
            return OSError(number, f"the tier {self.path} cannot be used: {text or os.strerror(number)}")
        return self._damaged(text)

    # ------------------------------------------------------------ the maintenance thread
    def _maintain(self) -> None:
        while not self._closed and not self._failure:
            try:
                self._measure()
                # This comes first: RocksDB never recovers from a full disk while further flushes are requested.
                self._raise_background_error()
                self._is_flush_blocked = False
                self._move_new_files()
                self._reclaim()
            except OSError as error:
                self._is_flush_blocked = error.errno == errno.ENOSPC
                if error.errno not in (errno.EAGAIN, errno.ENOSPC):  # RocksDB recovers from these by itself
                    self._failure = error if exhausted(error) else OSError(errno.EIO, error.strerror or str(error))
            except MemoryError:
                pass  # every step can be repeated
            self._wake.wait(MAINTENANCE_INTERVAL_S)
            self._wake.clear()

    def _measure(self) -> None:
        written = self._written_bytes
        free = self._directory.free_bytes()
        with self._lock:
            self.free_bytes = free
            self._written_bytes -= written
        self.disk_bytes = self._property("total-sst-files-size")

    def _has_garbage(self, share: float) -> bool:
        if self.free_bytes < max(2 * HEADROOM_BYTES, self.wanted_free_bytes):
            share = GARBAGE_WHEN_FULL
        live, dead = self._records.live_bytes, self._records.dead_bytes
        return dead >= max(GARBAGE_BYTES_MIN, share * (live + dead))

    def _reclaim(self) -> None:
        if not self._has_garbage(GARBAGE_START):
            return
        for _, start, end in sorted(self._ranges()):
            self._compact(start, end)
            self._move_new_files()
            self._measure()
            if self._closed or not self._has_garbage(GARBAGE_STOP):
                return

    def _ranges(self) -> Iterator[tuple[float, int, int]]:
        """Divide the ids at file boundaries, and yield the live share, start and end of each range."""
        starts = {int.from_bytes(file["start_key"]) for file in self._db.live_files()}
        first = live = dead = 0
        for start, end in pairwise([*sorted({0, *starts}), _ID_END]):
            usage = self._copy(start, end).usage()
            live, dead = live + usage[0], dead + usage[1]
            if live + dead >= COMPACTION_BYTES or end == _ID_END:
                if dead:
                    yield live / (live + dead), first, end
                first, live, dead = end, 0, 0

    def _copy(self, start: int, end: int) -> RecordRange:
        with self._lock:
            return self._records.copy(start, end)

    def _compact(self, start: int, end: int) -> None:
        """Rewrite the files of a range without their deleted records. After a failure it can be repeated."""
        records, errors = self._copy(start, end), self._property("background-errors")
        # Tombstones get a file of their own. With new records in it, it would overlap every file in between.
        with self._lock:
            self._is_writing_tombstones = True
        try:
            self._flush(wait=True)
            for ids in records.dead():
                self._write_tombstones(ids)
            self._flush(wait=False)
        finally:
            self._is_writing_tombstones = False
        self._db.compact_range(_key(start), _key(end - 1), self._compacting)
        self._raise_background_error()  # compact_range does not report errors
        if self._property("background-errors") == errors:
            for ids in records.dead():
                with self._lock:
                    self._records.forget(ids)

    def _move_new_files(self) -> None:
        """Move flushed files from level 0, which a read searches linearly, to level 1. They are not rewritten."""
        with self._lock:
            if self._unmoved_bytes < MOVE_BYTES:
                return
            start, self._moved_id, self._unmoved_bytes = self._moved_id, self._last_id, 0
        self._db.compact_range(_key(start + 1), _key(_ID_END), self._compacting)

    def _flush(self, *, wait: bool) -> None:
        try:
            self._db.flush(wait)
        except Exception as error:  # noqa: BLE001 -- rocksdict raises plain exceptions
            self._raise_background_error()
            raise BlockingIOError(errno.EAGAIN, f"the flush was interrupted: {error}") from None

    def _raise_background_error(self) -> None:
        """Raise the error of a failed flush or compaction, which RocksDB reports only to writers."""
        self._write_tombstones(())

    def _write_tombstones(self, ids: Sequence[int]) -> None:
        """Write tombstones, waiting out write stalls."""
        while True:
            batch = self._new_batch(raw_mode=True)
            for record in ids:
                batch.delete(_key(record))
            try:
                self._db.write(batch)
            except Exception as error:  # noqa: BLE001 -- rocksdict raises plain exceptions
                failure = self._translate(error)
                if failure.errno != errno.EAGAIN or self._closed:
                    raise failure from None
            else:
                return
            time.sleep(_STALL_RETRY_S)


def _options(directory: Path, compression: str, buffer_bytes: int, files_max: int) -> Options:
    import rocksdict

    table = rocksdict.BlockBasedOptions()
    table.set_block_size(BLOCK_BYTES)
    table.disable_cache()  # the node keeps the values that it has read, and each open file keeps its index
    table.set_index_block_restart_interval(16)

    # RocksDB writes to its log while holding locks that a write needs, so on a stalled disk a write would block. The
    # log can be silenced only through an options file.
    (directory / "OPTIONS-000001").write_text(_SILENT_OPTIONS)
    options, _ = rocksdict.Options.load_latest(str(directory))
    options.create_if_missing(True)
    options.set_block_based_table_factory(table)
    options.set_compression_type(getattr(rocksdict.DBCompressionType, compression)())
    options.set_write_buffer_size(buffer_bytes)
    options.set_max_write_buffer_number(WRITE_BUFFERS)
    options.set_max_background_jobs(2)
    options.set_max_file_opening_threads(1)
    options.set_max_open_files(files_max)
    options.set_advise_random_on_open(False)  # lets the kernel read ahead for a snapshot
    options.set_avoid_unnecessary_blocking_io(True)
    options.set_num_levels(2)
    options.set_level_compaction_dynamic_level_bytes(False)
    options.set_disable_auto_compactions(True)
    options.set_target_file_size_base(COMPACTION_BYTES)
    options.set_stats_dump_period_sec(0)
    options.set_stats_persist_period_sec(0)
    options.set_max_manifest_file_size(4 * MIB)
    options.set_manifest_preallocation_size(64 * 1024)
    return options
