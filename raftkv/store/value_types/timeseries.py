"""The time series type. Its RDB encoding is raftkv's own: a module value whose only field is the packed series."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, ClassVar, Final

from raftkv.fast.plain_accounting import measure_objects
from raftkv.store.pages import PagerIfFull
from raftkv.store.pieces import LARGE_BYTES, Joining, LongPart, Part
from raftkv.store.rdb.footer import with_footer
from raftkv.store.rdb.primitives import (
    MODULE,
    MODULE_END,
    MODULE_STRING,
    PLAIN_STRING,
    ReadElements,
    Reader,
    length,
    module_id,
    write_string,
)
from raftkv.store.timeseries.samples import SAMPLE_BYTES, TIMESTAMP_MAX, Samples
from raftkv.store.timeseries.series import TimeSeries, pack_columns, packed_layout, unpack_columns
from raftkv.store.value_types.base import BYTES_OVERHEAD, PayloadError, ValueIndexes, ValueType
from raftkv.store.value_types.registry import register
from raftkv.util.undo import UndoLog
from raftkv.versions import V8, V10, V11

_MODULE_NAME: Final = "raftkv-ts"
_CLUSTER_VERSIONS: Final = {1: V8, 2: V10, 3: V11}
"""The cluster version that each layout of the packed form needs. The layout is also the module's encoding number."""
_PARTIAL_SNAPSHOT_VERSION: Final = 7
PART_SAMPLES: Final = 65_536
"""The samples that an import sends with one command."""
_EMPTY_BYTES: Final = 600
_RULE_BYTES: Final = 150


def _read(reader: Reader, layout: int = 1) -> Iterator[bytes]:
    if reader.length() != MODULE_STRING:
        raise reader.error_here("a module value is not a time series")
    packed = reader.string()
    reader.skip_module_fields()
    try:
        is_valid = TimeSeries.unpack(packed).is_valid() and packed_layout(packed) <= layout
    except ValueError:
        is_valid = False
    if not is_valid:
        raise reader.error_here("a time series is malformed")
    yield packed


LATER_READERS: Final[dict[int, ReadElements]] = {
    module_id(_MODULE_NAME, layout): partial(_read, layout=layout) for layout in _CLUSTER_VERSIONS if layout > 1
}
"""For imports, and for RESTORE from the cluster version of each layout on."""


def _module_value(packed: Part, layout: int) -> Iterator[bytes]:
    yield length(module_id(_MODULE_NAME, layout)) + length(MODULE_STRING)
    yield from write_string(packed)
    yield length(MODULE_END)


