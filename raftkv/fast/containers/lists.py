"""The list type in Python."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from itertools import islice
from operator import indexOf
from sys import getsizeof
from typing import Any, Final

from raftkv.fast.containers.undoable import UNDO_SLOTS, Undoable
from raftkv.fast.plain_accounting import measure_strings

_SINGLE_DELETIONS_MAX: Final = 64


class ListValue(deque[bytes], Undoable):
    """The elements of a list, with the head on the left. Both ends are O(1), and an index is reached from the nearer."""

    __slots__ = UNDO_SLOTS

    def __init__(self, elements: Iterable[bytes] = (), /) -> None:
        self._log = None
        super().__init__(elements)

    def copy(self) -> ListValue:
        """Return an independent list with the same elements."""
        return ListValue(self)

    def slice(self, start: int, stop: int) -> list[bytes]:
        """Return the elements from ``start`` to ``stop`` (exclusive), which must lie in ``0..len``."""
        length = len(self)
        if start <= length - stop:
            return list(islice(self, start, stop))
        found = list(islice(reversed(self), length - stop, length - start))
        found.reverse()
        return found

    def bytes_between(self, start: int, stop: int, /) -> int:
        """Return the total length of the elements that :meth:`slice` would return."""
        return sum(map(len, self if stop - start == len(self) else self.slice(start, stop)))

    def find(self, element: bytes, stop: int, most: int, /) -> list[int]:
        """Return the first ``most`` offsets of an element that are below ``stop``, at most ``len``. If ``most`` is
        negative, all offsets count from the tail.
        """
        rest, offset = islice(reversed(self) if most < 0 else self, stop), -1
        found: list[int] = []
        with suppress(ValueError):
            for _ in range(abs(most)):
                offset += indexOf(rest, element) + 1
                found.append(offset)
        return found

    def memory(self, samples: int) -> int:
        """Return the bytes in use, extrapolated from ``samples`` elements (0 for all)."""
        return getsizeof(self) + measure_strings(self, samples)

    # ---------------------------------------------------------------- the changes that the C type offers
    def append(self, element: bytes, /) -> None:
        self._note(deque.pop, self)
        deque.append(self, element)

    def appendleft(self, element: bytes, /) -> None:
        self._note(deque.popleft, self)
        deque.appendleft(self, element)

    def extend(self, elements: Iterable[bytes], /) -> None:
        if self._log is None:
            deque.extend(self, elements)
        else:
            for element in elements:
                ListValue.append(self, element)

    def extendleft(self, elements: Iterable[bytes], /) -> None:
        if self._log is None:
            deque.extendleft(self, elements)
        else:
            for element in elements:
                ListValue.appendleft(self, element)

    def insert(self, index: int, element: bytes, /) -> None:
        self._note(deque.__delitem__, self, index)
        deque.insert(self, index, element)

    def pop(self) -> bytes:  # type: ignore[override]  # it matches deque.pop, but not MutableSequence.pop
        self._note(deque.append, self, self[-1])
        return deque.pop(self)

    def popleft(self) -> bytes:
        self._note(deque.appendleft, self, self[0])
        return deque.popleft(self)

    def __setitem__(self, index: Any, element: Any, /) -> None:
        self._note(deque.__setitem__, self, index, self[index])
        deque.__setitem__(self, index, element)

    def __delitem__(self, index: Any, /) -> None:
        self._note(deque.insert, self, index + len(self) if index < 0 else index, self[index])
        deque.__delitem__(self, index)

    def trim(self, start: int, stop: int, /) -> None:
        """Keep only the elements from ``start`` to ``stop`` (exclusive), where ``0 <= start <= stop <= len``."""
        for _ in range(len(self) - stop):
            self.pop()
        for _ in range(start):
            self.popleft()

    def delete_at(self, offsets: list[int], /) -> None:
        """Remove the elements at ascending ``offsets``."""
        if len(offsets) <= _SINGLE_DELETIONS_MAX:
            for offset in reversed(offsets):
                del self[offset]
            return
        # Deleting one at a time would shift the tail on every deletion. Rebuilding takes a single pass.
        old, start = list(self), 0
        self.clear()
        for offset in offsets:
            self.extend(old[start:offset])
            start = offset + 1
        self.extend(old[start:])

    def clear(self) -> None:
        self._note_copy()
        deque.clear(self)

    # ---------------------------------------------------------------- undo
    def _snapshot(self) -> list[bytes]:
        return list(self)

    def _restore(self, snapshot: list[bytes], /) -> None:
        deque.clear(self)
        deque.extend(self, snapshot)
