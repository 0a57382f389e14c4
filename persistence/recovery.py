"""Crash recovery of a log directory.

Records are replayed in order, segment by segment. Recovery handles three anomalies:

* Torn tail: the newest segment ends in invalid data, and no later sync round proves that the data was durable. It is
  truncated. Damage to the last round looks the same, so the caller is told first (:mod:`persistence.loss_marker`).
* Corruption: a record is invalid although a later round or segment proves that it was durable. The log must not be used
  (CorruptLogError).
* Leftover segments that compaction had already made obsolete. They are recycled.

The recovered tail is rewritten before it is trusted. After a failed fsync the page cache may hold bytes that are not on
disk, because the kernel marks such pages clean. A restarted process would read those bytes and see its next fsync
succeed (Rebello et al., "Can Applications Recover from fsync Failures?", USENIX ATC 2020).
"""

from __future__ import annotations

import mmap
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace

from persistence.errors import CorruptLogError
from persistence.files import ZERO_SLICE_BYTES, File, Files, file_size, join, read_file
from persistence.positions import Positions
from persistence.progress import Progress, no_progress
from persistence.records import (
    CLEAR,
    COMPACT,
    ENTRY,
    HARD_STATE,
    HEADER_BYTES,
    MARK,
    TRUNCATE,
    HardState,
    Record,
    body_of,
    decode_at,
    hard_state_of,
)
from persistence.segment import (
    DATA_START,
    Segment,
    SegmentHeader,
    decode_segment_header,
    find_proof_of_damage,
    marker_offsets,
    segment_name,
    segment_number,
    walk,
)
from persistence.spares import SparePool
from persistence.writer import DiskState, begin_segment

PROGRESS_INTERVAL = 4096
"""The number of records between two progress reports."""
READ_BYTES = 64 << 10


@dataclass(slots=True)
class RecoveredLog:
    """A recovered log, ready for appends."""

    state: DiskState
    segments: list[Segment]
    positions: Positions
    cut_bytes: int = 0
    """The bytes of torn tail that recovery truncated, counted up to the last record header that begins in it."""


def recover(
    directory: str,
    files: Files,
    spares: SparePool,
    progress: Progress = no_progress,
    salt: int = 0,
    before_cut: Callable[[], None] | None = None,
) -> RecoveredLog:
    """Recover the log in the existing ``directory``. Raises CorruptLogError or OSError.

    If the log has no salt yet (see :func:`persistence.segment.marker_of`), start a new segment with ``salt``.
    ``before_cut`` is called before a torn tail is erased.
    """
    names = files.listdir(directory)
    numbers = sorted(number for name in names if (number := segment_number(name)) is not None)
    # A new log restarts its segment numbers, so a spare from an older log could hold records with a matching marker.
    spares.adopt(names, keep=bool(numbers))
    if not numbers:
        # The first segment is not preallocated, which would take from 0.25 s to many seconds on a busy disk. The writer
        # switches to a preallocated segment as soon as one is ready.
        state = DiskState(salt=salt)
        return RecoveredLog(state, [begin_segment(spares, None, state)], Positions())
    recovered = _replay_all(directory, files, numbers, progress, before_cut)
    files.fsync_dir(directory)
    if salt and not recovered.state.salt:
        recovered.state.salt = salt
        recovered.segments.append(begin_segment(spares, recovered.segments[-1], recovered.state))
    for number in numbers:
        if number < recovered.segments[0].number:
            spares.retire(files.open(join(directory, segment_name(number))))
    return recovered


def _replay_all(
    directory: str, files: Files, numbers: list[int], progress: Progress, before_cut: Callable[[], None] | None
) -> RecoveredLog:
    """Replay the newest segment to learn which older segments are needed, then replay those.

    Only one segment is held in memory at a time.
    """
    newest, older = Replay(), Replay()
    sizes = {number: file_size(join(directory, segment_name(number)), files) for number in numbers}
    try:
        content = LoadedSegment(directory, files, numbers[-1])
        newest.replay_segment(content, None, lambda offset: progress(offset, sum(sizes.values())))
        tail = content.tail()
        del content
        first = _first_segment(directory, newest, numbers, tail)
        done, total = sizes[numbers[-1]], sum(sizes[number] for number in numbers if number >= first)
        for number in range(first, numbers[-1]):
            older.replay_segment(
                LoadedSegment(directory, files, number),
                _read_header(directory, files, number + 1).previous_end,
                lambda offset, done=done: progress(done + offset, total),  # type: ignore[misc]  # bound now
            )
            done += sizes[number]
        recovered = newest.merge_with(older)
        if tail.marker_offsets and before_cut is not None:
            before_cut()
        recovered.cut_bytes = tail.repair(recovered.segments[-1])
    except BaseException:
        newest.close()
        older.close()
        raise
    return recovered


