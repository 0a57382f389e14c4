"""A complete sample value type: a series of integers, stored in RDB files as a module value.

A real type differs only in living under ``raftkv/store/value_types`` and registering itself on import.
"""

from __future__ import annotations

import struct
from array import array
from sys import getsizeof
from typing import ClassVar

from raftkv.commands.args import parse_int
from raftkv.store.rdb.primitives import MODULE, MODULE_END, MODULE_STRING, length, module_id
from raftkv.store.value_types.base import PayloadError, ValueType
from raftkv.versions import LATEST

_MODULE_ID = module_id("series-rk", 1)
_POINT = struct.Struct("<q")


class Series:
    def __init__(self, points=()):
        self.points = array("q", points)

    def __len__(self):
        return len(self.points)

    def copy(self):
        return Series(self.points)


def _read(reader):
    if reader.length() != MODULE_STRING or len(raw := reader.string()) % _POINT.size:
        raise reader.error_here("a module value is not a series")
    reader.skip_module_fields()
    return (b"%d" % point for (point,) in _POINT.iter_unpack(raw))


class SeriesType(ValueType[Series]):
    """A series' elements are its points as decimal text."""

    name = command_group = "series"
    value_class = Series
    eventual_refusal = "series: concurrent points have no order"
    number = 200
    snapshot_version = 200
    rdb_type = MODULE
    module_readers: ClassVar = {_MODULE_ID: _read}
    module_advice = "Save the series in encoding 1"
    restore_version = LATEST

    def encoding(self, _value):
        return b"int64"

    def pack(self, value):
        return b"".join(map(_POINT.pack, value.points))

    def unpack(self, raw):
        return Series(point for (point,) in _POINT.iter_unpack(raw))

    def direct_bytes(self, value):
        return _POINT.size * len(value)

    def measure_memory(self, value, _samples):
        return getsizeof(value) + getsizeof(value.points)

    def elements(self, value):
        return [b"%d" % point for point in value.points]

    def from_elements(self, elements):
        if not elements:
            raise PayloadError("the payload holds an empty series")
        return Series(map(int, elements))

    def add_commands(self, key, elements):
        return [[b"SERIES.ADD", key, *elements]]

    def write_rdb(self, value):
        raw = self.pack(value)
        return [length(_MODULE_ID), length(MODULE_STRING), length(len(raw)), raw, length(MODULE_END)]


SERIES = SeriesType()


def series_add(ctx, argv):
    """Handle ``SERIES.ADD key point [point ...]``, and return the new length."""
    points = [parse_int(word) for word in argv[2:]]
    series = ctx.db.typed(argv[1], Series)
    if series is None:
        series = Series()
        ctx.keyspace.mark_used(SERIES)
        ctx.db.set(argv[1], series)
    series.points.extend(points)
    ctx.db.touch(argv[1])
    return len(series)
