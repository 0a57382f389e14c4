"""The write-ahead log of one Raft replica.

The **owner** thread appends and reads. An appended entry can be read at once, but is only buffered in memory. The
**committer** (a separate thread, or the caller of :meth:`Log.sync`) performs group commit: in each *round* it takes all
buffered records, writes them with one system call, syncs, and reports how far the log is durable. Records appended
during a round go into the next one.

Durability is tracked by *sequence number*, because the entry at an index can become durable and later be truncated and
replaced. After a change, ``sequence`` is the number to wait for, and ``durable_sequence`` is the number that the disk
has reached. ``durable_index`` translates that into an index of the current log.

One failed write or sync fails the log permanently, because the state on disk is unknown until the log is reopened.
Cached entries can still be read; everything else raises LogFailedError. docs/internals/formats.md describes the file
layout.
"""

from __future__ import annotations

import sys
import threading
import time
from bisect import bisect_left
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Literal, Self

from persistence.committer import Committer
from persistence.errors import LogClosedError, LogFailedError, OutOfRangeError, PersistenceError
from persistence.files import Files, OsFiles
from persistence.log_reader import LogReader
from persistence.loss_marker import LossMarker
from persistence.progress import Progress, no_progress
from persistence.records import (
    BODY_BYTES_MAX,
    CLEAR,
    COMPACT,
    TRUNCATE,
    Compressor,
    ControlRecord,
    HardState,
    hard_state_control,
)
from persistence.recovery import RecoveredLog, recover
from persistence.reserve import Reserve
from persistence.segment import DATA_START, VOTE_BYTES_MAX
from persistence.spares import SparePool
from persistence.writer import Entry, LogItem, LogWriter

ENTRY_OVERHEAD_BYTES = 128
"""The memory used by a cached entry in addition to its payload."""
CACHE_STEPS = 16
"""The cache's limit is divided into this many steps. The cache is trimmed each time it has grown by one step, and keeps
one step of entries even if all have been read.
"""
WARM_STEP_BYTES = 128 << 10
"""The stored bytes read per step when warming the cache. Small, because a payload may decompress a hundredfold."""
ENTRIES_MIN = 2
"""The number of entries read regardless of size. Raft needs two to position a snapshot or detect a conflict."""
SLOW_WRITE_S = 0.01
SLOW_WRITE_BACKOFF_S = 2.0
"""After a slow write on the appending thread, how long that thread leaves all writes to the group-commit thread."""
SEGMENT_BYTES_MIN = DATA_START * 2
SEGMENT_BYTES_MAX = 1 << 30


@dataclass(frozen=True, slots=True)
class LogOptions:
    """Settings of a log. They may change between restarts."""

    segment_bytes: int = 64 << 20
    cache_bytes: int = 4 << 20
    """The most that the cache of recent entries holds. Unwritten entries are always kept, even beyond this size."""
    preallocate: bool = True
    """Zero-fill segments before use. This makes syncs a third faster and detects a full disk before a write."""
    fsync: Literal["always", "everysec", "no"] = "always"
    """When records count as durable: after a sync, or (everysec, no) as soon as they are written."""
    compress_bytes_min: int = 16 << 10
    """The minimum payload size for lz4 compression. 0 disables compression."""
    salt: int = 0
    """64 random bits to use if the log has no salt yet (see ``segment.marker_of``). 0 means no salt."""
    tracks_loss: bool = False
    """Whether to maintain :attr:`Log.may_lack_entries`, which a voter needs."""

    def __post_init__(self) -> None:
        if not SEGMENT_BYTES_MIN <= self.segment_bytes <= SEGMENT_BYTES_MAX:
            raise ValueError(
                f"segment_bytes must be {SEGMENT_BYTES_MIN}..{SEGMENT_BYTES_MAX}, not {self.segment_bytes}"
            )
        if not 0 <= self.salt < 1 << 64:
            raise ValueError(f"salt must be 64 bits, not {self.salt}")
        if self.fsync not in ("always", "everysec", "no"):
            raise ValueError(f"fsync must be always, everysec or no, not {self.fsync!r}")


