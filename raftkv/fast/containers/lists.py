"""The list type in Python."""

from __future__ import annotations

from collections import deque
from itertools import islice
from sys import getsizeof

from raftkv.fast.containers.undoable import Undoable
from raftkv.fast.plain_accounting import measure_strings


class ListValue(deque[bytes], Undoable):
    """The elements of a list, with the head on the left. Both ends are O(1), and an index is reached from the nearer."""

    __slots__ = ()

    def copy(self) -> ListValue:
        """Return an independent list with the same elements."""
        return ListValue(self)

    def _snapshot(self) -> list[bytes]:
        return list(self)

    def _restore(self, snapshot: list[bytes], /) -> None:
        deque.clear(self)
        deque.extend(self, snapshot)

    def slice(self, start: int, stop: int) -> list[bytes]:
        """Return the elements from ``start`` to ``stop`` (exclusive), which must lie in ``0..len``."""
        length = len(self)
        if start <= length - stop:
            return list(islice(self, start, stop))
        found = list(islice(reversed(self), length - stop, length - start))
        found.reverse()
        return found

    def memory(self, samples: int) -> int:
        """Return the bytes in use, extrapolated from ``samples`` elements (0 for all)."""
        return getsizeof(self) + measure_strings(self, samples)
