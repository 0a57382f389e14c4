"""Reads the values of RedisTimeSeries (module type TSDB-TYPE), as the elements of the time series type."""

from __future__ import annotations

import math
import sys
from array import array
from collections.abc import Iterator
from functools import partial
from typing import Any, Final, NamedTuple

from raftkv.store.rdb.modules import gorilla
from raftkv.store.rdb.modules.fields import Fields
from raftkv.store.rdb.primitives import ReadElements, Reader, module_id
from raftkv.store.timeseries.partial_bucket import NAN_COUNTERS, PartialBucket
from raftkv.store.timeseries.samples import SAMPLE_BYTES, TIMESTAMP_MAX, Columns, Samples
from raftkv.store.timeseries.series import (
    LABELS_MAX,
    RULES_MAX,
    Policy,
    Rule,
    Settings,
    TimeSeries,
    ascends_from,
    pack_columns,
    unpack_columns,
)
from raftkv.store.value_types.timeseries import PART_SAMPLES

# The encoding versions, named after what each added.
_OPTIONS, _CHUNKS, _POLICY, _OVERFLOW, _REPLICA_OF, _ALIGNMENT, _EMPTY_LAST, _IGNORE, _NAN = range(1, 10)
_POLICIES: Final[tuple[Policy, ...]] = ("block", "block", "last", "first", "min", "max", "sum")
"""The first stands for the server's setting, which the file does not hold."""
_AGGREGATORS: Final = dict(
    enumerate(
        ["min", "max", "sum", "avg", "count", "first", "last", "range", "std.p", "std.s", "var.p", "var.s", "twa"], 1
    )
)
_NAN_AGGREGATORS: Final = _AGGREGATORS | dict(enumerate(NAN_COUNTERS, 14))
_UNCOMPRESSED: Final = 1
_NO_BUCKET: Final = 2**64 - 1
_BEYOND_LIMITS: Final = "time series with more or longer labels, or more rules, than raftkv allows"


class UnlinkedRule(NamedTuple):
    """A rule of RedisTimeSeries 1.2 or earlier, whose destination does not name its source. It has to be created once
    both series exist.
    """

    destination: bytes
    aggregator: bytes
    duration: int


class _UnsupportedError(Exception):
    """The series cannot be imported. The argument is the kind of data to report."""


def _read(reader: Reader, version: int) -> Iterator[Any]:
    fields = Fields(reader, "a time series")
    try:
        series, total = _read_head(fields, version)
    except _UnsupportedError as error:
        fields.leave_out(str(error))
        return
    unlinked = []
    if version < _CHUNKS:
        unlinked = [UnlinkedRule(rule.destination, rule.aggregator.encode(), rule.duration) for rule in series.rules]
        series.rules, total = (), fields.unsigned()
    reader.spend(total)
    batches = _read_chunks(fields, series.settings.compressed) if version >= _CHUNKS else _read_pairs(fields, total)
    parts = _in_parts(fields, batches, total)
    series.samples = Samples(next(parts))
    yield series.pack()
    yield from unlinked
    yield from map(pack_columns, parts)
    fields.end()


def _read_head(fields: Fields, version: int) -> tuple[TimeSeries, int]:
    """Read everything before the samples. Return an empty series, and the declared number of samples."""
    fields.string()  # the key, as it was named when the series was created
    retention_ms = min(fields.unsigned(), TIMESTAMP_MAX)
    chunk_size = fields.unsigned() * (1 if version >= _CHUNKS else SAMPLE_BYTES)
    compressed = version >= _OPTIONS and not fields.unsigned() & _UNCOMPRESSED
    newest, total, policy, source = 0, 0, _POLICIES[0], None
    if version >= _CHUNKS:
        newest, _value, total = fields.unsigned(), fields.double(), fields.unsigned()
        if version >= _POLICY:
            policy = fields.choice(_POLICIES, "duplicate policy")
        source = fields.string() if fields.unsigned() else None
    ignore_ms, ignore_difference = (fields.unsigned(), fields.double()) if version >= _IGNORE else (0, 0.0)
    if (count := fields.unsigned()) > LABELS_MAX:
        raise _UnsupportedError(_BEYOND_LIMITS)
    labels = tuple((fields.string(), fields.string()) for _ in range(count))
    if (count := fields.unsigned()) > RULES_MAX:
        raise _UnsupportedError(_BEYOND_LIMITS)
    series = TimeSeries(Settings(labels, retention_ms, policy, ignore_ms, ignore_difference, chunk_size, compressed))
    series.source = source
    series.rules = tuple(_read_rule(fields, version, newest if total else None) for _ in range(count))
    if source is not None and series.rules:
        fields.reader.report_unsupported("compaction rule of a series that another rule writes to")
        series.rules = ()
    if len(dict(labels)) < len(labels):
        raise _UnsupportedError("time series that has a label twice")
    try:
        is_valid = TimeSeries.unpack(series.pack()).is_valid()
    except ValueError:
        is_valid = False
    if not is_valid:
        raise _UnsupportedError(_BEYOND_LIMITS)
    return series, total