def _first_segment(directory: str, newest: Replay, numbers: list[int], tail: Tail) -> int:
    """Return the number of the oldest segment that the log still needs. Raises CorruptLogError if a needed segment is
    missing.
    """
    first, segment = newest.state.first_segment, newest.segments[-1]
    if first > segment.number:
        raise CorruptLogError(segment.file.path, 0, f"it marks all segments before {first} as obsolete")
    missing = [number for number in range(first, segment.number) if number not in numbers]
    if missing and tail.marker_offsets:
        # This cannot be a torn write: a segment is deleted only after the record that obsoletes it is durable.
        reason = (
            f"no valid record here; segment {missing[0]} is missing, and only this record could have made it obsolete"
        )
        raise CorruptLogError(segment.file.path, segment.end, reason)
    if missing:
        path = join(directory, segment_name(missing[0]))
        raise CorruptLogError(path, 0, "the segment is missing, and later ones depend on it")
    return first


@dataclass(slots=True)
class Tail:
    """The end of the newest segment: the records of its last group commit, and any torn data after them."""

    last_round: bytes
    """The records written by the segment's last group commit."""
    marker_offsets: list[int]
    """The offsets in the torn data at which a record seems to begin, because the segment's record marker
    appears there.
    """
    size: int

    def repair(self, segment: Segment) -> int:
        """Rewrite the records of the last group commit, zero any torn data after them, and sync. Return the number of
        bytes discarded.
        """
        file, end = segment.file, segment.end
        if self.last_round:
            file.pwrite([self.last_round], end - len(self.last_round))
        if self.marker_offsets:
            # Erase the torn data. Otherwise a record that survived the torn write would become live again if a new
            # record ended exactly where it starts.
            self._wipe(file, end)
        file.fdatasync()
        return self.cut_bytes(end)

    def cut_bytes(self, end: int) -> int:
        """Return how many bytes of a torn write follow offset ``end``.

        The count runs to the end of the last record header found in the torn data. It is 0 if no header was found.
        """
        return min(self.size, self.marker_offsets[-1] + HEADER_BYTES) - end if self.marker_offsets else 0

    def _wipe(self, file: File, start: int) -> None:
        for offset in range(start, self.size, ZERO_SLICE_BYTES):
            file.pwrite([bytes(min(ZERO_SLICE_BYTES, self.size - offset))], offset)


def _read_sparse(file: File) -> tuple[bytes | mmap.mmap, int]:
    """Return a file's content, and an offset from which on it is all zeros.

    Much of a preallocated segment is zeros. They are read, but take no memory, whose page faults cost more than reading.
    """
    if (size := file.size()) <= READ_BYTES:
        return file.pread(size, 0), size
    content, zeros, end = mmap.mmap(-1, size, mmap.MAP_PRIVATE), bytes(READ_BYTES), 0
    for offset in range(0, size, READ_BYTES):
        if (part := file.pread(min(READ_BYTES, size - offset), offset)) != zeros:
            end = offset + len(part)
            content[offset:end] = part
    return content, end


class LoadedSegment:
    """A segment read fully into memory, with its file left open. Raises CorruptLogError if the header is corrupt."""

    def __init__(self, directory: str, files: Files, number: int) -> None:
        path = join(directory, segment_name(number))
        file = files.open(path)
        try:
            self.content, self._zeros_start = _read_sparse(file)
            self.header = decode_segment_header(memoryview(self.content)[:DATA_START], path, number)
        except BaseException:
            file.close()
            raise
        self.segment = Segment(number, file, self.header.marker)
        self._round_start = self.segment.end
        self._traces: list[int] = []
        """The offsets after the last valid record at which the marker occurs."""

    def records(self, expected_end: int | None) -> Iterator[Record]:
        """Yield all records. ``expected_end`` is None for the newest segment, whose tail may be torn.

        Raises CorruptLogError if a record that was durable is corrupt.
        """
        segment, content = self.segment, self.content
        limit = len(content) if expected_end is None else min(expected_end, len(content))
        for record in walk(memoryview(content)[:limit], segment.marker):
            segment.end, self._round_start = record.end, record.round_start
            yield record
        self._check_end(expected_end)

    def tail(self) -> Tail:
        """Return the tail of the newest segment. Call this after :meth:`records` is exhausted."""
        end, traces = self.segment.end, self._traces
        if not traces and decode_at(memoryview(self.content), end, self.segment.marker, any_marker=True) is not None:
            traces = [end]
        return Tail(self.content[self._round_start : end], traces, len(self.content))

    def _check_end(self, expected_end: int | None) -> None:
        path, end = self.segment.file.path, self.segment.end
        if expected_end is not None:
            if end != expected_end:
                raise CorruptLogError(
                    path, end, f"no valid record here, though records used to extend to offset {expected_end}"
                )
            return
        self._traces = marker_offsets(self.content, self.segment.marker, end, self._zeros_start)
        proof = find_proof_of_damage(self.content, self.segment.marker, end) if self._traces else None
        if proof is not None:
            reason = f"no valid record here, though the record at {proof.offset} was written after this one was durable"
            raise CorruptLogError(path, end, reason)


