"""Read-only inspection of logs and snapshots: what they contain and how much of it verifies. No lock is taken.

The verdict on a log comes from the real recovery code (:func:`persistence.recovery.recover`), run on an in-memory
overlay, so inspection and startup cannot disagree. This module adds how far each segment verifies and how many valid
records follow any corruption.

The log may be in use, so a scan can observe a half-finished write, rollover, recycling or deletion. Two facts
distinguish that from corruption. First, only the newest segment is ever modified while it has a segment's name. Second,
invalid data counts as corrupt only if a later record proves that it had been synced, and by then its write is complete,
so a second scan sees its final content. An error is therefore reported only if a second scan finds the same error.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from persistence.errors import CorruptLogError, CorruptSnapshotError, PersistenceError
from persistence.files import Files, file_size, join, read_file
from persistence.overlay import OverlayFiles
from persistence.records import CLEAR, COMPACT, ENTRY, Record, body_of, decode_at
from persistence.recovery import recover
from persistence.segment import (
    DATA_START,
    SegmentHeader,
    decode_segment_header,
    find_proof_of_damage,
    marker_of,
    marker_offsets,
    segment_name,
    segment_number,
    walk,
)
from persistence.snapshot_file import PART_SUFFIX, SUFFIX, SnapshotContent, SnapshotMeta, snapshot_name
from persistence.spares import PREPARATION_SUFFIX, READY_SUFFIX, SparePool
from persistence.writer import DiskState

LOOKS_MAX = 20
"""The number of scans after which a constantly changing log raises :class:`BusyLogError`."""


class BusyLogError(PersistenceError):
    """The log changes too quickly to be inspected."""


@dataclass(frozen=True, slots=True)
class Gap:
    """A corrupt byte range, ``start .. end``, in a log segment. Records were written and synced there, but none of them
    is valid now.
    """

    start: int
    end: int
    reason: str


@dataclass(frozen=True, slots=True)
class SegmentView:
    """The result of scanning one segment."""

    name: str
    number: int
    size_bytes: int
    header: SegmentHeader | None
    """None if the header is corrupt; ``gaps`` then has the reason."""
    end: int
    """The end offset of the last valid record."""
    records: int
    entries: int
    first_index: int
    """The lowest entry index in the segment, including entries that were later dropped; 0 if it has none."""
    last_index: int
    gaps: tuple[Gap, ...]
    records_behind: int
    """The number of valid records after the segment's first corrupt byte range."""
    needed: bool
    """False if compaction has already made the segment obsolete."""


@dataclass(frozen=True, slots=True)
class OtherFile:
    """A file in the log directory that is not a live segment."""

    name: str
    kind: str
    """One of "spare", "preparation" or "unknown"."""
    size_bytes: int


@dataclass(frozen=True, slots=True)
class LogView:
    """A log directory at one moment."""

    directory: str
    segments: tuple[SegmentView, ...]
    others: tuple[OtherFile, ...]
    state: DiskState | None
    """The state that a node would recover at startup, or None if the log is corrupt."""
    tail_bytes: int
    """The size of the unacknowledged write, in progress or torn, at the end of the log. Startup truncates it."""
    damage: CorruptLogError | None
    """The error with which startup would reject the log."""
    moving: bool
    """Whether the log was written to during the scan."""

    @property
    def records(self) -> int:
        return sum(view.records for view in self.segments)


def look(directory: str, files: Files) -> LogView:
    """Scan a whole log, one segment at a time.

    Raises OSError, or BusyLogError if segments keep disappearing during the scan.
    """
    previous: LogView | None = None
    for _ in range(LOOKS_MAX):
        try:
            view = _scan_once(directory, files)
        except FileNotFoundError:
            files.listdir(directory)  # raises if the whole directory is gone, not just a segment
            continue
        if view.damage is None or (previous is not None and _same_error(previous.damage, view.damage)):
            return view
        previous = view
    raise BusyLogError(f"the log in {directory} changes too quickly to be inspected; try again")


def records(
    directory: str, files: Files, low: int = 0, high: int | None = None
) -> Iterator[tuple[str, Record | Gap, bytes]]:
    """Yield (segment file name, record, body) for each valid record, oldest first, and a Gap for each corrupt range.

    Segments that are obsolete after compaction, or deleted during the scan, are skipped. With ``low`` or ``high``, the
    only records yielded are entries in that index range.
    """
    numbers = _numbers(files.listdir(directory))
    first_needed = _first_needed(directory, files, numbers)
    for number in numbers:
        if number < first_needed:
            continue
        try:
            content = read_file(join(directory, segment_name(number)), files)
            head = (
                read_file(join(directory, segment_name(number + 1)), files, DATA_START) if number < numbers[-1] else b""
            )
        except FileNotFoundError:
            continue
        own, following = _header(content, number), _header(head, number + 1)
        found, gaps = _all_records(content, _marker(content, number, own, following), following)
        view = memoryview(content)
        parts: list[Record | Gap] = [*found, *gaps]
        for part in sorted(parts, key=_start_offset):
            if isinstance(part, Gap):
                yield segment_name(number), part, b""
            elif _within(part, low, high):
                try:
                    body = body_of(view, part)
                except ValueError as error:
                    yield segment_name(number), Gap(part.offset, part.end, str(error)), b""
                else:
                    yield segment_name(number), part, body


