"""The disk side of the log: writes records into segments, syncs them, and retires obsolete segments.

:class:`persistence.wal.Log` ensures that only one thread at a time uses a :class:`LogWriter`. After an OSError the
writer must not be used again.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TypeAlias, cast

from persistence.files import Buffer
from persistence.positions import Positions
from persistence.records import (
    CLEAR,
    COMPACT,
    ENTRY,
    FLAG_LZ4,
    HARD_STATE,
    HEADER_BYTES,
    MARK,
    TRUNCATE,
    Compressor,
    ControlRecord,
    HardState,
    encode_header,
)
from persistence.segment import DATA_START, Segment, SegmentHeader
from persistence.spares import SparePool

Entry: TypeAlias = tuple[bytes, int, int]
"""(payload, index, term)"""
LogItem: TypeAlias = Entry | ControlRecord


@dataclass(slots=True)
class DiskState:
    """The state of the log after the records written so far."""

    first_index: int = 0
    last_index: int = 0
    last_term: int = 0
    hard_state: HardState = field(default_factory=HardState)
    first_segment: int = 1
    salt: int = field(default=0, compare=False)
    """The salt of the newest segment and of future segments."""

    def apply_entry(self, index: int, term: int) -> None:
        if not self.last_index:
            self.first_index = index
        self.last_index = index
        self.last_term = term

    def apply(self, kind: int, term: int, index: int) -> None:
        """Apply a truncate, clear or compact record."""
        if kind == TRUNCATE:
            self.last_index, self.last_term = index - 1, term
        elif kind == CLEAR:
            self.first_index = self.last_index = self.last_term = 0
            self.first_segment = max(self.first_segment, term)
        elif kind == COMPACT:
            self.first_index = index
            self.first_segment = max(self.first_segment, term)


class LogWriter:
    """Appends records to the newest log segment, starts a new segment when it is full, and recycles or deletes obsolete
    ones.
    """

    def __init__(
        self,
        segments: list[Segment],
        state: DiskState,
        positions: Positions,
        spares: SparePool,
        segment_bytes: int,
        compressor: Compressor,
    ) -> None:
        self.segments = segments
        self.state = state
        self.written = 0
        """Records written since the log was opened."""
        self.must_sync = False
        """Whether a record must be synced regardless of the fsync setting: a hard state, a clear or a compaction."""
        self._positions = positions
        self._spares = spares
        self._segment_bytes = segment_bytes
        self._compressor = compressor
        self._round_start = segments[-1].end
        self.unsynced = False
        """Whether some written records have not been synced."""
        self.has_deletable = False
        """Whether compaction may have made some segments obsolete."""
        self._buffers: list[Buffer] = []
        self._pending_positions: list[tuple[int, int, int, int, int]] = []
        self._offset = segments[-1].end
        self._preallocated = self._is_preallocated()

    def _is_preallocated(self) -> bool:
        """Whether the newest segment has its full size already, so that a sync need not allocate."""
        return self.segments[-1].file.size() >= self._segment_bytes

    @property
    def bytes_on_disk(self) -> int:
        return sum(segment.end for segment in self._needed())

    def bytes_from(self, index: int, segments: list[Segment]) -> int:
        """Return the bytes in ``segments`` from entry ``index`` to the end of the log."""
        positions = self._positions
        with positions.lock:
            if index > positions.last or not len(positions):
                return 0
            position = positions.position(max(index, positions.first))
        return sum(segment.end - DATA_START for segment in segments if segment.number > position.segment) + sum(
            segment.end - position.offset for segment in segments if segment.number == position.segment
        )

    @property
    def segment_count(self) -> int:
        return len(self._needed())

    def _needed(self) -> list[Segment]:
        """Return the segments that compaction has not made obsolete."""
        return [segment for segment in [*self.segments] if segment.number >= self.state.first_segment]

    def write(self, items: Sequence[LogItem], *, sync: bool) -> None:
        """Write ``items`` in order; with ``sync`` they, and all before them, are durable on return."""
        if not self._preallocated and items and self._should_roll_early:
            self._roll()
        for item in items:
            if type(item) is ControlRecord:
                self._put_control(item)
            else:
                self._put_entry(item)  # type: ignore[arg-type]  # isinstance() would narrow the type, but is slower
            self.written += 1
        self._flush(sync=sync)
        if sync:
            self.sync()

    def has_room(self, items: Sequence[LogItem]) -> bool:
        """Return whether ``items`` can be appended without starting a new segment or syncing. This requires that they
        fit in the current segment and that all are log entries, not control records such as a truncation.
        """
        if self._should_roll_early or any(isinstance(item, ControlRecord) for item in items):
            return False
        size = sum([HEADER_BYTES + len(cast("Entry", item)[0]) for item in items])
        return self._offset + size <= self._segment_bytes

    @property
    def _should_roll_early(self) -> bool:
        """Whether to start the next segment before the current one is full. This is done if the current segment file
        was not preallocated and a preallocated file is now ready.
        """
        return not self._preallocated and self._spares.ready and self._offset > DATA_START

    def sync(self) -> None:
        """Make everything written so far durable."""
        if self.unsynced:
            self.segments[-1].file.fdatasync()
            self.unsynced = False
        self._round_start = self._offset
        self.must_sync = False

    def retire_segments(self) -> None:
        """Recycle or delete obsolete segments, but only once everything is synced."""
        if not self.has_deletable or self.unsynced:
            return
        self.has_deletable = False
        while self.segments[0].number < self.state.first_segment:
            self._spares.retire(self.segments.pop(0).file)

    def seal(self) -> None:
        """Write and sync a final, empty record, which proves to recovery that all earlier records were durable.

        Recovery then treats damage to those records as corruption instead of a torn tail (:mod:`persistence.records`).
        """
        self._put(MARK, 0, 0, 0, b"", 0)
        self._flush(sync=True)

    def segment_of(self, number: int) -> Segment:
        """Return segment ``number``, which must hold a live entry."""
        newest_first = self.segments[::-1]  # a copy, because the writer's thread may shorten the list
        return next(segment for segment in newest_first if segment.number == number)

    def close(self) -> None:
        for segment in self.segments:
            segment.file.close()

    def _put_entry(self, entry: Entry) -> None:
        payload, index, term = entry
        compressor = self._compressor
        block = compressor.compress(payload) if len(payload) >= compressor.bytes_min else None
        flags, stored = (0, payload) if block is None else (FLAG_LZ4, block)
        offset = self._put(ENTRY, flags, term, index, stored, len(payload))
        segment = self.segments[-1]
        self._pending_positions.append((index, term, segment.number, offset, len(stored)))
        segment.index_max = index
        self.state.apply_entry(index, term)

    def _put_control(self, control: ControlRecord) -> None:
        kind, term, index, body, flags = control
        if kind == HARD_STATE:
            voted_for = body.decode() if flags else None
            self._put(kind, flags, term, index, body, len(body))
            self.state.hard_state = HardState(term, voted_for)
            self.must_sync = True
            return
        if kind != TRUNCATE:
            term = self._first_segment_after(kind, index)
            self.must_sync = self.has_deletable = True
        self._put(kind, flags, term, index, body, len(body))
        self._flush(sync=False)  # the table of positions must see the entries before the change
        self.state.apply(kind, term, index)
        self._change_positions(kind, index)

    def _change_positions(self, kind: int, index: int) -> None:
        with self._positions.lock:
            if kind == TRUNCATE:
                self._positions.truncate_from(index)
            elif kind == CLEAR:
                self._positions.clear()
            elif kind == COMPACT:
                self._positions.compact_to(index)

    def _first_segment_after(self, kind: int, index: int) -> int:
        """Return the number of the oldest segment that is still needed once the entries below ``index`` are dropped. If
        ``kind`` is CLEAR, all entries are dropped, and only the newest segment is needed.
        """
        newest = self.segments[-1].number
        if kind == CLEAR:
            return newest
        return next((segment.number for segment in self.segments if segment.index_max >= index), newest)

    def _put(self, kind: int, flags: int, term: int, index: int, stored: bytes, raw_bytes: int) -> int:
        """Buffer a record, and return its offset in the newest segment."""
        size = HEADER_BYTES + len(stored)
        if self._offset + size > self._segment_bytes and self._offset > DATA_START:
            self._roll()
        offset, marker = self._offset, self.segments[-1].marker
        self._buffers.append(
            encode_header(marker, offset - self._round_start, kind, flags, term, index, stored, raw_bytes)
        )
        if stored:
            self._buffers.append(stored)
        self._offset = offset + size
        return offset

    def _flush(self, *, sync: bool) -> None:
        if self._buffers:
            segment = self.segments[-1]
            # A synchronous write makes only its own bytes durable. If earlier writes are unsynced, sync the whole file.
            covers_all = sync and not self.unsynced
            try:
                segment.file.pwrite(self._buffers, segment.end, sync=covers_all)
            except OSError as error:
                if not self._spares.reserve.release_if_full(error, "a write to the log"):
                    raise
                # The retry is safe even if the sync is what failed, because it dirties every page that the sync
                # covered again.
                segment.file.pwrite(self._buffers, segment.end, sync=covers_all)
            segment.end = self._offset
            self.unsynced = not covers_all
            self._buffers = []
        positions, pending, self._pending_positions = self._positions, self._pending_positions, []
        with positions.lock:
            for index, term, number, offset, stored_bytes in pending:
                positions.add(index, term, number, offset, stored_bytes)
            positions.sequence = self.written

    def _roll(self) -> None:
        """Start the next segment. Sync the current segment first, because recovery assumes that a segment with a
        successor is durable.
        """
        self._flush(sync=False)
        if self.unsynced:
            self.segments[-1].file.fdatasync()
            self.unsynced = False
        self.segments.append(begin_segment(self._spares, self.segments[-1], self.state))
        self._offset = self._round_start = DATA_START
        self._preallocated = self._is_preallocated()


def begin_segment(spares: SparePool, previous: Segment | None, state: DiskState) -> Segment:
    """Create the segment after ``previous`` (or the first segment, if None), with ``state`` in its header."""
    header = SegmentHeader(
        number=1 if previous is None else previous.number + 1,
        first_segment=state.first_segment,
        previous_end=0 if previous is None else previous.end,
        first_index=state.first_index,
        last_index=state.last_index,
        last_term=state.last_term,
        hard_state=state.hard_state,
        salt=state.salt,
    )
    return spares.create_segment(header)
