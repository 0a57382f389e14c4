"""Reads log entries from disk, using the position table to locate them."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator

from persistence.errors import CorruptLogError
from persistence.positions import EntrySpan, Positions
from persistence.records import ENTRY, FLAG_LZ4, FLAGS_AT, HEADER_BYTES, body_of, decode_at
from persistence.segment import Segment
from persistence.writer import Entry

READ_AHEAD_BYTES = 1 << 20
"""The maximum size of one read of adjacent entries."""


class LogReader:
    """Reads entries on the log owner's thread. Methods raise OSError, or CorruptLogError if an entry is corrupt."""

    def __init__(self, positions: Positions, segment_of: Callable[[int], Segment]) -> None:
        """``segment_of`` maps a segment number to the open segment."""
        self._positions = positions
        self._segment_of = segment_of

    def read_adjacent(self, index: int, count: int, bytes_max: int = sys.maxsize) -> list[Entry]:
        """Read 1 to ``count`` adjacent entries starting at ``index``, stopping once ``bytes_max`` is exceeded."""
        span = self._span(index, count, min(READ_AHEAD_BYTES, bytes_max))
        start = span.offsets[0]
        segment = self._segment_of(span.segment)
        file, marker = segment.file, segment.marker
        content = memoryview(file.pread(span.end - start, start))
        found = []
        for number, offset in enumerate(span.offsets, index):
            record = decode_at(content, offset - start, marker, start)
            if record is None or record.kind != ENTRY or record.entry_index != number:
                raise CorruptLogError(file.path, offset, f"entry {number} no longer passes verification")
            try:
                body = body_of(content, record)
            except ValueError as error:
                raise CorruptLogError(file.path, offset, f"entry {number}: {error}") from error
            found.append((body, number, record.term))
            bytes_max -= len(body)
            if bytes_max < 0:
                break
        return found

    def beginning_with(self, mark: int, low: int, high: int) -> Iterator[Entry]:
        """Yield the entries ``low .. high - 1`` whose payload starts with the byte ``mark``.

        The checksums of the skipped entries are not verified.
        """
        first = bytes([mark])
        while low < high:
            span = self._span(low, high - low, READ_AHEAD_BYTES)
            start, offsets = span.offsets[0], span.offsets
            content = self._segment_of(span.segment).file.pread(offsets[-1] + HEADER_BYTES + 1 - start, start)
            for index, offset in enumerate(offsets, low):
                body = offset - start + HEADER_BYTES
                if content[body : body + 1] == first or content[offset - start + FLAGS_AT] & FLAG_LZ4:
                    entry = self.read_adjacent(index, 1)[0]
                    if entry[0].startswith(first):
                        yield entry
            low += len(offsets)

    def _span(self, index: int, count: int, bytes_max: int) -> EntrySpan:
        with self._positions.lock:
            return self._positions.span(index, count, bytes_max)
