"""The set type."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from itertools import islice, repeat
from typing import ClassVar, Final

from raftkv.fast import IndexedSet
from raftkv.store.listpack import integer_in
from raftkv.store.paged_containers import PagedSet
from raftkv.store.pieces import in_order
from raftkv.store.rdb.encodings import intset, listpack
from raftkv.store.rdb.primitives import ReadElements, read_packed, read_strings
from raftkv.store.value_types.base import pack_if_short
from raftkv.store.value_types.registry import register
from raftkv.store.value_types.tables import TableType

_INTSET_ENTRIES_MAX: Final = 512


class SetType(TableType[IndexedSet]):
    """A set's elements are its members. Snapshots preserve their order; digests and diffs ignore it."""

    name = command_group = "set"
    value_class = IndexedSet
    paged_class = PagedSet
    other_classes = (PagedSet,)
    number = 3
    fixed_element_bytes = 120
    empty_bytes = 200
    index_bytes = 76
    rdb_type = 2
    rdb_readers: ClassVar[Mapping[int, ReadElements]] = {
        rdb_type: read_strings,
        11: partial(read_packed, intset),
        20: partial(read_packed, listpack),
    }

    def encoding(self, value: IndexedSet, /) -> bytes:
        small = len(value) <= _INTSET_ENTRIES_MAX and None not in map(integer_in, value)
        return b"intset" if small else b"hashtable"

    def digest_parts(self, value: IndexedSet, /) -> Iterable[bytes]:
        return in_order(value)

    def element_hashes(self, value: IndexedSet, /) -> Iterable[int]:
        return map(PagedSet.element_hash, value, repeat(b""))

    def plain_string_bytes(self, value: IndexedSet, /) -> int:
        return sum(map(len, value))

    def objects(self, value: IndexedSet, count: int, /) -> Iterable[bytes]:
        return islice(value, count)

    def elements(self, value: IndexedSet, /) -> list[bytes]:
        return list(value)

    def _pack_elements(self, elements: list[bytes], /) -> bytes | None:
        return pack_if_short(elements)

    def add_commands(self, key: bytes, elements: list[bytes], /) -> list[list[bytes]]:
        return [[b"SADD", key, *elements]]

    def equal(self, value: IndexedSet, other: IndexedSet, /) -> bool:
        return set(value) == set(other)

    def write_rdb(self, value: IndexedSet, /) -> Iterator[bytes]:
        return self._write_strings(value, value)


SET: Final = register(SetType())
