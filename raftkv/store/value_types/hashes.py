"""The hash type."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from itertools import chain, islice, starmap, tee
from typing import ClassVar, Final, TypeAlias

from raftkv.fast import HashValue
from raftkv.fast.plain_rdb import PAIRS
from raftkv.store.paged_containers import PagedHash
from raftkv.store.pieces import in_order
from raftkv.store.rdb.encodings import listpack, ziplist, zipmap
from raftkv.store.rdb.primitives import ReadElements, Reader, read_elements, read_packed_pairs
from raftkv.store.value_types.base import LISTPACK_BYTES_MAX, pack_if_short
from raftkv.store.value_types.registry import register
from raftkv.store.value_types.tables import TableType

_Field: TypeAlias = tuple[bytes, bytes]

_LISTPACK_ENTRIES_MAX: Final = 512


def _read(reader: Reader) -> Iterator[_Field]:
    return read_elements(reader, PAIRS, lambda: (reader.string(), reader.string()))


class HashType(TableType[HashValue]):
    """A hash without field TTLs. Its elements are (field, value) pairs."""

    name = command_group = "hash"
    value_class = HashValue
    paged_class = PagedHash
    other_classes = (PagedHash,)
    number = 2
    fixed_element_bytes = 120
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
        lengths = map(len, chain.from_iterable(value.items()))
        small = len(value) <= _LISTPACK_ENTRIES_MAX and all(map(LISTPACK_BYTES_MAX.__ge__, lengths))
        return b"listpack" if small else b"hashtable"

    def digest_parts(self, value: HashValue, /) -> Iterable[bytes]:
        names, again = tee(in_order(value))
        return chain.from_iterable(zip(names, map(value.__getitem__, again), strict=True))

    def element_hashes(self, value: HashValue, /) -> Iterable[int]:
        return starmap(PagedHash.element_hash, value.items())

    def plain_string_bytes(self, value: HashValue, /) -> int:
        return sum(map(len, value)) + sum(map(len, value.values()))

    def objects(self, value: HashValue, count: int, /) -> Iterable[bytes]:
        return chain.from_iterable(islice(value.items(), count))

    def elements(self, value: HashValue, /) -> list[_Field]:
        return list(value.items())

    def _pack_elements(self, elements: list[_Field], /) -> bytes | None:
        return pack_if_short([*chain.from_iterable(elements)])

    def add_commands(self, key: bytes, elements: list[_Field], /) -> list[list[bytes]]:
        return [[b"HSET", key, *chain.from_iterable(elements)]]

    def write_rdb(self, value: HashValue, /) -> Iterator[bytes]:
        return self._write_strings(value, chain.from_iterable(value.items()))


HASH: Final = register(HashType())
