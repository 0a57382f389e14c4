"""Parses the arguments that the time series commands share."""

from __future__ import annotations

import math
import re
from collections.abc import Container, Iterator
from typing import Any, Final, get_args

from raftkv.commands.args import parse_float, parse_int, printable_arg
from raftkv.commands.registry import Argv, Context
from raftkv.errors import CommandError, LimitError
from raftkv.store.timeseries.aggregation import AGGREGATORS
from raftkv.store.timeseries.ranges import RangeQuery
from raftkv.store.timeseries.samples import TIMESTAMP_MAX
from raftkv.store.timeseries.series import LABEL_BYTES_MAX, LABELS_MAX, Labels, Policy, TimeSeries

LISTED_TIMESTAMPS_MAX: Final = 128
AGGREGATORS_MAX: Final = 16

POLICIES: Final = "BLOCK | FIRST | LAST | MIN | MAX | SUM"
SETTINGS_SYNTAX: Final = (
    "[RETENTION retention] [ENCODING <COMPRESSED | UNCOMPRESSED>] [CHUNK_SIZE size] "
    f"[DUPLICATE_POLICY <{POLICIES}>] [IGNORE max-time-diff max-value-diff] [LABELS [label text ...]]"
)
RANGE_SYNTAX: Final = (
    "from to [LATEST] [FILTER_BY_TS ts [ts ...]] [FILTER_BY_VALUE min max] [COUNT count] "
    "[[ALIGN align] AGGREGATION aggregators duration [BUCKETTIMESTAMP <START | MID | END>] [EMPTY]]"
)
RANGE_OPTIONS: Final = frozenset(
    b"LATEST FILTER_BY_TS FILTER_BY_VALUE COUNT ALIGN AGGREGATION BUCKETTIMESTAMP EMPTY".split()
)
_SETTING_OPTIONS: Final = frozenset(
    b"RETENTION ENCODING UNCOMPRESSED CHUNK_SIZE DUPLICATE_POLICY ON_DUPLICATE IGNORE TIMESTAMP".split()
)
_PLAIN_TIMESTAMP: Final = re.compile(rb"[1-9][0-9]{0,17}")
_PLAIN_VALUE: Final = re.compile(rb"-?[0-9]{1,30}(?:\.[0-9]{1,30})?")
_REPORTED_HALVES: Final = {b"-": 0, b"START": 0, b"LOW": 0, b"~": 1, b"MID": 1, b"+": 2, b"END": 2, b"HIGH": 2}


def error(message: str, kind: type[CommandError] = CommandError) -> CommandError:
    """Return an error with the prefix that RedisTimeSeries uses."""
    return kind(f"TSDB: {message}")


def existing_series(ctx: Context, key: bytes) -> TimeSeries:
    """Return the series at ``key``. Raises CommandError if there is none."""
    series: TimeSeries | None = ctx.db.typed(key, TimeSeries)
    if series is None:
        raise error("the key does not exist")
    return series


class Words:
    """A cursor over the options of a command."""

    __slots__ = ("argv", "at")

    def __init__(self, argv: Argv, at: int) -> None:
        self.argv, self.at = argv, at

    def __bool__(self) -> bool:
        return self.at < len(self.argv)

    def take(self) -> bytes:
        """Consume one argument."""
        if not self:
            raise error(f"an argument is missing after '{printable_arg(self.argv[-1])}'")
        self.at += 1
        return self.argv[self.at - 1]

    def take_until(self, keywords: Container[bytes]) -> list[bytes]:
        """Consume the arguments before the next keyword."""
        start = self.at
        while self and self.argv[self.at].upper() not in keywords:
            self.at += 1
        return self.argv[start : self.at]

    def unknown(self) -> CommandError:
        """Return the error for the argument that was consumed last."""
        return error(f"unknown or unsupported argument '{printable_arg(self.argv[self.at - 1])}'")


def parse_timestamp(raw: bytes, now_ms: int) -> int:
    """Parse the timestamp of a sample, in which ``*`` stands for ``now_ms``."""
    if raw == b"*":
        return min(now_ms, TIMESTAMP_MAX)
    return parse_int(raw, "TSDB: invalid timestamp, must be a nonnegative integer", low=0)


