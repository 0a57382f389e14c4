"""A time series: its samples and settings, retention, and its packed form.

Retention counts back from the newest sample. Older samples are hidden at once, and removed in batches. A series with
compaction rules also keeps the hidden samples of any bucket that can still change, so that buckets are always computed
from complete data.
"""

from __future__ import annotations

import math
import sys
from array import array
from collections.abc import Iterable, Iterator
from itertools import chain
from operator import lt
from typing import Annotated, Any, Final, Literal, TypeAlias, TypeVar

import msgspec
from msgspec import Meta, Raw
from msgspec.structs import astuple

from raftkv.serialization import encode_msgpack
from raftkv.store.pages import Pager, PagerIfFull
from raftkv.store.parts import little_endian
from raftkv.store.pieces import Joining
from raftkv.store.timeseries.aggregation import AGGREGATORS, bucket_start
from raftkv.store.timeseries.paged_column import PagedColumn
from raftkv.store.timeseries.partial_bucket import NAN_COUNTERS, PartialBucket
from raftkv.store.timeseries.samples import CHUNK_SAMPLES, SAMPLE_BYTES, TIMESTAMP_MAX, Columns, Samples
from raftkv.util.undo import Journaled, UndoLog

T = TypeVar("T")

LABELS_MAX: Final = 256
LABEL_BYTES_MAX: Final = 4096
RULES_MAX: Final = 32
_TRIM_SHARE: Final = 16
"""Hidden samples are removed once they span this fraction of the retention period."""

Policy: TypeAlias = Literal["block", "first", "last", "min", "max", "sum"]
_Time: TypeAlias = Annotated[int, Meta(ge=0, le=TIMESTAMP_MAX)]
_LabelText: TypeAlias = Annotated[bytes, Meta(min_length=1, max_length=LABEL_BYTES_MAX)]
Labels: TypeAlias = tuple[tuple[_LabelText, _LabelText], ...]
"""Names and values, in the order in which they were given."""


