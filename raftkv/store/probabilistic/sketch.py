"""What the probabilistic types have in common: their packed form, and the limits on their size."""

from __future__ import annotations

import struct
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator
from copy import copy
from decimal import Context, Decimal
from typing import Final, Self

from raftkv.store.pieces import Joining
from raftkv.store.probabilistic.pages import Pages
from raftkv.util.undo import Journaled, UndoLog

BYTES_MAX: Final = 512 * 1024 * 1024
"""The largest total size of a value's tables, which is that of the longest string."""
DEPTH_MAX: Final = 4096
"""The most rows of a count-min or top-k sketch."""
COUNTER_MAX: Final = 2**32 - 1
LOGARITHM_STEPS: Final = 1000
"""The work of :func:`logarithm`."""
_VALUE_BYTES: Final = 200
_TABLE_BYTES: Final = 500
_HEADER_SIZE: Final = struct.Struct("<Q")
_DECIMALS: Final = Context(prec=30)


class Sketch(Journaled, ABC):
    """A probabilistic value, which consists of a header and tables whose sizes follow from the header.

    Its ``len`` is the memory in bytes that it uses once all its pages have been written.
    """

    __slots__ = ("_size", "tables")

    def __init__(self) -> None:
        super().__init__()
        self.tables: list[Pages] = []
        self._size = _VALUE_BYTES

    def __len__(self) -> int:
        return self._size

    @abstractmethod
    def header(self) -> bytes:
        """Serialize everything but the tables."""

    @classmethod
    @abstractmethod
    def from_header(cls, header: bytes) -> Self:
        """Return a value with empty tables. Raises ValueError or struct.error if the header is invalid."""

    def header_chunks(self) -> Iterable[bytes]:
        """Return :meth:`header` in parts. A subclass whose header can be large overrides this and the next two."""
        return [self.header()]

    def split_header(self) -> Iterable[bytes]:
        """Return the pieces that a snapshot has before those of the tables."""
        return [self.header()]

    @classmethod
    def join_header(cls) -> Joining[Self]:
        """Like :meth:`from_header`, for the output of :meth:`split_header`."""
        return cls.from_header((yield))

    @property
    def table_bytes(self) -> int:
        """The total size of the tables."""
        return sum(table.size for table in self.tables)

    def copy(self) -> Self:
        """Return an independent value. A subclass must also copy its own mutable attributes."""
        other = copy(self)
        other.tables, other._before = [table.copy() for table in self.tables], None
        return other

    def save(self, log: UndoLog) -> bool:
        """A subclass must also save those of its attributes that it changes in place."""
        super().save(log)
        self.tables = self.tables.copy()
        for table in self.tables:
            table.save(log)
        return True

    def stop_logging(self) -> None:
        super().stop_logging()
        for table in self.tables:
            table.stop_logging()

    def pack(self) -> bytes:
        """Serialize the header and the tables."""
        header = self.header()
        return b"".join([_HEADER_SIZE.pack(len(header)), header, *(page for t in self.tables for page in t.pages)])

    def packed_chunks(self) -> Iterator[bytes]:
        """Yield :meth:`pack` in parts."""
        yield _HEADER_SIZE.pack(sum(map(len, self.header_chunks())))
        yield from self.header_chunks()
        yield from (bytes(page) for table in self.tables for page in table.pages)

    @classmethod
    def unpack(cls, raw: bytes) -> Self:
        """Deserialize the output of :meth:`pack`. Raises ValueError or struct.error."""
        at = _HEADER_SIZE.size + _HEADER_SIZE.unpack_from(raw)[0]
        value = cls.from_header(raw[_HEADER_SIZE.size : at])
        require(at + value.table_bytes == len(raw), "the tables have the wrong size")
        for table in value.tables:
            table.write(0, memoryview(raw)[at : at + table.size])
            at += table.size
        return value

    def _add_tables(self, *sizes: int) -> None:
        require(self.table_bytes + sum(sizes) <= BYTES_MAX, f"it is larger than {BYTES_MAX} bytes")
        self.tables += map(Pages, sizes)
        self._size += sum(sizes) + _TABLE_BYTES * len(sizes)

    def _drop_table(self) -> None:
        self._size -= self.tables.pop().size + _TABLE_BYTES


def require(condition: object, problem: str) -> None:
    """Raise ValueError unless a condition on decoded data holds."""
    if not condition:
        raise ValueError(problem)


def logarithm(number: float, *, decimal: bool = False) -> float:
    """Return the natural or decimal logarithm. Unlike that of the C library, it is the same on every machine."""
    return float((_DECIMALS.log10 if decimal else _DECIMALS.ln)(Decimal(number)))
