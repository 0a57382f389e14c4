"""The stub that stands for a value on disk (:mod:`raftkv.store.cold`), in Python. ``cold.c`` is the C version."""

from __future__ import annotations

from array import array
from typing import Any, Final

from raftkv.fast.plain_accounting import GRAIN, weigh_key
from raftkv.fast.plain_key_table import KeyTable

KEY_BYTES_COUNTED: Final = 255 * GRAIN
"""The most memory that a stub records for its key's name."""


class ColdTotals:
    """The totals of the stubs that belong to one store, and the records whose stubs have been freed."""

    def __init__(self) -> None:
        self.count = 0
        self.size = 0
        """The packed bytes of the values."""
        self.key_bytes = 0
        """The memory that the names of the keys use."""
        self._freed = array("Q")

    def take_freed(self) -> bytes:
        """Return the ids of the records whose stubs were freed since the last call, as native 64-bit integers."""
        freed, self._freed = self._freed, array("Q")
        return freed.tobytes()


_STUBS: Final = ColdTotals()
"""Counts the stubs of all stores."""


class ColdValue:
    """Stands in a slot's table for a value on disk. ``len`` gives the length of that value.

    Freeing the stub queues its record for deletion, so no code that overwrites or removes keys needs to know about it.
    """

    __slots__ = ("_key_bytes", "_length", "digest", "kind", "record", "size", "store")

    def __init__(self, store: Any, key: bytes, record: int, kind: int, size: int, length: int, digest: int, /) -> None:
        self.store = store
        """The :class:`ColdTotals` that counts this stub, which in practice is a ``ColdStore``."""
        self.record = record
        self.kind = kind
        """The number of the value's type."""
        self.size = size
        """The length of the record."""
        self.digest = digest
        self._length = length
        self._key_bytes = min(weigh_key(key, None, False), KEY_BYTES_COUNTED)
        self._add_to_totals(1)

    def __len__(self) -> int:
        return self._length

    def __del__(self) -> None:
        self._add_to_totals(-1)
        self.store._freed.append(self.record)

    def _add_to_totals(self, sign: int) -> None:
        store = self.store
        _STUBS.count += sign
        store.count += sign
        store.size += sign * self.size
        store.key_bytes += sign * self._key_bytes


def holds_cold_values(slot: KeyTable, /) -> bool:
    """Return whether the table of a hash slot holds a stub."""
    # Looking at the values changes their reference counts, which makes a forked child copy their pages.
    return _STUBS.count > 0 and ColdValue in map(type, slot.values())