class TimeSeriesType(ValueType[TimeSeries]):
    """The value type of time series. Generic code sees a series as a single element, its packed form, because no
    sequence of commands on one key could recreate its compaction rules. For an import, the packed form of a long series
    has only the first samples, and each further element is a pair of packed columns.
    """

    name = "TSDB-TYPE"
    has_links = True
    command_group = "timeseries"
    value_class = TimeSeries
    eventual_refusal = "time series"
    number = 10
    snapshot_version = 5
    spill_length_max = 250_000
    length_per_work_unit = 4096
    rdb_type = MODULE
    module_readers: ClassVar[Mapping[int, ReadElements]] = {module_id(_MODULE_NAME, 1): _read}
    module_advice = "raftkv reads RedisTimeSeries' encodings 0 to 9: copy these keys with TS.RANGE and TS.MADD"
    restore_version = V8

    def snapshot_version_of(self, value: TimeSeries, /) -> int:
        return _PARTIAL_SNAPSHOT_VERSION if value.has_partial_buckets else self.snapshot_version

    def cluster_version_of(self, value: TimeSeries, /) -> int:
        return _CLUSTER_VERSIONS[value.layout]

    def clone(self, value: TimeSeries, /) -> TimeSeries:
        return value.clone()

    def save(self, value: TimeSeries, log: UndoLog, /) -> bool:
        return value.save(log)

    def linked_keys(self, value: TimeSeries, /) -> list[bytes]:
        destinations = [rule.destination for rule in value.rules]
        return destinations if value.source is None else [value.source, *destinations]

    def index(self, indexes: ValueIndexes, key: bytes, value: TimeSeries, /) -> None:
        indexes.index_labels(key, value.settings.labels)
        indexes.sweep_labels(2)  # more than one, so that stale entries cannot accumulate

    def encoding(self, _value: TimeSeries, /) -> bytes:
        return b"raw"

    def pack(self, value: TimeSeries, /) -> bytes:
        return value.pack()

    def unpack(self, raw: bytes, /) -> TimeSeries:
        return TimeSeries.unpack(raw)

    def is_large(self, value: TimeSeries, large_bytes: float = LARGE_BYTES, /) -> bool:
        return _EMPTY_BYTES + SAMPLE_BYTES * len(value) > large_bytes

    def split(self, value: TimeSeries, /) -> Iterator[bytes]:
        return value.split()

    def join(self) -> Joining[TimeSeries]:
        return TimeSeries.join()

    def pageable(self, value: TimeSeries, /) -> TimeSeries:
        return value

    def paged_bytes(self, value: TimeSeries, /) -> int:
        return value.paged_bytes

    def join_paged(self, pager_if_full: PagerIfFull, /) -> Joining[TimeSeries]:
        return TimeSeries.join(pager_if_full)

    def digest_parts(self, value: TimeSeries, /) -> list[Part]:
        return [self._packed(value)]

    def _packed(self, value: TimeSeries) -> Part:
        is_long = self.is_large(value) and value.packed_size() > LARGE_BYTES
        return LongPart(value.packed_size(), value.split) if is_long else value.pack()

    def element_bytes(self, value: TimeSeries, /) -> int:
        labels = sum(2 * BYTES_OVERHEAD + len(name) + len(text) for name, text in value.settings.labels)
        return _EMPTY_BYTES + labels + _rule_bytes(value) + SAMPLE_BYTES * len(value)

    def measure_memory(self, value: TimeSeries, _samples: int, /) -> int:
        # The label index accounts for the labels, since it keeps them while the series is cold.
        return measure_objects((value, value.settings)) + _rule_bytes(value) + value.samples.memory

    def elements(self, value: TimeSeries, /) -> list[bytes]:
        return [value.pack()]

    def command_elements(self, value: TimeSeries, /) -> list[Any]:
        if len(value) <= PART_SAMPLES:
            return self.elements(value)
        times, values = value.samples.between(0, TIMESTAMP_MAX)
        parts = [
            (times[at : at + PART_SAMPLES], values[at : at + PART_SAMPLES]) for at in range(0, len(times), PART_SAMPLES)
        ]
        head = TimeSeries(value.settings, Samples(parts[0]))
        head.source, head.rules = value.source, value.rules
        return [head.pack(), *map(pack_columns, parts[1:])]

    def from_elements(self, elements: list[Any], /) -> TimeSeries:
        try:
            series = TimeSeries.unpack(elements[0])
        except ValueError as error:
            raise PayloadError("the payload holds a malformed time series") from error
        for element in elements:
            if type(element) is tuple:
                series.samples.extend(unpack_columns(*element))
        return series

    def add_commands(self, key: bytes, elements: list[Any], /) -> list[list[bytes]]:
        head = [_restore(key, elements[0], None)] if type(elements[0]) is bytes else []
        return head + [[b"TS.LOADCHUNK", key, *element] for element in elements if type(element) is tuple]

    def replace_command(self, key: bytes, elements: list[Any], expire_at_ms: int | None, /) -> list[bytes] | None:
        """Return a RESTORE, which leaves the key alone on a server that cannot load the payload."""
        return _restore(key, elements[0], expire_at_ms) if len(elements) == 1 else None

    def format_element(self, element: bytes, _text: Callable[[bytes], str], /) -> str:
        return repr(TimeSeries.unpack(element))

    def write_rdb(self, value: TimeSeries, /) -> Iterator[bytes]:
        return _module_value(self._packed(value), value.layout)

    def without_module(self, value: TimeSeries, /) -> tuple[int, Iterator[bytes]]:
        return PLAIN_STRING, write_string(self._packed(value))


def _restore(key: bytes, packed: bytes, expire_at_ms: int | None) -> list[bytes]:
    payload = with_footer(b"".join([bytes([MODULE]), *_module_value(packed, packed_layout(packed))]))
    return [b"RESTORE", key, b"%d" % (expire_at_ms or 0), payload, b"REPLACE", b"ABSTTL"]


def _rule_bytes(series: TimeSeries) -> int:
    return sum(_RULE_BYTES + len(rule.destination) for rule in series.rules)


TIME_SERIES: Final = register(TimeSeriesType())
