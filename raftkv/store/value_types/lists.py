"""The list type."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from itertools import islice
from typing import ClassVar, Final

from raftkv.fast import ListValue
from raftkv.store.rdb.encodings import listpack, ziplist
from raftkv.store.rdb.primitives import ReadElements, Reader, read_packed, read_strings, write_strings
from raftkv.store.value_types.base import ContainerType
from raftkv.store.value_types.registry import register

_ELEMENT_BYTES: Final = 48
_PLAIN_NODE, _PACKED_NODE = 1, 2


def _read_quicklist(reader: Reader) -> Iterator[bytes]:
    for _ in range(reader.length()):
        yield from ziplist(reader.string())


def _read_quicklist2(reader: Reader) -> Iterator[bytes]:
    for _ in range(reader.length()):
        form = reader.length()
        if form not in {_PLAIN_NODE, _PACKED_NODE}:
            raise reader.error_here(f"unknown list node encoding {form}")
        node = reader.string()
        yield from [node] if form == _PLAIN_NODE else listpack(node)


class ListType(ContainerType[ListValue]):
    """A list's elements are byte strings."""

    name = command_group = "list"
    value_class = ListValue
    number = 1
    empty_bytes = 760
    index_bytes = 8
    rdb_type = 1
    rdb_readers: ClassVar[Mapping[int, ReadElements]] = {
        rdb_type: read_strings,
        10: partial(read_packed, ziplist),
        14: _read_quicklist,
        18: _read_quicklist2,
    }

    def encoding(self, _value: ListValue, /) -> bytes:
        return b"quicklist"

    def digest_parts(self, value: ListValue, /) -> Iterable[bytes]:
        return value

    def element_bytes(self, value: ListValue, /) -> int:
        return _ELEMENT_BYTES * len(value) + sum(map(len, value))

    def objects(self, value: ListValue, count: int, /) -> Iterable[bytes]:
        return islice(value, count)

    def elements(self, value: ListValue, /) -> list[bytes]:
        return list(value)

    def add_commands(self, key: bytes, elements: list[bytes], /) -> list[list[bytes]]:
        return [[b"RPUSH", key, *elements]]

    def write_rdb(self, value: ListValue, /) -> Iterator[bytes]:
        return write_strings(value, len(value))


LIST: Final = register(ListType())
