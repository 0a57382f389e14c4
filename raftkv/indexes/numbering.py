"""Numbers the documents of a search index, so that queries can work on arrays.

The numbers depend on the order in which this node met the keys. No reply, error or cost may reveal them.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, TypeAlias

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

Numbers: TypeAlias = "NDArray[np.int64]"
"""A set of documents, as their numbers in ascending order."""
Floats: TypeAlias = "NDArray[np.float64]"
Mask: TypeAlias = "NDArray[np.bool_]"
Column: TypeAlias = "array[Any]"
"""One value per document number."""


def take(column: Column, numbers: Numbers) -> Any:
    """Return the values of some documents. The result is a copy, because a view would keep the column from growing."""
    import numpy as np

    return np.frombuffer(column, column.typecode).take(numbers)


class Numbering:
    """Gives each key the number of a removed one, or else the next."""

    def __init__(self) -> None:
        self.numbers: dict[bytes, int] = {}
        self._keys: list[bytes] = []
        self._free = array("q")
        self._columns: list[tuple[Column, float]] = []
        self.row_bytes = 0
        """The size of one document's values in all columns."""
        self._is_used = self.column("B", 0)

    def column(self, typecode: str, default: float) -> Column:
        """Return a new column. It grows with the numbering, and its owner resets the value of a removed document."""
        column: Column = array(typecode, [default]) * len(self._keys)
        self._columns.append((column, default))
        self.row_bytes += column.itemsize
        return column

    def add(self, key: bytes) -> int:
        """Return the number of ``key``, which may be new."""
        number = self.numbers.get(key)
        if number is None:
            if self._free:
                number = self._free.pop()
                self._keys[number] = key
            else:
                number = len(self._keys)
                self._keys.append(key)
                for column, default in self._columns:
                    column.append(default)
            self.numbers[key], self._is_used[number] = number, 1
        return number

    def remove(self, key: bytes) -> None:
        """Free the number of ``key``."""
        number = self.numbers.pop(key)
        self._keys[number], self._is_used[number] = b"", 0
        self._free.append(number)
        if not self.numbers:
            del self._keys[:], self._free[:]
            for column, _ in self._columns:
                del column[:]

    def all(self) -> Numbers:
        """Return all documents."""
        import numpy as np

        if len(self._free) > 64 * len(self.numbers):  # the time must follow the number of documents
            return self.numbers_of(self.numbers)
        return np.frombuffer(self._is_used, np.bool_).nonzero()[0]

    def numbers_of(self, keys: Iterable[bytes]) -> Numbers:
        """Return the documents with the given keys, which must be distinct and in the index."""
        import numpy as np

        numbers = np.fromiter(map(self.numbers.__getitem__, keys), np.int64)
        numbers.sort()
        return numbers

    def keys_of(self, numbers: Numbers) -> list[bytes]:
        """Return the key of each document."""
        return [*map(self._keys.__getitem__, numbers.tolist())]
