"""A value such as a bug could store."""

from __future__ import annotations

from raftkv.fast import ListValue


class CorruptList(ListValue):
    """A list whose element is not a byte string."""

    def __init__(self):
        super().__init__([b"1"])

    def __iter__(self):
        return iter([1])