def _read_header(directory: str, files: Files, number: int) -> SegmentHeader:
    path = join(directory, segment_name(number))
    return decode_segment_header(read_file(path, files, DATA_START), path, number)


class Replay:
    """Replays segments in order, starting from the state in the first segment's header."""

    def __init__(self) -> None:
        self.state: DiskState
        self.segments: list[Segment] = []
        self._initial: DiskState
        """The state in the first segment's header."""
        self._positions = Positions()
        self._kept_through: int
        """Of the entries that the log held before the first replayed segment, the last index that no replayed record
        has truncated.

        Entries up to that index are stored in older segments.
        """

    def replay_segment(self, loaded: LoadedSegment, expected_end: int | None, progress: Callable[[int], None]) -> None:
        """Replay the next segment. ``expected_end`` is None for the newest segment, whose tail may be torn."""
        is_first, initial = not self.segments, _initial_state(loaded.header)
        self.segments.append(loaded.segment)
        if is_first:
            self.state, self._initial, self._kept_through = replace(initial), initial, initial.last_index
        else:
            self._check_continuity(loaded.segment, initial)
            self.state.salt = initial.salt
        path, content = loaded.segment.file.path, memoryview(loaded.content)
        for count, record in enumerate(loaded.records(expected_end)):
            if not count % PROGRESS_INTERVAL:
                progress(record.offset)
            if record.kind == HARD_STATE:
                self.state.hard_state = _hard_state(path, record, content)
            else:
                self._record(self.state, record, loaded.segment)

    def _check_continuity(self, segment: Segment, initial: DiskState) -> None:
        if initial != self.state:
            reason = f"its header has state {initial}, but the preceding records give {self.state}"
            raise CorruptLogError(segment.file.path, 0, reason)

    def _record(self, state: DiskState, record: Record, segment: Segment) -> None:
        kind, index = record.kind, record.entry_index
        if kind == ENTRY:
            if state.last_index and index != state.last_index + 1:
                reason = f"entry {index} follows entry {state.last_index}"
                raise CorruptLogError(segment.file.path, record.offset, reason)
            state.apply_entry(index, record.term)
            self._positions.add(index, record.term, segment.number, record.offset, record.stored_bytes)
            segment.index_max = index
        elif kind != MARK:
            self._control(state, record, segment)

    def _control(self, state: DiskState, record: Record, segment: Segment) -> None:
        kind, index = record.kind, record.entry_index
        if kind != CLEAR and not state.first_index <= index <= state.last_index:
            reason = f"a record refers to entry {index}, the log holds {state.first_index} to {state.last_index}"
            raise CorruptLogError(segment.file.path, record.offset, reason)
        state.apply(kind, record.term, index)
        if kind == TRUNCATE:
            self._positions.truncate_from(index)
            self._kept_through = min(self._kept_through, index - 1)
        elif kind == CLEAR:
            self._positions.clear()
            self._kept_through = 0
        elif kind == COMPACT:
            self._positions.compact_to(index)

    def close(self) -> None:
        """Close the files of the segments replayed so far, after a failure."""
        for segment in self.segments:
            segment.file.close()

    def merge_with(self, older: Replay) -> RecoveredLog:
        """Combine this replay with the replay of the ``older`` segments into the recovered log."""
        state, positions, last = self.state, self._positions, self.segments[-1]
        if older.segments:
            older._check_continuity(self.segments[0], self._initial)
            positions = older._positions
            positions.truncate_from(self._kept_through + 1)
            positions.compact_to(state.first_index)
            positions.extend(self._positions)
        held = (positions.first, positions.last) if len(positions) else (0, 0)
        if held != (state.first_index, state.last_index):
            reason = f"the segments hold entries {held}, the log should hold {(state.first_index, state.last_index)}"
            raise CorruptLogError(last.file.path, 0, reason)
        return RecoveredLog(state, older.segments + self.segments, positions)


def _hard_state(path: str, record: Record, content: memoryview) -> HardState:
    try:
        return hard_state_of(record, body_of(content, record))
    except ValueError as error:
        raise CorruptLogError(path, record.offset, f"unreadable vote record: {error}") from error


def _initial_state(header: SegmentHeader) -> DiskState:
    return DiskState(
        header.first_index, header.last_index, header.last_term, header.hard_state, header.first_segment, header.salt
    )
