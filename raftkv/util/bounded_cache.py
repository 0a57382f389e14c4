"""A cache for keys whose size a client chooses. ``functools.lru_cache`` limits only their number."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

_K = TypeVar("_K")
_V = TypeVar("_V")


class BoundedCache(dict[_K, _V]):
    """A dict that computes its missing values, so that a hit costs only the lookup.

    It starts afresh before it would exceed ``entries_max`` or ``bytes_max``. A larger key is thus kept alone, until
    the next miss.
    """

    __slots__ = ("_bytes", "_bytes_max", "_compute", "_entries_max", "_size_of")

    def __init__(
        self, compute: Callable[[_K], _V], size_of: Callable[[_K], int], *, entries_max: int, bytes_max: int
    ) -> None:
        super().__init__()
        self._compute = compute
        self._size_of = size_of
        self._entries_max = entries_max
        self._bytes_max = bytes_max
        self._bytes = 0

    def __missing__(self, key: _K) -> _V:
        value, size = self._compute(key), self._size_of(key)
        if len(self) >= self._entries_max or self._bytes + size > self._bytes_max:
            self.clear()
        self._bytes += size
        self[key] = value
        return value

    def clear(self) -> None:
        super().clear()
        self._bytes = 0