class Settings(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """What TS.CREATE and TS.ALTER set. The fields and their order are part of the packed form."""

    labels: Annotated[Labels, Meta(max_length=LABELS_MAX)] = ()
    retention_ms: _Time = 0
    duplicate_policy: Policy = "block"
    ignore_ms: _Time = 0
    ignore_difference: Annotated[float, Meta(ge=0)] = 0.0
    chunk_size: _Time = 4096
    compressed: bool = True
    """This and ``chunk_size`` are only reported back."""


class Rule(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """A compaction rule (:mod:`raftkv.store.timeseries.compaction`). It is part of the packed form."""

    destination: bytes
    aggregator: str
    duration: Annotated[int, Meta(ge=1, le=TIMESTAMP_MAX)]
    alignment: _Time
    partial: PartialBucket | None = None
    """What Redis had aggregated of the open bucket when the series was imported. It is packed only if it is set."""

    def bucket(self, timestamp: int) -> int:
        """Return the start of the bucket that holds ``timestamp``."""
        return bucket_start(timestamp, self.duration, self.alignment)


class _Packed(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """Unknown fields are errors at every level: skipping one recurses, and could fail on some replicas only."""

    settings: Settings
    source: bytes | None
    rules: Annotated[tuple[Rule, ...], Meta(max_length=RULES_MAX)]
    times: bytes
    values: bytes


class _PackedSettings(msgspec.Struct, array_like=True):
    settings: Settings


class _PackedRules(msgspec.Struct, array_like=True):
    settings: Raw
    source: Raw
    rules: tuple[tuple[Raw, ...], ...]


class TimeSeries(Journaled):
    """The value of a time series key. It may be empty. Its ``len`` includes hidden samples."""

    __slots__ = ("rules", "samples", "settings", "source", "tail")

    def __init__(self, settings: Settings, samples: Samples | None = None) -> None:
        super().__init__()
        self.settings = settings
        self.samples = Samples() if samples is None else samples
        self.rules: tuple[Rule, ...] = ()
        self.source: bytes | None = None
        """The key of the series whose rule writes to this one."""
        self.tail: tuple[array[int], array[float], int] | None = None
        """The last chunk, and the highest timestamp for which a new newest sample needs nothing but appending to that
        chunk. This is a cache, which ``fast/timeseries.c`` reads too. Any other change must reset it to None.
        """

    def __len__(self) -> int:
        return len(self.samples)

    def __eq__(self, other: object) -> bool:
        return type(other) is TimeSeries and self.pack() == other.pack()

    __hash__ = None  # type: ignore[assignment]  # a series is mutable

    def __repr__(self) -> str:
        return f"<TimeSeries of {len(self)} samples, the newest {self.samples.newest()}>"

    @property
    def oldest_visible(self) -> int:
        """The lowest timestamp within the retention period."""
        newest, retention_ms = self.samples.newest(), self.settings.retention_ms
        return max(newest[0] - retention_ms, 0) if retention_ms and newest is not None else 0

    @property
    def has_partial_buckets(self) -> bool:
        """Whether a rule holds a bucket that Redis began."""
        return any(rule.partial is not None for rule in self.rules)

    @property
    def layout(self) -> int:
        """The number of the first layout of the packed form that can hold this series."""
        return _layout(rule.aggregator for rule in self.rules if rule.partial is not None)

    def trim(self) -> None:
        """Remove the hidden samples that no rule needs."""
        horizon = visible = self.oldest_visible
        for rule in self.rules:
            start = rule.bucket(visible)
            if rule.aggregator == "twa":  # a change affects the previous sample's bucket, which has a neighbour too
                start = self._previous(rule.bucket(self._previous(visible)))
            horizon = min(horizon, start)
        self.samples.delete(0, horizon - 1)
        self.tail = None

    def _previous(self, timestamp: int) -> int:
        found = self.samples.before(timestamp)
        return timestamp if found is None else found[0]

    def finish_write(self) -> None:
        """Trim the series if that is due, and renew :attr:`tail`. The series must not be empty."""
        chunks, settings = self.samples.chunks, self.settings
        newest, limit = chunks[-1][0][-1], TIMESTAMP_MAX
        if retention_ms := settings.retention_ms:
            span = retention_ms + retention_ms // _TRIM_SHARE + max((rule.duration for rule in self.rules), default=0)
            if newest > chunks[0][0][0] + span:
                self.trim()
            limit = min(limit, chunks[0][0][0] + span)
        for rule in self.rules:
            limit = min(limit, rule.bucket(newest) + rule.duration - 1)
        self.tail = None if settings.ignore_ms and settings.duplicate_policy == "last" else (*chunks[-1], limit)

    def save(self, log: UndoLog) -> bool:
        self.samples.save(log)
        return super().save(log)

    def stop_logging(self) -> None:
        self.samples.stop_logging()
        super().stop_logging()

    def copy(self) -> TimeSeries:
        """Return a copy without compaction rules, as COPY makes it."""
        return TimeSeries(self.settings, self.samples.copy(self.oldest_visible))

    def clone(self) -> TimeSeries:
        """Return a copy with the rules and the hidden samples."""
        series = TimeSeries(self.settings, self.samples.copy(0))
        series.source, series.rules = self.source, self.rules
        return series

    @property
    def paged_length(self) -> int:
        return self.samples.paged_length

    @property
    def paged_bytes(self) -> int:
        return SAMPLE_BYTES * self.samples.paged_length

    def fixed_bytes(self) -> int:
        return self.samples.fixed_bytes()

    def page_out(self, pager: Pager, wanted: int) -> int:
        return self.samples.page_out(pager, wanted)

    def page_in(self) -> None:
        self.samples.page_in()

    def pack(self) -> bytes:
        """Serialize the series as MessagePack, with the samples as two little-endian columns."""
        return self._pack(*pack_columns(self.samples.between(0, TIMESTAMP_MAX)))

    def _pack(self, times: bytes, values: bytes) -> bytes:
        rules = [rule if rule.partial is not None else astuple(rule)[:-1] for rule in self.rules]
        return encode_msgpack((self.settings, self.source, rules, times, values))

    def packed_size(self) -> int:
        column = len(self) * SAMPLE_BYTES // 2
        return len(next(self.split())) + 2 * (len(_binary_header(column)) + column)

    def split(self) -> Iterator[bytes]:
        """Yield :meth:`pack` in pieces: all but the columns, and for each column its header, chunks and an empty piece."""
        yield self._pack(b"", b"").removesuffix(2 * _binary_header(0))
        for column in (self.samples.column(0), self.samples.column(1)):
            yield _binary_header(len(self) * SAMPLE_BYTES // 2)
            yield from map(little_endian, column)
            yield b""

    @classmethod
    def join(cls, pager_if_full: PagerIfFull = lambda _size: None) -> Joining[TimeSeries]:
        """Build a series from the output of :meth:`split`."""
        series = cls.unpack((yield) + 2 * _binary_header(0))
        header = yield
        pager = pager_if_full(2 * int.from_bytes(header[1:]))
        times = yield from _join_column("q", pager)
        yield
        values = yield from _join_column("d", pager)
        series.samples = Samples.of_chunks([*zip(times, values, strict=True)])
        if header != _binary_header(len(series) * SAMPLE_BYTES // 2) or len(series) != sum(map(len, values)):
            raise ValueError("a time series is malformed")
        return series

    @classmethod
    def unpack(cls, raw: bytes) -> TimeSeries:
        """Deserialize the output of :meth:`pack`. Raises ValueError if it is malformed."""
        packed = _decode(raw, _Packed)
        for rule in packed.rules:
            if rule.aggregator not in AGGREGATORS or not (rule.partial is None or rule.partial.suits(rule.aggregator)):
                raise ValueError("a time series is malformed")
        series = cls(packed.settings, Samples(unpack_columns(packed.times, packed.values)))
        series.source, series.rules = packed.source, packed.rules
        return series

    def is_valid(self) -> bool:
        """Return whether a series that was unpacked from a client's data could have been built by commands."""
        times, _ = self.samples.between(0, TIMESTAMP_MAX)
        labels = self.settings.labels
        return (
            len(times) == len(self)
            and ascends_from(-1, times)
            and len(dict(labels)) == len(labels)
            and len({rule.destination for rule in self.rules}) == len(self.rules)
            and (self.source is None or not self.rules)
            and math.isfinite(self.settings.ignore_difference)
        )


def _join_column(typecode: str, pager: Pager | None) -> Joining[list[Any]]:
    """Return the chunks of one column, which are paged if there is a ``pager``."""
    chunks, rest, piece = list[Any](), array(typecode), None
    length = CHUNK_SAMPLES if pager is None else max(pager.page_bytes // rest.itemsize, 1)
    while piece != b"":
        rest.frombytes(piece := (yield))
        while len(rest) >= (length if piece else 1):
            chunk, rest = rest[:length], rest[length:]
            _swap_if_big_endian(chunk)
            chunks.append(chunk if pager is None else PagedColumn(pager, chunk))
    return chunks


def _binary_header(size: int) -> bytes:
    """Return what precedes a byte string in MessagePack."""
    code, width = (0xC4, 1) if size < 1 << 8 else (0xC5, 2) if size < 1 << 16 else (0xC6, 4)
    return bytes([code]) + size.to_bytes(width)


def ascends_from(before: int, times: array[int]) -> bool:
    """Return whether each timestamp is higher than the one before it, and the first is higher than ``before``."""
    return all(map(lt, chain((before,), times), times))


def pack_columns(columns: Columns) -> tuple[bytes, bytes]:
    """Serialize timestamps and values as little-endian numbers. The arrays must not be used afterwards."""
    _swap_if_big_endian(*columns)
    return columns[0].tobytes(), columns[1].tobytes()


def unpack_columns(times: bytes, values: bytes) -> Columns:
    """Deserialize the output of :func:`pack_columns`. Raises ValueError if it is malformed."""
    if len(times) != len(values):
        raise ValueError("a time series is malformed")
    columns = array("q", times), array("d", values)
    _swap_if_big_endian(*columns)
    return columns


def packed_labels(raw: bytes) -> Labels:
    """Return the labels of a packed series, without unpacking its samples."""
    return _decode(raw, _PackedSettings).settings.labels


def packed_destinations(raw: bytes) -> list[bytes]:
    """Return the destinations of the rules of a packed series, without unpacking its samples."""
    return [_decode(bytes(rule[0]), bytes) for rule in _decode(raw, _PackedRules).rules]


def packed_layout(raw: bytes) -> int:
    """Return the layout of a packed series, which must be well-formed, without unpacking its samples."""
    rules = _decode(raw, _PackedRules).rules
    return _layout(_decode(bytes(rule[1]), str) for rule in rules if len(rule) == len(Rule.__struct_fields__))


def _layout(aggregators: Iterable[str]) -> int:
    """Return the layout for the aggregators of the rules that have the field ``partial``.

    Layout 2 added that field, and layout 3 allows it with the aggregators that count NaN.
    """
    return max((3 if name in NAN_COUNTERS else 2 for name in aggregators), default=1)


def _decode(raw: bytes, form: type[T]) -> T:
    try:
        return msgspec.msgpack.decode(raw, type=form)
    except (msgspec.DecodeError, RecursionError) as error:
        raise ValueError("a time series is malformed") from error


def _swap_if_big_endian(*columns: array[Any]) -> None:
    for column in columns if sys.byteorder == "big" else ():
        column.byteswap()
