"""The list type."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from itertools import chain, islice
from typing import ClassVar, Final, TypeAlias

from xxhash import xxh3_128

from raftkv.fast import ListValue, pack_parts, unpack_parts
from raftkv.store.paged_list import PagedList
from raftkv.store.pages import PagerIfFull
from raftkv.store.pieces import Joining
from raftkv.store.rdb.encodings import listpack, ziplist
from raftkv.store.rdb.primitives import (
    ReadElements,
    Reader,
    encode_strings,
    length,
    read_packed,
    read_strings,
    write_strings,
)
from raftkv.store.value_types.base import ContainerType
from raftkv.store.value_types.registry import register

_ELEMENT_BYTES: Final = 48
_PLAIN_NODE, _PACKED_NODE = 1, 2
_List: TypeAlias = ListValue | PagedList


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


class ListType(ContainerType[_List]):
    """A list's elements are byte strings."""

    name = command_group = "list"
    value_class = ListValue
    other_classes = (PagedList,)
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

    def encoding(self, _value: _List, /) -> bytes:
        return b"quicklist"

    def digest_parts(self, value: _List, /) -> Iterable[bytes]:
        return value

    def digest(self, value: _List, /) -> bytes:
        if type(value) is not PagedList:
            return super().digest(value)
        hashed = xxh3_128()
        for chunk in value.hashed_chunks():
            hashed.update(chunk)
        return hashed.digest()

    def pack(self, value: _List, /) -> bytes:
        return pack_parts(value) if type(value) is PagedList else super().pack(value)

    def split(self, value: _List, /) -> Iterator[bytes]:
        return chain(value.pieces(), [b""]) if type(value) is PagedList else super().split(value)

    def pageable(self, value: _List, /) -> PagedList:
        return value if isinstance(value, PagedList) else PagedList(value)

    def paged_bytes(self, value: _List, /) -> int:
        return value.paged_bytes if type(value) is PagedList else 0

    def join_paged(self, pager_if_full: PagerIfFull, /) -> Joining[_List]:
        value = PagedList(ListValue())
        while piece := (yield):
            value.extend(self.unpack(piece))
            if (pager := pager_if_full(0)) is not None:
                value.page_out(pager, 2 * len(piece))
        return value if value.paged_bytes else value.tail

    def element_bytes(self, value: _List, /) -> int:
        return _ELEMENT_BYTES * len(value) + value.bytes_between(0, len(value))

    def objects(self, value: _List, count: int, /) -> Iterable[bytes]:
        return islice(value, count)

    def elements(self, value: _List, /) -> list[bytes]:
        return list(value)

    def add_commands(self, key: bytes, elements: list[bytes], /) -> list[list[bytes]]:
        return [[b"RPUSH", key, *elements]]

    def write_rdb(self, value: _List, /) -> Iterator[bytes]:
        if type(value) is not PagedList:
            return write_strings(value, len(value))
        # One piece at a time, because a fixed number of long elements might not fit into memory.
        pieces = (encode_strings(unpack_parts(piece)[0]) for piece in value.pieces())
        return chain([length(len(value))], chain.from_iterable(pieces))


LIST: Final = register(ListType())
