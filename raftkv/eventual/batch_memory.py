"""Estimates the memory that replicating a batch of writes will take, before their operations are made.

An operation can be far larger than its command, because an edited string and a stored container are replicated whole.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice
from typing import Final

from raftkv.eventual.contents import PLAIN_TYPES
from raftkv.eventual.operations import EncodedOperation
from raftkv.eventual.view import EventualDatabase
from raftkv.store.value_types.registry import value_type_of

_LOCAL_COPIES: Final = 4
"""An operation is encoded, joined into a log entry and compressed."""
_COPIES_PER_PEER: Final = 2
_CHANGE_BYTES: Final = 500
"""The objects that describe the change of one element."""


class BatchMemory:
    """The estimate for the writes of one batch. A key that several of them change is replicated once."""

    def __init__(self) -> None:
        self.total = self.peers = 0
        self._keys: dict[bytes, tuple[int, int]] = {}
        """The size of each key's operation, and the number of edited elements that it covers."""

    @property
    def _copies(self) -> int:
        return _LOCAL_COPIES + _COPIES_PER_PEER * self.peers

    def measure(self, view: EventualDatabase, keys: Iterable[bytes]) -> tuple[dict[bytes, tuple[int, int]], int]:
        """Return the new figures of changed keys, and the total with them. :meth:`accept` takes both."""
        found, total, copies = {}, self.total, self._copies
        for key in keys:
            size, count = self._keys.get(key, (0, 0))
            value = view.stored(key)
            if type(value) in PLAIN_TYPES:
                edited = [*islice(reversed(value.touched), max(len(value.touched) - count, 0))]
                added = sum([len(part) for part in (*edited, *map(value.shown, edited)) if type(part) is bytes])
                found[key] = size + copies * added + _CHANGE_BYTES * len(edited), len(value.touched)
            elif value is None or not view.changed_keys.get(key):
                continue
            elif type(value) is bytes:
                found[key] = copies * len(value) + _CHANGE_BYTES, 0
            else:
                found[key] = copies * value_type_of(value).measure_memory(value, 0) + _CHANGE_BYTES * len(value), 0
            total += found[key][0] - size
        return found, total

    def accept(self, found: dict[bytes, tuple[int, int]], total: int) -> None:
        self._keys |= found
        self.total = total

    def add(self, operations: list[EncodedOperation]) -> None:
        """Count operations that were made in the middle of a request."""
        self.total += self._copies * sum([len(raw) for _, _, raw in operations])

    def clear(self) -> None:
        self.total = 0
        self._keys.clear()