def parse_value(raw: bytes) -> float:
    """Parse the value of a sample: a finite number, or NaN for a missing measurement."""
    if len(raw) <= 4 and raw.lower() in {b"nan", b"-nan", b"+nan"}:
        return math.nan
    value = parse_float(raw, "TSDB: invalid value")
    if math.isinf(value):
        raise error("invalid value")
    return value


def parse_plain_samples(timestamps: Argv, values: Argv) -> Iterator[tuple[int, float]] | None:
    """Parse many samples at once, or return None unless all are short decimals, which cannot be out of range."""
    if not all(map(_PLAIN_TIMESTAMP.fullmatch, set(timestamps))) or not all(map(_PLAIN_VALUE.fullmatch, values)):
        return None
    return zip(map(int, timestamps), map(float, values), strict=True)


def parse_bounds(first: bytes, last: bytes) -> tuple[int, int]:
    """Parse the ends of a range of timestamps."""
    return (
        0 if first == b"-" else parse_int(first, "TSDB: wrong fromTimestamp", low=0),
        TIMESTAMP_MAX if last == b"+" else parse_int(last, "TSDB: wrong toTimestamp", low=0),
    )


def parse_aggregator(raw: bytes) -> str:
    """Parse the name of one aggregator."""
    name = raw.lower().decode("latin-1")
    if name not in AGGREGATORS:
        raise error("Unknown aggregation type")
    return name


def parse_duration(raw: bytes) -> int:
    """Parse the duration of a bucket."""
    return parse_int(raw, "TSDB: bucketDuration must be greater than zero", low=1)


# ------------------------------------------------------------------ settings
def parse_settings(argv: Argv, at: int, extra: bytes | None = None) -> tuple[dict[str, Any], bytes | None]:
    """Parse ``argv[at:]`` into fields of ``Settings``, and the argument of the command's own option ``extra``."""
    words, extra_value = Words(argv, at), None
    fields: dict[str, Any] = {}
    while words:
        option = words.take().upper()
        if option == extra:
            extra_value = words.take()
        elif option == b"RETENTION":
            fields["retention_ms"] = parse_int(words.take(), "TSDB: Couldn't parse RETENTION", low=0)
        elif option in {b"ENCODING", b"COMPRESSED", b"UNCOMPRESSED"}:
            fields["compressed"] = _is_compressed(words.take().upper() if option == b"ENCODING" else option)
        elif option == b"CHUNK_SIZE":
            fields["chunk_size"] = _parse_chunk_size(words.take())
        elif option == b"DUPLICATE_POLICY":
            fields["duplicate_policy"] = parse_policy(words.take())
        elif option == b"IGNORE":
            fields["ignore_ms"], fields["ignore_difference"] = _parse_ignore(words.take(), words.take())
        elif option == b"LABELS":
            fields["labels"] = _parse_labels(words)
        else:
            raise words.unknown()
    return fields, extra_value


def parse_policy(raw: bytes) -> str:
    """Parse a duplicate policy."""
    policy = raw.lower().decode("latin-1")
    if policy not in get_args(Policy):
        raise error("Unknown DUPLICATE_POLICY")
    return policy


def _is_compressed(encoding: bytes) -> bool:
    if encoding not in {b"COMPRESSED", b"UNCOMPRESSED"}:
        raise error("unknown ENCODING parameter")
    return encoding == b"COMPRESSED"


def _parse_chunk_size(raw: bytes) -> int:
    message = "TSDB: CHUNK_SIZE value must be a multiple of 8 in the range [48 .. 1048576]"
    size = parse_int(raw, message, low=48, high=1 << 20)
    if size % 8:
        raise CommandError(message)
    return size


def _parse_ignore(time: bytes, value: bytes) -> tuple[int, float]:
    message = "TSDB: Couldn't parse IGNORE, which takes two nonnegative numbers"
    difference = parse_float(value, message)
    if not 0 <= difference < math.inf:
        raise CommandError(message)
    return parse_int(time, message, low=0), difference


