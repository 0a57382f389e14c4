"""The samples of a time series, ordered by timestamp, at 16 bytes each.

Samples are held in chunks, so that an insertion or a deletion moves at most one chunk. The chunk boundaries depend on a
replica's history, and no result may reveal them.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from sys import getsizeof
from typing import Final, TypeAlias

from raftkv.fast.plain_accounting import NUMBER_BYTES, measure_objects
from raftkv.util.undo import Journaled, UndoLog

Sample: TypeAlias = tuple[int, float]
Columns: TypeAlias = "tuple[array[int], array[float]]"
"""Timestamps in ascending order, and their values."""

CHUNK_SAMPLES: Final = 1024
"""The most samples in a chunk. ``fast/timeseries.c`` has the same number."""
SAMPLE_BYTES: Final = 16
TIMESTAMP_MAX: Final = 2**63 - 1


class Samples(Journaled):
    """A sorted map from timestamps to values. All ranges include both ends.

    In a savepoint, appending logs nothing, because a rollback cuts the last chunk and the lists back to their old
    lengths. Other edits are made to copies of the lists and the chunk, and ``_before`` has the ``id`` of each copy.
    """

    __slots__ = ("_sealed", "_starts", "chunks")

    def __init__(self, columns: Columns | None = None) -> None:
        super().__init__()
        self.chunks: list[Columns] = []
        """No chunk is empty. The last may be appended to directly while it has room."""
        if columns is not None:
            times, values = columns
            cuts = range(0, len(times), CHUNK_SAMPLES)
            self.chunks = [(times[at : at + CHUNK_SAMPLES], values[at : at + CHUNK_SAMPLES]) for at in cuts]
        self._starts = [chunk[0][0] for chunk in self.chunks]
        self._sealed = CHUNK_SAMPLES * max(len(self.chunks) - 1, 0)
        """The number of samples before the last chunk."""

    def __len__(self) -> int:
        return self._sealed + len(self.chunks[-1][0]) if self.chunks else 0

    @property
    def memory(self) -> int:
        """The bytes used in this process, extrapolated from a few chunks."""
        chunks = self.chunks
        inner = chunks[1 : -1 : len(chunks) // 16 + 1]
        size = _measure(chunks[:1] + chunks[1:][-1:]) + _measure(inner) * (len(chunks) - 2) // (len(inner) or 1)
        return size + measure_objects((self, chunks, self._starts))

    # ------------------------------------------------------------ reading
    def newest(self) -> Sample | None:
        """Return the last sample."""
        if not self.chunks:
            return None
        times, values = self.chunks[-1]
        return times[-1], values[-1]

    def before(self, timestamp: int) -> Sample | None:
        """Return the last sample before ``timestamp``."""
        number = bisect_left(self._starts, timestamp) - 1
        if number < 0:
            return None
        times, values = self.chunks[number]
        at = bisect_left(times, timestamp) - 1
        return times[at], values[at]

    def after(self, timestamp: int) -> Sample | None:
        """Return the first sample after ``timestamp``."""
        number = max(bisect_right(self._starts, timestamp) - 1, 0)
        for times, values in self.chunks[number : number + 2]:
            if (at := bisect_right(times, timestamp)) < len(times):
                return times[at], values[at]
        return None

    def get(self, timestamp: int) -> float | None:
        """Return the value at ``timestamp``."""
        found = self.before(timestamp + 1)
        return found[1] if found is not None and found[0] == timestamp else None

    def count(self, first: int, last: int) -> int:
        """Return the number of samples in a range."""
        return sum(stop - start for _, start, stop in self._spans(first, last))

    def between(self, first: int, last: int) -> Columns:
        """Return a copy of the samples in a range."""
        times, values = array("q"), array("d")
        for number, start, stop in self._spans(first, last):
            chunk = self.chunks[number]
            times += chunk[0][start:stop]
            values += chunk[1][start:stop]
        return times, values

    def walk(self, first: int, last: int, *, reverse: bool) -> Iterator[Columns]:
        """Yield copies of the samples in a range, a chunk at a time. With ``reverse``, all is in descending order."""
        step = -1 if reverse else 1
        for number, start, stop in self._spans(first, last, step):
            times, values = self.chunks[number]
            yield times[start:stop][::step], values[start:stop][::step]

    def followed_by(self, sample: Sample) -> Samples:
        """Return these samples and a later one. The result shares the chunks, so neither may change while it is used."""
        view = Samples()
        view.chunks = [*self.chunks, (array("q", sample[:1]), array("d", sample[1:]))]
        view._starts, view._sealed = [*self._starts, sample[0]], len(self)
        return view

    def since(self, first: int) -> Samples:
        """Return the samples from ``first`` on. The result shares chunks, like that of :meth:`followed_by`."""
        view = Samples()
        for number, start, _ in self._spans(first, TIMESTAMP_MAX):
            times, values = chunk = self.chunks[number]
            view.chunks.append((times[start:], values[start:]) if start else chunk)
        view._starts = [times[0] for times, _ in view.chunks]
        view._sealed = sum(len(times) for times, _ in view.chunks[:-1])
        return view

    def _spans(self, first: int, last: int, step: int = 1) -> Iterator[tuple[int, int, int]]:
        """Yield the number of each chunk that has samples in a range, with the slice that holds them."""
        for number in range(max(bisect_right(self._starts, first) - 1, 0), bisect_right(self._starts, last))[::step]:
            times = self.chunks[number][0]
            start = 0 if first <= times[0] else bisect_left(times, first)
            stop = len(times) if last >= times[-1] else bisect_right(times, last)
            if start < stop:
                yield number, start, stop

    # ------------------------------------------------------------ savepoints
    def save(self, log: UndoLog) -> bool:
        log.append((Samples._cut_back, self, len(self.chunks), self.chunks[-1:], len(self) - self._sealed))
        return super().save(log)

    def _cut_back(self, count: int, last: list[Columns], length: int) -> None:
        self.chunks[count - len(last) :] = last
        del self._starts[count:]
        for times, values in last:
            del times[length:], values[length:]

    def _unshare_lists(self) -> None:
        if self._before is not None and id(self.chunks) not in self._before:
            self.chunks, self._starts = self.chunks.copy(), self._starts.copy()
            self._before[id(self.chunks)] = None

    def _unshare_chunk(self, number: int) -> None:
        if self._before is not None and id(self.chunks[number]) not in self._before:
            self._unshare_lists()
            times, values = self.chunks[number]
            chunk = self.chunks[number] = times[:], values[:]
            self._before[id(chunk)] = None

    # ------------------------------------------------------------ changing
    def put(self, timestamp: int, value: float) -> None:
        """Add a sample, or replace the value at its timestamp."""
        chunks = self.chunks
        if not chunks or (timestamp > chunks[-1][0][-1] and len(chunks[-1][0]) >= CHUNK_SAMPLES):
            if chunks:
                chunks[-1] = chunks[-1][0][:], chunks[-1][1][:]  # a copy has no spare capacity
            self._sealed = len(self)
            chunks.append((array("q", (timestamp,)), array("d", (value,))))
            self._starts.append(timestamp)
            return
        number = max(bisect_right(self._starts, timestamp) - 1, 0)
        if self._before is not None and timestamp <= chunks[-1][0][-1]:
            self._unshare_chunk(number)
            chunks = self.chunks
        times, values = chunks[number]
        at = bisect_left(times, timestamp)
        if at < len(times) and times[at] == timestamp:
            values[at] = value
            return
        count = len(self) + 1
        times.insert(at, timestamp)
        values.insert(at, value)
        self._starts[number] = times[0]
        if len(times) > CHUNK_SAMPLES:
            half = len(times) // 2
            chunks[number : number + 1] = (times[:half], values[:half]), (times[half:], values[half:])
            self._starts.insert(number + 1, times[half])
        self._sealed = count - len(chunks[-1][0])

    def extend(self, columns: Columns) -> None:
        """Add samples that are all later than the newest one."""
        added = Samples(columns)
        if added.chunks:
            self._sealed = len(self) + added._sealed
            self.chunks += added.chunks
            self._starts += added._starts

    def delete(self, first: int, last: int) -> None:
        """Remove the samples in a range."""
        spans = [*self._spans(first, last)]
        if not spans:
            return
        count = len(self) - sum(stop - start for _, start, stop in spans)
        kept = []
        for number, start, stop in spans:
            times, values = self.chunks[number]
            if stop - start < len(times):
                kept.append((times[:start] + times[stop:], values[:start] + values[stop:]))
        changed = slice(spans[0][0], spans[-1][0] + 1)
        self._unshare_lists()
        self.chunks[changed] = kept
        self._starts[changed] = [times[0] for times, _ in kept]
        self._sealed = count - len(self.chunks[-1][0]) if self.chunks else 0
        if self.chunks and changed.start == len(self.chunks):  # an earlier chunk is now open to appends
            self._unshare_chunk(-1)


def _measure(chunks: list[Columns]) -> int:
    return sum(getsizeof(chunk) + measure_objects(chunk) + NUMBER_BYTES for chunk in chunks)