# ------------------------------------------------------------------ compaction rules
def _read_rule(fields: Fields, version: int, newest: int | None) -> Rule:
    destination, duration = fields.string(), fields.unsigned()
    alignment = fields.unsigned() if version >= _ALIGNMENT else 0
    number, start = fields.unsigned(), fields.unsigned()
    has_values = version < _NAN or fields.unsigned()  # false while the bucket has only samples that the rule ignores
    if (aggregator := (_NAN_AGGREGATORS if version >= _NAN else _AGGREGATORS).get(number)) is None:
        raise _UnsupportedError(f"time series with a compaction rule of the unknown aggregator {number}")
    if not duration:
        raise fields.damaged("the buckets of a rule have no duration")
    rule = Rule(destination, aggregator, duration, alignment)
    if aggregator == "twa":
        until, count, numbers = _read_area(fields)
    else:
        until, (count, numbers) = None, _read_aggregate(fields, version, aggregator)
    if newest is None or start not in (_NO_BUCKET, max(rule.bucket(newest), 0)):
        return rule
    if start == _NO_BUCKET or not (count and has_values):
        if start != _NO_BUCKET and aggregator == "twa" and not has_values:
            return rule  # its line begins at a sample of the previous bucket, which a partial bucket cannot express
        bucket = PartialBucket(newest, 0, ())
    elif version >= _NAN and until is not None and start <= until < newest:  # the area ends before a NaN
        bucket = PartialBucket(until, count, numbers)
    else:
        bucket = PartialBucket(newest, count, numbers)
    return Rule(destination, aggregator, duration, alignment, bucket) if bucket.suits(aggregator) else rule


def _read_area(fields: Fields) -> tuple[int, int, tuple[float, ...]]:
    """Like :func:`_read_aggregate` for ``twa``, preceded by the timestamp of the last sample that it has taken."""
    area, until, value = fields.double(), fields.unsigned(), fields.double()
    _start, _stop, began, ended, _is_first, count, _reverse = (fields.unsigned() for _ in range(7))
    return until, count, (area, float(ended - began), value)


def _read_aggregate(fields: Fields, version: int, aggregator: str) -> tuple[int, tuple[float, ...]]:
    """Read the running aggregate of a rule's open bucket, as the count and numbers of a :class:`PartialBucket`."""
    first = fields.double()
    if aggregator in {"min", "max", "range"}:
        lowest = fields.double()
        if version < _ALIGNMENT:  # both extremes were tracked, with a flag for an empty bucket
            return int(fields.string() == b"\0"), (lowest, first)
        numbers = {"min": (lowest, lowest), "max": (first, first), "range": (lowest, first)}[aggregator]
        return int(abs(numbers[0]) < sys.float_info.max), numbers
    if aggregator == "avg":
        count = _whole(fields, fields.double())
        holds_mean = version >= _OVERFLOW and fields.unsigned()
        return count, (first if holds_mean else first / max(count, 1),)
    if aggregator.startswith(("std", "var")):
        squares, count = fields.double(), fields.unsigned()
        mean = first / max(count, 1)
        return count, (mean, max(squares - first * mean, 0.0))
    has_flag = version >= _POLICY and (version < _EMPTY_LAST or aggregator == "first")
    is_empty = has_flag and fields.unsigned()
    return (_whole(fields, first), ()) if aggregator.startswith("count") else (int(not is_empty), (first,))


def _whole(fields: Fields, count: float) -> int:
    if not (math.isfinite(count) and 0 <= count < TIMESTAMP_MAX):
        raise fields.damaged("a rule has an invalid number of samples")
    return int(count)


# ------------------------------------------------------------------ samples
def _read_pairs(fields: Fields, total: int) -> Iterator[Columns]:
    for _ in range(total):
        if (timestamp := fields.unsigned()) > TIMESTAMP_MAX:
            raise fields.damaged("a timestamp is out of range")
        yield array("q", [timestamp]), array("d", [fields.double()])


def _read_chunks(fields: Fields, compressed: bool) -> Iterator[Columns]:
    for _ in range(fields.unsigned()):
        if compressed:
            _size, count, bit_count, value, timestamp, *_ = (fields.unsigned() for _ in range(10))
            data = fields.string()
            if not gorilla.SAMPLE_BITS_MIN * (count - 1) <= bit_count <= 8 * len(data):
                raise fields.damaged(f"a chunk of {len(data)} bytes declares {count} samples")
            yield from gorilla.decode(data, bit_count, count, timestamp, value)
        else:
            _first, count, _size, data = fields.unsigned(), fields.unsigned(), fields.unsigned(), fields.string()
            if SAMPLE_BYTES * count > len(data):
                raise fields.damaged(f"a chunk of {len(data)} bytes declares {count} samples")
            words = array("Q", data[: SAMPLE_BYTES * count])
            yield unpack_columns(words[::2].tobytes(), words[1::2].tobytes())


def _in_parts(fields: Fields, batches: Iterator[Columns], total: int) -> Iterator[Columns]:
    """Check the samples, and yield them in one or more parts of about PART_SAMPLES."""
    times, values = array("q"), array("d")
    newest, seen = -1, 0
    for batch in batches:
        if not batch[0]:
            continue
        if (seen := seen + len(batch[0])) > total:
            break
        if not ascends_from(newest, batch[0]):
            raise fields.damaged("its timestamps do not ascend")
        if len(times) >= PART_SAMPLES:
            yield times, values
            times, values = array("q"), array("d")
        times += batch[0]
        values += batch[1]
        newest = times[-1]
    if seen != total:
        raise fields.damaged(f"it declares {total} samples, which is not what its chunks hold")
    yield times, values


READERS: Final[dict[int, ReadElements]] = {
    module_id("TSDB-TYPE", version): partial(_read, version=version) for version in range(_NAN + 1)
}