def _parse_labels(words: Words) -> Labels:
    """Parse label pairs up to the next upper-case option, since older clients send options after the labels."""
    labels: dict[bytes, bytes] = {}
    while words and words.argv[words.at] not in _SETTING_OPTIONS:
        name, value = words.take(), words.take()
        if not name or not value or name in labels or any(mark in value for mark in b"(),"):
            raise error(
                "Couldn't parse LABELS: names must be distinct, and values non-empty and without '(', ')' or ','"
            )
        if len(labels) == LABELS_MAX or max(len(name), len(value)) > LABEL_BYTES_MAX:
            raise error(
                f"a series can have {LABELS_MAX} labels, with names and values of up to {LABEL_BYTES_MAX} bytes",
                LimitError,
            )
        labels[name] = value
    return tuple(labels.items())


# ------------------------------------------------------------------ ranges
class RangeParser:
    """Builds a range query from its bounds and from options, which may be mixed with those of TS.MRANGE."""

    def __init__(self, words: Words, keywords: Container[bytes], *, reverse: bool) -> None:
        self._words, self._keywords = words, keywords
        self._bounds = words.take(), words.take()
        self._query = RangeQuery(*parse_bounds(*self._bounds), reverse=reverse)
        self._needs_aggregation = b""

    def parse_option(self, option: bytes) -> None:
        """Consume the arguments of ``option``, which was the last word."""
        query, words = self._query, self._words
        if option == b"LATEST":
            query.latest = True
        elif option == b"COUNT":
            query.count = parse_int(words.take(), "TSDB: Invalid COUNT value", low=1)
        elif option == b"FILTER_BY_TS":
            query.timestamps = _parse_timestamps(words.take_until(self._keywords))
        elif option == b"FILTER_BY_VALUE":
            low = parse_float(words.take(), "TSDB: Couldn't parse MIN")
            query.value_range = low, parse_float(words.take(), "TSDB: Couldn't parse MAX")
        elif option == b"AGGREGATION":
            names = words.take().split(b",", AGGREGATORS_MAX)
            if len(names) > AGGREGATORS_MAX:
                raise error(f"a query can have at most {AGGREGATORS_MAX} aggregators", LimitError)
            query.aggregators, query.duration = tuple(map(parse_aggregator, names)), parse_duration(words.take())
        else:
            self._parse_bucket_option(option)
            self._needs_aggregation = option

    def _parse_bucket_option(self, option: bytes) -> None:
        if option == b"EMPTY":
            self._query.empty = True
        elif option == b"ALIGN":
            self._query.alignment = self._parse_alignment(self._words.take())
        elif option != b"BUCKETTIMESTAMP":
            raise self._words.unknown()
        elif (halves := _REPORTED_HALVES.get(self._words.take().upper())) is not None:
            self._query.reported_halves = halves
        else:
            raise error("unknown BUCKETTIMESTAMP parameter")

    def _parse_alignment(self, raw: bytes) -> int:
        if raw.lower() in {b"-", b"start"}:
            if self._bounds[0] == b"-":
                raise error("start alignment can only be used with explicit start timestamp")
            return self._query.first
        if raw.lower() in {b"+", b"end"}:
            if self._bounds[1] == b"+":
                raise error("end alignment can only be used with explicit end timestamp")
            return self._query.last
        return parse_int(raw, "TSDB: unknown ALIGN parameter", low=0)

    def finish(self) -> RangeQuery:
        """Return the query, once all options are parsed."""
        if self._needs_aggregation and not self._query.aggregators:
            raise error(f"{self._needs_aggregation.decode()} parameter can only be used with AGGREGATION")
        return self._query


def _parse_timestamps(listed: list[bytes]) -> list[int]:
    if not 0 < len(listed) <= LISTED_TIMESTAMPS_MAX:
        raise error(f"FILTER_BY_TS takes 1 to {LISTED_TIMESTAMPS_MAX} timestamps")
    return sorted({parse_int(raw, "TSDB: FILTER_BY_TS takes nonnegative integers", low=0) for raw in listed})
