"""The samples of a time series, ordered by timestamp, at 16 bytes each.

Samples are held in chunks, so that an insertion or a deletion moves at most one chunk. The chunk boundaries depend on a
replica's history, and no result may reveal them. With tiering, the oldest chunks may be on disk, but never the last.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from itertools import chain
from sys import getsizeof
from typing import Any, Final, TypeAlias

from raftkv.fast.plain_accounting import NUMBER_BYTES, measure_objects
from raftkv.store.pages import PAGE_BYTES, Pager, read_pages
from raftkv.store.timeseries.paged_column import PagedColumn
from raftkv.util.undo import Journaled, UndoLog

Sample: TypeAlias = tuple[int, float]
Columns: TypeAlias = "tuple[array[int], array[float]]"
"""Timestamps in ascending order, and their values."""

CHUNK_SAMPLES: Final = 1024
"""The most samples that are appended to a chunk. ``fast/timeseries.c`` has the same number."""
SAMPLE_BYTES: Final = 16
_PAGED_SAMPLES_MAX: Final = 400_000_000
"""A column of the packed form holds at most 2**29 samples."""
TIMESTAMP_MAX: Final = 2**63 - 1


class Samples(Journaled):
    """A sorted map from timestamps to values. All ranges include both ends.

    In a savepoint, appending logs nothing, because a rollback cuts the last chunk and the lists back to their old
    lengths. Other edits are made to copies of the lists and the chunk, and ``_before`` has the ``id`` of each copy.
    """

    __slots__ = ("_sealed", "_starts", "chunks", "paged_length")

    def __init__(self, columns: Columns | None = None) -> None:
        super().__init__()
        self.paged_length = 0
        self.chunks: list[tuple[Any, Any]] = []
        """Pairs of arrays, or of :class:`PagedColumn`. No chunk is empty. The last may be appended to directly while it has room."""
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
        chunks = self.chunks[self._paged_chunks() :] if self.paged_length else self.chunks
        inner = chunks[1 : -1 : len(chunks) // 16 + 1]
        size = _measure(chunks[:1] + chunks[1:][-1:]) + _measure(inner) * (len(chunks) - 2) // (len(inner) or 1)
        return size + measure_objects((self, self.chunks, self._starts)) + SAMPLE_BYTES * self.paged_length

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

    def may_exceed(self, first: int, last: int, count: int) -> bool:
        """Return False if a range has at most about ``count`` samples. This is quicker than counting them."""
        chunks = bisect_right(self._starts, last) - bisect_right(self._starts, first)
        return chunks * (PAGE_BYTES // SAMPLE_BYTES * 2 if self.paged_length else CHUNK_SAMPLES) > count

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

    def column(self, number: int) -> Iterator[array[Any]]:
        """Return copies of all timestamps (0) or values (1), a chunk at a time. More may be paged out meanwhile."""
        columns, paged = [chunk[number] for chunk in self.chunks], self._paged_chunks()
        records = chain(read_pages(columns[:paged]), columns[paged:])
        return (array("qd"[number], record) for record in records)

    def copy(self, first: int) -> Samples:
        """Return an independent copy of the samples from ``first`` on."""
        copy, paged = Samples(), self._paged_chunks()
        copy.chunks = self.chunks[:paged] + [(times[:], values[:]) for times, values in self.chunks[paged:]]
        copy._starts, copy._sealed, copy.paged_length = self._starts[:], self._sealed, self.paged_length
        copy.delete(0, first - 1)
        return copy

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
        if type(column := chunks[number][0]) is PagedColumn:
            self._put_paged(number, column.pager, timestamp, value)
            return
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
            is_paged = type(times) is PagedColumn
            self.paged_length -= is_paged * (stop - start)
            if stop - start < len(times):
                rest = times[:start] + times[stop:], values[:start] + values[stop:]
                kept.append(_paged(times.pager, rest) if is_paged else rest)
        changed = slice(spans[0][0], spans[-1][0] + 1)
        self._unshare_lists()
        self.chunks[changed] = kept
        self._starts[changed] = [times[0] for times, _ in kept]
        self._sealed = count - len(self.chunks[-1][0]) if self.chunks else 0
        if self.chunks and type(self.chunks[-1][0]) is PagedColumn:
            self.page_in()
        elif self.chunks and changed.start == len(self.chunks):  # an earlier chunk is now open to appends
            self._unshare_chunk(-1)

    # ------------------------------------------------------------ pages
    @classmethod
    def of_chunks(cls, chunks: list[tuple[Any, Any]]) -> Samples:
        """Take chunks that are all arrays, or all paged."""
        samples = cls()
        samples.chunks, samples._starts = chunks, [times[0] for times, _ in chunks]
        samples._sealed = sum([len(times) for times, _ in chunks[:-1]])
        if chunks and type(chunks[0][0]) is PagedColumn:
            samples.paged_length = len(samples)
            samples.page_in()
        return samples

    def _paged_chunks(self) -> int:
        return bisect_left(self.chunks, True, key=lambda chunk: type(chunk[0]) is array) if self.paged_length else 0

    def _put_paged(self, number: int, pager: Pager, timestamp: int, value: float) -> None:
        times, values = (column[:] for column in self.chunks[number])
        start, stop = bisect_left(times, timestamp), bisect_right(times, timestamp)
        times[start:stop], values[start:stop] = array("q", [timestamp]), array("d", [value])
        half = len(times) // 2
        cuts = [slice(half), slice(half, None)] if half * times.itemsize > pager.page_bytes else [slice(None)]
        self._replace(number, number + 1, [_paged(pager, (times[cut], values[cut])) for cut in cuts])
        self._sealed += start == stop

    def _replace(self, start: int, stop: int, chunks: list[tuple[Any, Any]]) -> None:
        """Replace chunks, and count their samples as paged or not. A MemoryError changes nothing."""
        self._unshare_lists()
        starts, length = (
            self._starts,
            self.paged_length + _paged_length(chunks) - _paged_length(self.chunks[start:stop]),
        )
        if (new := [times[0] for times, _ in chunks]) != starts[start:stop]:
            starts = starts.copy()
            starts[start:stop] = new
        self.chunks[start:stop] = chunks
        self._starts, self.paged_length = starts, length

    def fixed_bytes(self) -> int:
        is_full = self.paged_length >= _PAGED_SAMPLES_MAX
        return self.memory if is_full else 3 * PAGE_BYTES + measure_objects((self.chunks, self._starts))

    def page_out(self, pager: Pager, wanted: int) -> int:
        start = stop = self._paged_chunks()
        times, values, paged, freed = array("q"), array("d"), [], 0
        for number in range(start, len(self.chunks) - 1) if self.paged_length < _PAGED_SAMPLES_MAX else ():
            times += self.chunks[number][0]
            values += self.chunks[number][1]
            if len(times) * times.itemsize >= pager.page_bytes:
                paged.append(_paged(pager, (times, values)))
                stop, freed = number + 1, freed + SAMPLE_BYTES * len(times)
                del times[:], values[:]
                if freed >= wanted:
                    break
        self._replace(start, stop, paged)
        return freed

    def page_in(self) -> None:
        times, values = self.chunks[number := self._paged_chunks() - 1]
        self._replace(number, number + 1, [(times[:], values[:])])


def _paged(pager: Pager, columns: Columns) -> tuple[Any, Any]:
    return PagedColumn(pager, columns[0]), PagedColumn(pager, columns[1])


def _paged_length(chunks: list[tuple[Any, Any]]) -> int:
    return sum([len(times) for times, _ in chunks if type(times) is PagedColumn])


def _measure(chunks: list[Columns]) -> int:
    return sum(getsizeof(chunk) + measure_objects(chunk) + NUMBER_BYTES for chunk in chunks)