def _start_offset(one: Record | Gap) -> int:
    return one.start if isinstance(one, Gap) else one.offset


def _within(record: Record, low: int, high: int | None) -> bool:
    if not low and high is None:
        return True
    return record.kind == ENTRY and low <= record.entry_index and (high is None or record.entry_index <= high)


def _header(content: bytes, number: int) -> SegmentHeader | None:
    """Decode the header of segment ``number`` from the start of ``content``, or return None if it is corrupt."""
    try:
        return decode_segment_header(memoryview(content)[:DATA_START], segment_name(number), number)
    except CorruptLogError:
        return None


def _same_error(one: CorruptLogError | None, other: CorruptLogError) -> bool:
    return one is not None and (one.path, one.offset, one.reason) == (other.path, other.offset, other.reason)


def _scan_once(directory: str, files: Files) -> LogView:
    names = files.listdir(directory)
    numbers = _numbers(names)
    state, damage, tail_bytes = _dry_run_recovery(directory, files) if numbers else (DiskState(), None, 0)
    first_needed = state.first_segment if state is not None else _first_needed(directory, files, numbers)
    found: list[SegmentView] = []
    following: SegmentHeader | None = None
    for number in reversed(numbers):
        view = _segment(directory, files, number, following, needed=number >= first_needed)
        found.append(view)
        following = view.header
    others = tuple(_other_file(directory, files, name) for name in names if segment_number(name) is None)
    moving = bool(found) and _changed_since_scan(directory, files, names, found[0])
    return LogView(directory, tuple(reversed(found)), others, state, tail_bytes, damage, moving)


def _numbers(names: list[str]) -> list[int]:
    return sorted(number for name in names if (number := segment_number(name)) is not None)


def _dry_run_recovery(directory: str, files: Files) -> tuple[DiskState | None, CorruptLogError | None, int]:
    """Run log recovery without modifying any file, and return (recovered state, corruption error, bytes of
    torn tail).
    """
    overlay = OverlayFiles(files)
    try:
        found = recover(directory, overlay, SparePool(directory, overlay, segment_bytes=0, preallocate=False))
    except CorruptLogError as error:
        return None, error, 0
    finally:
        overlay.close()
    return found.state, None, found.cut_bytes


def _first_needed(directory: str, files: Files, numbers: list[int]) -> int:
    """Return the number of the oldest segment that the log still needs, as recorded in the newest segment.

    Return 0 if the newest segment is unreadable.
    """
    if not numbers:
        return 0
    content = read_file(join(directory, segment_name(numbers[-1])), files)
    if (header := _header(content, numbers[-1])) is None:
        return 0
    found, _ = _all_records(content, header.marker, None)
    return max([header.first_segment, *(record.term for record in found if record.kind in (CLEAR, COMPACT))])


def _segment(
    directory: str, files: Files, number: int, following: SegmentHeader | None, *, needed: bool
) -> SegmentView:
    name = segment_name(number)
    path = join(directory, name)
    content = read_file(path, files)
    gaps: list[Gap] = []
    header: SegmentHeader | None = None
    try:
        header = decode_segment_header(memoryview(content)[:DATA_START], path, number)
    except CorruptLogError as error:
        gaps.append(Gap(0, min(DATA_START, len(content)), error.reason))
    found, torn = _all_records(content, _marker(content, number, header, following), following)
    gaps += torn
    first_gap = gaps[0].start if gaps else len(content)
    bad = _undecodable(content, found)
    indices = [record.entry_index for record in found if record.kind == ENTRY]
    return SegmentView(
        name,
        number,
        len(content),
        header,
        end=found[-1].end if found else DATA_START,
        records=len(found),
        entries=len(indices),
        first_index=min(indices, default=0),
        last_index=max(indices, default=0),
        gaps=tuple(gaps + bad) if needed else (),
        records_behind=sum(record.offset > first_gap for record in found) if needed else 0,
        needed=needed,
    )


def _marker(content: bytes, number: int, header: SegmentHeader | None, following: SegmentHeader | None) -> int:
    """Return the marker of log segment ``number``: the 32-bit value with which every record in that segment starts.

    The marker is normally read from the segment's header. If the header is corrupt, take the marker from the first
    record, or else derive it from the salt in the next segment's header.
    """
    if header is not None:
        return header.marker
    written = int.from_bytes(content[DATA_START : DATA_START + 4], "little")
    if decode_at(memoryview(content), DATA_START, written) is not None:
        return written
    return marker_of(number, following.salt if following is not None else 0)


