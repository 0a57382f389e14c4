"""The base class of the hash, set and sorted set types, whose elements have names."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterable, Iterator
from itertools import chain, islice
from typing import Any, ClassVar, Final

from raftkv.fast import ContainerBuilder
from raftkv.store.paged_table import PagedTable
from raftkv.store.pages import PagerIfFull
from raftkv.store.pieces import Joining
from raftkv.store.rdb.primitives import encode_strings, length, write_strings
from raftkv.store.value_types.base import ContainerType, T

_SORTED_LENGTH_MAX: Final = 10_000
_SORTED_BYTES_MAX: Final = 64 * 1024 * 1024
"""A larger value has a :meth:`TableType.summed_digest`. None that moves to disk whole may have one."""
_DIGEST_BYTES: Final = 16
_ENCODED_AT_ONCE: Final = 16


class TableType(ContainerType[T]):
    """A value may be of :attr:`paged_class` instead, on any replica that tiers."""

    paged_class: ClassVar[type[PagedTable]]
    fixed_element_bytes: ClassVar[int]
    """What :meth:`element_bytes` counts for an element apart from its strings."""

    @abstractmethod
    def plain_string_bytes(self, value: T, /) -> int:
        """Return the total length of the names and values of a container in memory."""

    @abstractmethod
    def element_hashes(self, value: T, /) -> Iterable[int]:
        """Return :meth:`PagedTable.element_hash` for each element of a container in memory."""

    def string_bytes(self, value: Any, /) -> int:
        """Like :meth:`plain_string_bytes`, for any value. No page is read."""
        if isinstance(value, PagedTable):
            return self.plain_string_bytes(value.head) + value.paged_string_bytes
        return self.plain_string_bytes(value)

    def element_bytes(self, value: T, /) -> int:
        return self.fixed_element_bytes * len(value) + self.string_bytes(value)

    def summed_digest(self, value: Any, /) -> bytes | None:
        if len(value) <= _SORTED_LENGTH_MAX and (
            2 * value.memory(0) <= _SORTED_BYTES_MAX  # this test only saves time
            or self.string_bytes(value) <= _SORTED_BYTES_MAX
        ):
            return None
        plain, paged = (value.head, value.paged_hashes) if isinstance(value, PagedTable) else (value, 0)
        return (sum(self.element_hashes(plain), paged) % (1 << 8 * _DIGEST_BYTES)).to_bytes(_DIGEST_BYTES, "little")

    def in_memory(self, value: T, /) -> T:
        """Return a value, or a copy of ``value_class`` if it is paged."""
        if not isinstance(value, PagedTable):
            return value
        builder = ContainerBuilder(self.value_class)
        for piece in value.pieces():
            builder.add(piece)
        copy: T = builder.finish()
        return copy

    def pack(self, value: T, /) -> bytes:
        return super().pack(self.in_memory(value))

    def split(self, value: T, /) -> Iterator[bytes]:
        return chain(value.pieces(), [b""]) if isinstance(value, PagedTable) else super().split(value)

    def pageable(self, value: T, /) -> PagedTable:
        return value if isinstance(value, PagedTable) else self.paged_class(value)

    def paged_bytes(self, value: T, /) -> int:
        return value.paged_bytes if isinstance(value, PagedTable) else 0

    def join_paged(self, pager_if_full: PagerIfFull, /) -> Joining[Any]:
        return self.paged_class.join(pager_if_full)

    def _write_strings(self, value: T, strings: Iterable[bytes | float]) -> Iterator[bytes]:
        """Write the strings of a value for :meth:`write_rdb`. Those from pages may be too long to hold many."""
        if not isinstance(value, PagedTable):
            return write_strings(strings, len(value))
        rest = iter(strings)
        chunks = iter(lambda: [*islice(rest, _ENCODED_AT_ONCE)], [])
        return chain([length(len(value))], chain.from_iterable(map(encode_strings, chunks)))