class Log:
    """A segmented write-ahead log with group commit. The module docstring describes its threading.

    ``first_index``, ``last_index``, ``last_term`` (all 0 when the log is empty), ``hard_state``, ``sequence`` and
    ``failed`` are plain attributes because they are read on the hot path. Callers must not assign them.
    """

    is_reading = False
    """Whether the owner's thread is reading entries that are not cached. Any thread may check this."""
    may_lack_entries = False
    """Whether entries that were reported as durable may be missing (:mod:`persistence.loss_marker`)."""
    _marker: LossMarker | None = None

    def __init__(self, directory: str, options: LogOptions, spares: SparePool, recovered: RecoveredLog) -> None:
        """Use :meth:`open`."""
        self.directory = directory
        self.options = options
        self.first_index = recovered.state.first_index
        self.last_index = recovered.state.last_index
        self.last_term = recovered.state.last_term
        self.hard_state = recovered.state.hard_state
        self.sequence = 0
        self.failed: Exception | None = None
        self.torn_bytes = recovered.cut_bytes
        """The size of the torn tail that recovery truncated; 0 after a clean stop."""
        self._positions = recovered.positions
        self._spares = spares
        self._writer = LogWriter(
            recovered.segments,
            recovered.state,
            recovered.positions,
            spares,
            options.segment_bytes,
            Compressor(options.compress_bytes_min),
        )
        self._reader = LogReader(recovered.positions, self._writer.segment_of)
        self._pending: list[LogItem] = []
        self._durable = self._synced = (0, self.last_index)
        self._rewind_sequence = 0
        self._rewind_floor = 0
        self._cache: list[Entry] = []
        self._cache_first = self.last_index + 1
        self._cached_bytes = 0
        self._evict_above = options.cache_bytes // CACHE_STEPS
        self.first_unread: Callable[[], int] = lambda: 0
        """Returns the first index that a reader is expected to ask for. Earlier entries leave the cache sooner."""
        self._round = threading.Lock()
        self._in_flight = False
        self._closed = False
        self._backoff_until = 0.0
        self._committer: Committer | None = None

    @classmethod
    def open(
        cls,
        directory: str,
        options: LogOptions | None = None,
        files: Files | None = None,
        reserve: Reserve | None = None,
        progress: Progress = no_progress,
    ) -> Log:
        """Open or create the log in ``directory`` and recover it, releasing ``reserve`` if the disk is full.

        Raises CorruptLogError if durable data is corrupt, or OSError.
        """
        options = options or LogOptions()
        files = files or OsFiles()
        files.make_dir(directory)
        marker = LossMarker(directory, files) if options.tracks_loss else None
        was_marked = marker is not None and marker.exists()

        def recover_with(spares: SparePool) -> RecoveredLog:
            if marker is not None and options.fsync != "always":
                marker.create()
            return recover(directory, files, spares, progress, options.salt, marker.create if marker else None)

        spares = SparePool(directory, files, options.segment_bytes, options.preallocate, reserve)
        try:
            recovered = recover_with(spares)
        except OSError as error:
            if not spares.reserve.release_if_full(error, "recovery of the log"):
                raise
            spares = SparePool(directory, files, options.segment_bytes, options.preallocate, reserve)
            recovered = recover_with(spares)
        log = cls(directory, options, spares, recovered)
        log._marker = marker
        log.may_lack_entries = was_marked or (marker is not None and recovered.cut_bytes > 0)
        log._warm_cache()
        return log

    # -- state of the log --- -----------------------------------------------------------------------------------

    @property
    def durable_sequence(self) -> int:
        """The sequence number of the last record that is durable as defined by ``options.fsync``."""
        return self._durable[0]

    @property
    def durable_index(self) -> int:
        """Highest index such that this log's entries up to it are durable; 0 if none is."""
        sequence, index = self._durable
        return index if sequence >= self._rewind_sequence else min(index, self._rewind_floor)

    @property
    def synced_sequence(self) -> int:
        """The sequence number of the last synced record, regardless of ``options.fsync``."""
        return self._synced[0]

    @property
    def synced_index(self) -> int:
        """The highest index up to which entries are synced and survive a power cut, regardless of ``options.fsync``."""
        sequence, index = self._synced
        return index if sequence >= self._rewind_sequence else min(index, self._rewind_floor)

    @property
    def entry_count(self) -> int:
        return self.last_index - self.first_index + 1 if self.last_index else 0

    @property
    def salt(self) -> int:
        """The random number that identifies this log, or 0 if there is none yet.

        The number is stored in the segment headers. Each record starts with marker bytes that are derived from this
        number.
        """
        return self._writer.state.salt

    @property
    def bytes_on_disk(self) -> int:
        """Bytes of the segments that the log needs, up to their ends; blank space and spare files are not counted."""
        return self._writer.bytes_on_disk

    def bytes_from(self, index: int) -> int:
        """Return the approximate bytes on disk from entry ``index`` to the end of the log."""
        return self._writer.bytes_from(index, list(self._writer.segments))

    def first_within(self, size: int) -> int:
        """Return the lowest index such that the entries from that index to the end of the log take at most ``size``
        bytes on disk. Return ``last_index + 1`` if there is no such index.
        """
        segments = list(self._writer.segments)
        with self._positions.lock:
            indices = range(self._positions.first, self._positions.last + 1)
        found = bisect_left(indices, -size, key=lambda index: -self._writer.bytes_from(index, segments))
        return indices.start + found

    @property
    def segment_count(self) -> int:
        """Segments that the log needs; spare files are not counted."""
        return self._writer.segment_count

    @property
    def buffered_count(self) -> int:
        """The number of buffered records that no group commit has started writing yet. Callers use it for
        backpressure.
        """
        return len(self._pending)

    # -- changes, visible at once, durable later ----------------------------------------------------------------

    def append(self, index: int, term: int, payload: bytes) -> None:
        """Add an entry. ``index`` is ``last_index + 1``, or any positive number when the log is empty."""
        payload_bytes = len(payload)
        if (
            index != self.last_index + 1
            or not self.first_index
            or payload_bytes > BODY_BYTES_MAX
            or self.failed is not None
            or self._closed
        ):
            self._check_append(index, payload_bytes)
        entry = (payload, index, term)
        self._cache.append(entry)
        self._pending.append(entry)
        self.last_index = index
        self.last_term = term
        self.sequence += 1
        self._cached_bytes += payload_bytes + ENTRY_OVERHEAD_BYTES
        if self._cached_bytes > self._evict_above:
            self._evict()

    def _check_append(self, index: int, payload_bytes: int) -> None:
        self._check_usable()
        if payload_bytes > BODY_BYTES_MAX:
            raise OutOfRangeError(f"the entry has {payload_bytes} bytes; the limit is {BODY_BYTES_MAX}")
        if self.last_index and index != self.last_index + 1:
            raise OutOfRangeError(f"cannot append entry {index} after entry {self.last_index}")
        if index < 1:
            raise OutOfRangeError(f"entry indexes start at 1, not {index}")
        if not self.last_index:
            self.first_index = self._cache_first = index

    def truncate_from(self, index: int) -> None:
        """Drop the entries from ``index`` on, if there are any."""
        self._check_usable()
        if index > self.last_index:
            return
        if index <= self.first_index:
            self.clear()
            return
        term = self.term_at(index - 1)
        assert term is not None  # index - 1 is inside the log
        kept = max(0, index - self._cache_first)
        self._cached_bytes -= sum(len(payload) + ENTRY_OVERHEAD_BYTES for payload, _, _ in self._cache[kept:])
        del self._cache[kept:]
        self._cache_first = min(self._cache_first, index)
        self.last_index, self.last_term = index - 1, term
        self._buffer_rewind(ControlRecord(TRUNCATE, term, index), index - 1)

    def clear(self) -> None:
        """Drop all entries and keep the hard state; the next append may have any index."""
        self._check_usable()
        self._cache.clear()
        self._cached_bytes = 0
        self._cache_first = 1
        self.first_index = self.last_index = self.last_term = 0
        self._buffer_rewind(ControlRecord(CLEAR, 0, 0), 0)

    def compact_to(self, index: int) -> None:
        """Drop the entries below ``index`` (at most ``last_index + 1``). Obsolete segments are freed after a sync."""
        self._check_usable()
        if index <= self.first_index or not self.last_index:
            return
        if index > self.last_index + 1:
            raise OutOfRangeError(f"cannot compact to {index}, the log ends at {self.last_index}")
        if index > self.last_index:
            self.clear()
            return
        dropped = max(0, index - self._cache_first)
        self._cached_bytes -= sum(len(payload) + ENTRY_OVERHEAD_BYTES for payload, _, _ in self._cache[:dropped])
        del self._cache[:dropped]
        self._cache_first += dropped
        self.first_index = index
        self._pending.append(ControlRecord(COMPACT, 0, index))
        self.sequence += 1

    def set_hard_state(self, term: int, voted_for: str | None) -> None:
        """Buffer the term and vote, which are synced regardless of ``options.fsync``.

        The caller must wait for them to be durable before sending any message that depends on them.
        """
        self._check_usable()
        if voted_for is not None and len(voted_for.encode()) > VOTE_BYTES_MAX:
            raise ValueError(f"the node id is longer than {VOTE_BYTES_MAX} bytes")
        self.hard_state = HardState(term, voted_for)
        self._pending.append(hard_state_control(self.hard_state))
        self.sequence += 1

    def mark_complete(self) -> None:
        """Clear :attr:`may_lack_entries`, because the missing entries, if there were any, have been appended again."""
        if self.may_lack_entries and self._marker is not None and self.options.fsync == "always":
            self.sync()
            self._guarded(self._marker.remove)
        self.may_lack_entries = False

    def _buffer_rewind(self, control: ControlRecord, kept_through: int) -> None:
        # Until this record is synced, the last index on disk may belong to a removed entry, so it does not show that
        # the entry now at that index is durable.
        rewinding = self._synced[0] < self._rewind_sequence
        self._pending.append(control)
        self.sequence += 1
        self._rewind_floor = min(self._rewind_floor, kept_through) if rewinding else kept_through
        self._rewind_sequence = self.sequence

    # -- reads --------------------------------------------------------------------------------------------------

    def entry(self, index: int) -> Entry:
        """Return ``(payload, index, term)``. For a cached entry, the payload is the object that was appended.

        Raises OutOfRangeError outside ``first_index .. last_index``, or CorruptLogError if the copy on disk is corrupt.
        """
        slot = index - self._cache_first
        if slot >= 0:
            try:
                return self._cache[slot]
            except IndexError:
                raise self._out_of_range(index) from None
        return self._read(index, 1)[0]

    def entries(self, low: int, count: int, bytes_max: int = sys.maxsize) -> list[Entry]:
        """Return up to ``count`` entries starting at ``low``.

        The first entry that takes the total payload size over ``bytes_max`` is the last one returned. However,
        ``bytes_max`` never shortens the result to fewer than two entries. Raises OutOfRangeError if ``low`` is below
        ``first_index``.
        """
        slot = low - self._cache_first
        if slot >= 0:
            cached = self._cache[slot : slot + count]
            return cached if count <= ENTRIES_MIN else _bounded(cached, bytes_max)
        high = min(low + count, self.last_index + 1)
        found: list[Entry] = []
        left = bytes_max
        while low < min(high, self._cache_first) and (left >= 0 or len(found) < ENTRIES_MIN):
            run = self._read(low, min(high, self._cache_first) - low, max(left, 0))
            left -= sum(len(payload) for payload, _, _ in run)
            found += run
            low = found[-1][1] + 1
        if low < high and (left >= 0 or len(found) < ENTRIES_MIN):
            found += self._cache[: high - low]
        return _bounded(found, bytes_max)

    def beginning_with(self, mark: int, low: int) -> Iterator[Entry]:
        """Yield the entries from ``low`` on whose payload starts with the byte ``mark``.

        The log must not change during the iteration.
        """
        self._check_usable()
        if self.last_index:
            low = max(low, self.first_index)
            yield from self._reader.beginning_with(mark, low, min(self._cache_first, self.last_index + 1))
            for entry in self._cache[max(0, low - self._cache_first) :]:
                if entry[0][:1] == bytes([mark]):
                    yield entry

    def term_at(self, index: int) -> int | None:
        """Return the term of entry ``index``, or None if the entry is not in the log."""
        slot = index - self._cache_first
        if slot >= 0:
            try:
                return self._cache[slot][2]
            except IndexError:
                return None
        if index < self.first_index or not self.first_index:
            return None
        with self._positions.lock:
            return self._positions.term(index)

    def _out_of_range(self, index: int) -> OutOfRangeError:
        return OutOfRangeError(f"no entry {index}, the log holds {self.first_index} to {self.last_index}")

    def _read(self, index: int, count: int, bytes_max: int = sys.maxsize) -> list[Entry]:
        """Read 1 to ``count`` adjacent entries from disk, stopping once ``bytes_max`` is exceeded."""
        if index < self.first_index or not self.first_index:
            raise self._out_of_range(index)
        self._check_usable()
        self.is_reading = True
        try:
            return self._reader.read_adjacent(index, count, bytes_max)
        finally:
            self.is_reading = False

    def _warm_cache(self) -> None:
        """Load the newest entries into the cache after recovery, so that the first reads are as fast as later ones."""
        newest_first: list[Entry] = []
        low, left = self.last_index + 1, self.options.cache_bytes // 2
        while self.first_index and low > self.first_index and left > 0:
            high, stored = low, 0
            while low > self.first_index and stored < WARM_STEP_BYTES:
                low -= 1
                stored += self._positions.position(low).stored_bytes
            for entry in reversed(self.entries(low, high - low)):
                left -= len(entry[0]) + ENTRY_OVERHEAD_BYTES
                if left < 0:
                    break
                newest_first.append(entry)
        self._cache = newest_first[::-1]
        self._cache_first = self.last_index + 1 - len(newest_first)
        self._cached_bytes = sum(len(payload) + ENTRY_OVERHEAD_BYTES for payload, _, _ in newest_first)

    def _evict(self) -> None:
        """Evict the oldest entries that are already on disk, if they have been read or the cache is nearly full."""
        step = self.options.cache_bytes // CACHE_STEPS
        read = self.first_unread() - self._cache_first
        with self._positions.lock:
            # Until the last truncation is written, the position table may still list the entries that it replaces.
            settled = self._positions.sequence >= self._rewind_sequence
            evictable = self._positions.last - self._cache_first + 1 if settled else 0
        dropped = 0
        while dropped < evictable and self._cached_bytes > (
            step if dropped < read else self.options.cache_bytes - step
        ):
            self._cached_bytes -= len(self._cache[dropped][0]) + ENTRY_OVERHEAD_BYTES
            dropped += 1
        del self._cache[:dropped]
        self._cache_first += dropped
        self._evict_above = self._cached_bytes + step

    # -- rounds: taken by one thread at a time ------------------------------------------------------------------

    def sync(self) -> None:
        """Write and sync all buffered records on this thread. Raises LogFailedError once any write has failed."""
        self._check_usable()
        self.run_round(sync=True)
        self._check_usable()

    def begin_sync(self) -> bool:
        """Write the buffered records without syncing, and return whether there were any.

        This is for simulations, where there is no committer and a sync takes virtual time. :meth:`finish_sync` makes
        the records durable. Records buffered in between belong to the next round.
        """
        self._check_usable()
        with self._round:
            if self._in_flight:
                raise PersistenceError("a sync round is in flight: call finish_sync() first")
            items = self._take()
            self._guarded(lambda: self._writer.write(items, sync=False))
            self._in_flight = bool(items)
        self._check_usable()
        return self._in_flight

    def finish_sync(self) -> None:
        """Sync the records that :meth:`begin_sync` wrote, and mark those records as durable."""
        self._check_usable()
        with self._round:
            self._in_flight = False
            self._guarded(self._sync_written)
        self._check_usable()

    def run_round(self, *, sync: bool) -> None:
        """Run one group-commit round, recording any failure in ``failed``. Used by the committer and :meth:`sync`."""
        with self._round:
            if self.failed is not None or self._closed:
                return
            self._in_flight = False
            self._write_buffered(sync=sync)
            if sync and self._committer is None:
                self._guarded(self._writer.retire_segments)

    def write_now(self) -> bool:
        """Write the buffered records on the appending thread, which is cheaper than waking the group-commit thread.

        A sync follows according to the fsync setting. Return False, writing nothing, if the write might block or fsync
        is "always". The caller must then use :meth:`request_sync`.
        """
        began = time.monotonic()
        if self.options.fsync == "always" or began < self._backoff_until or not self._round.acquire(blocking=False):
            return False
        try:
            if self.failed is not None or self._closed or self._in_flight or not self._writer.has_room(self._pending):
                return False
            self._write_buffered(sync=False)
        finally:
            self._round.release()
        if self._committer is not None:
            self._committer.sync_later()
        if time.monotonic() - began > SLOW_WRITE_S:
            self._backoff_until = began + SLOW_WRITE_BACKOFF_S  # the kernel is throttling writers
        return True

    def retire_segments(self) -> None:
        """Delete or recycle obsolete segments. The group-commit thread calls this after it has reported a write as
        durable.
        """
        if self._writer.has_deletable:
            with self._round:
                if self.failed is None and not self._closed:
                    self._guarded(self._writer.retire_segments)

    def _take(self) -> list[LogItem]:
        # Another thread may append meanwhile. That is safe, because the slice and the deletion are each atomic.
        count = len(self._pending)
        items = self._pending[:count]
        del self._pending[:count]
        return items

    def _write_buffered(self, *, sync: bool) -> None:
        writer = self._writer
        try:
            writer.write(self._take(), sync=sync)
            if writer.must_sync:
                writer.sync()
        except Exception as error:  # noqa: BLE001 -- after any failure the state on disk is unknown
            self._fail(error)
        else:
            self._publish()

    def _sync_written(self) -> None:
        self._writer.sync()
        self._publish()
        self._writer.retire_segments()

    def _publish(self) -> None:
        writer = self._writer
        self._durable = (writer.written, writer.state.last_index)
        if not writer.unsynced:
            self._synced = self._durable

    def _guarded(self, step: Callable[[], None]) -> None:
        if self.failed is not None:
            return
        try:
            step()
        except Exception as error:  # noqa: BLE001 -- after any failure the state on disk is unknown
            self._fail(error)

    def _fail(self, error: Exception) -> None:
        failure = LogFailedError(f"the log in {self.directory} failed and must be opened again: {error}")
        failure.__cause__ = error
        self.failed = failure

    # -- the committer ------------------------------------------------------------------------------------------

    def start_committer(self, on_durable: Callable[[int], None], on_failed: Callable[[Exception], None]) -> None:
        """Start the group-commit thread.

        Both callbacks run on that thread: ``on_durable(durable_sequence)`` after each round, and ``on_failed(error)``
        at most once, after which the thread exits.
        """
        self._check_usable()
        if self._committer is not None:
            raise PersistenceError("the committer is already running")
        self._committer = Committer(self, self._spares, self.options.fsync, on_durable, on_failed)
        self._committer.start()

    def request_sync(self) -> None:
        """Ask the group-commit thread to write all buffered records. This is cheap, and is called on the appending
        thread.
        """
        committer = self._committer
        if committer is None:
            raise PersistenceError("request_sync() needs start_committer() first")
        committer.request()

    def request_fsync(self) -> None:
        """Request a group commit that syncs regardless of ``options.fsync``. ``synced_sequence`` advances when it
        completes.
        """
        committer = self._committer
        if committer is None:
            raise PersistenceError("request_fsync() needs start_committer() first")
        committer.request_fsync()

    # -- shutdown -----------------------------------------------------------------------------------------------

    def close(self) -> None:
        """Stop the committer, make everything buffered durable, close the files. Idempotent.

        A log that failed is closed without a further write.
        """
        if self._closed:
            return
        if self._committer is not None:
            self._committer.stop()
            self._committer = None
        self.run_round(sync=True)
        with self._round:
            self._guarded(self._writer.seal)
            if self._marker is not None and not self.may_lack_entries:
                self._guarded(self._marker.remove)
            self._closed = True
            self._writer.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _check_usable(self) -> None:
        if self.failed is not None:
            raise self.failed
        if self._closed:
            raise LogClosedError(f"the log in {self.directory} is closed")


def _bounded(entries: list[Entry], bytes_max: int) -> list[Entry]:
    """Return the prefix of ``entries`` that ``bytes_max`` allows, as :meth:`Log.entries` describes."""
    if bytes_max < sys.maxsize:
        for at, (payload, _, _) in enumerate(entries, 1):
            bytes_max -= len(payload)
            if bytes_max < 0 and at >= ENTRIES_MIN:
                return entries[:at]
    return entries