def _all_records(content: bytes, marker: int, following: SegmentHeader | None) -> tuple[list[Record], list[Gap]]:
    """Return a log segment's valid records and the corrupt ranges between them.

    ``following`` is the next segment's header, or None if there is none. That header records where this segment ends.
    """
    previous_end = following.previous_end if following is not None else None
    limit = len(content) if previous_end is None else min(previous_end, len(content))
    view = memoryview(content)[:limit]
    found = list(walk(view, marker))
    end = found[-1].end if found else DATA_START
    gaps: list[Gap] = []
    while _more_is_proven(content, marker, end, previous_end):
        start, more = end, _next_record(content, view, marker, end)
        found += more
        end = more[-1].end if more else limit
        gaps.append(Gap(start, more[0].offset if more else previous_end or limit, "no valid record here"))
        if not more:
            break
    return found, gaps


def _more_is_proven(content: bytes, marker: int, end: int, previous_end: int | None) -> bool:
    if previous_end is not None:
        return end < previous_end
    return find_proof_of_damage(content, marker, end) is not None


def _next_record(content: bytes, view: memoryview, marker: int, start: int) -> list[Record]:
    """Return the next contiguous run of valid records after ``start``."""
    for offset in marker_offsets(content, marker, start):
        found: list[Record] = []
        at = offset
        while (record := decode_at(view, at, marker)) is not None:
            found.append(record)
            at = record.end
        if found:
            return found
    return []


def _undecodable(content: bytes, found: list[Record]) -> list[Gap]:
    """Return a corrupt byte range for each record whose checksum matches but whose body does not decode to the declared
    size.
    """
    view = memoryview(content)
    gaps = []
    for record in found:
        try:
            body = body_of(view, record)
        except ValueError as error:
            gaps.append(Gap(record.offset, record.end, str(error)))
            continue
        if len(body) != record.raw_bytes:
            gaps.append(Gap(record.offset, record.end, f"{record.raw_bytes} bytes declared, {len(body)} found"))
    return gaps


def _other_file(directory: str, files: Files, name: str) -> OtherFile:
    kinds = {READY_SUFFIX: "spare", PREPARATION_SUFFIX: "preparation"}
    kind = next((kind for suffix, kind in kinds.items() if name.endswith(suffix)), "unknown")
    return OtherFile(name, kind, file_size(join(directory, name), files))


def _changed_since_scan(directory: str, files: Files, names: list[str], newest: SegmentView) -> bool:
    """Return whether the directory listing changed, or a record was appended, since the scan began."""
    if files.listdir(directory) != names:
        return True
    if newest.header is None:
        return False
    content = read_file(join(directory, newest.name), files)
    return decode_at(memoryview(content), newest.end, newest.header.marker) is not None


# -- snapshots ------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class SnapshotView:
    """The result of inspecting one snapshot file."""

    path: str
    size_bytes: int
    complete: bool
    """False while the snapshot is being written or received."""
    meta: SnapshotMeta | None
    """None if the header is corrupt or not yet written."""
    content_bytes: int | None
    """The uncompressed size, or None unless the whole file was read."""
    damage: str
    """A description of the corruption, or empty if none was found in the part that was read."""


def look_at_snapshots(directory: str, files: Files) -> list[SnapshotView]:
    """Return the header and size of each snapshot, oldest first, without reading its content. Raises OSError."""
    found = []
    for name in files.listdir(directory):
        if name.endswith((SUFFIX, PART_SUFFIX)):
            try:
                found.append(look_at_snapshot(join(directory, name), files, everything=False))
            except FileNotFoundError:
                continue  # replaced, or finished, meanwhile
    return found


def look_at_snapshot(path: str, files: Files, *, everything: bool) -> SnapshotView:
    """Inspect one snapshot. With ``everything``, verify all checksums and decompress the content. Raises OSError."""
    file = files.open_read(path)
    complete = not path.endswith(PART_SUFFIX)
    meta: SnapshotMeta | None = None
    size: int | None = None
    damage = ""
    try:
        content = SnapshotContent(file)
        meta = content.meta
        name = path.rpartition("/")[2]
        if name.endswith(SUFFIX) and _is_stored_name(name) and name != snapshot_name(meta.index, meta.term):
            damage = f"{path} holds the snapshot of index {meta.index}, term {meta.term}"
        if everything and complete:
            size = sum(map(len, content))
    except CorruptSnapshotError as error:
        damage = str(error) if complete else ""
    finally:
        size_bytes = file.size()
        file.close()
    return SnapshotView(path, size_bytes, complete, meta, size, damage)


def _is_stored_name(name: str) -> bool:
    """Return whether ``name`` has the form that a snapshot store uses, unlike the name of a renamed copy."""
    return len(name) == len(snapshot_name(0, 0)) and name[20] == "-"
