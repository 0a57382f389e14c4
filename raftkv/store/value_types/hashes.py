"""The hash type."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from itertools import chain, islice, tee
from typing import ClassVar, Final, TypeAlias

from raftkv.fast import HashValue
from raftkv.fast.plain_rdb import PAIRS
from raftkv.store.pieces import in_order
from raftkv.store.rdb.encodings import listpack, ziplist, zipmap
from raftkv.store.rdb.primitives import ReadElements, Reader, read_elements, read_packed_pairs, write_strings
from raftkv.store.value_types.base import LISTPACK_BYTES_MAX, ContainerType, pack_if_short
from raftkv.store.value_types.registry import register

_Field: TypeAlias = tuple[bytes, bytes]

_ELEMENT_BYTES: Final = 120
_LISTPACK_ENTRIES_MAX: Final = 512


def _read(reader: Reader) -> Iterator[_Field]:
    return read_elements(reader, PAIRS, lambda: (reader.string(), reader.string()))


class HashType(ContainerType[HashValue]):
    """A hash without field TTLs. Its elements are (field, value) pairs."""

    name = command_group = "hash"
    value_class = HashValue
    number = 2
    empty_bytes = 64
    index_bytes = 45
    rdb_type = 4
    rdb_readers: ClassVar[Mapping[int, ReadElements]] = {
        rdb_type: _read,
        9: partial(read_packed_pairs, zipmap, name),
        13: partial(read_packed_pairs, ziplist, name),
        16: partial(read_packed_pairs, listpack, name),
    }

    def encoding(self, value: HashValue, /) -> bytes:
        small = (
            len(value) <= _LISTPACK_ENTRIES_MAX and max(map(len, [b"", *value, *value.values()])) <= LISTPACK_BYTES_MAX
        )
        return b"listpack" if small else b"hashtable"

    def digest_parts(self, value: HashValue, /) -> Iterable[bytes]:
        names, again = tee(in_order(value))
        return chain.from_iterable(zip(names, map(value.__getitem__, again), strict=True))

    def element_bytes(self, value: HashValue, /) -> int:
        return _ELEMENT_BYTES * len(value) + sum(map(len, value)) + sum(map(len, value.values()))

    def objects(self, value: HashValue, count: int, /) -> Iterable[bytes]:
        return chain.from_iterable(islice(value.items(), count))

    def elements(self, value: HashValue, /) -> list[_Field]:
        return list(value.items())

    def _pack_elements(self, elements: list[_Field], /) -> bytes | None:
        return pack_if_short([*chain.from_iterable(elements)])

    def add_commands(self, key: bytes, elements: list[_Field], /) -> list[list[bytes]]:
        return [[b"HSET", key, *chain.from_iterable(elements)]]

    def write_rdb(self, value: HashValue, /) -> Iterator[bytes]:
        return write_strings(chain.from_iterable(value.items()), len(value))


HASH: Final = register(HashType())
