"""The deadlines of a database's keys as one mapping."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from raftkv.fast import KeyTable, key_slot


class Deadlines(Mapping[bytes, int]):
    """A live view of the deadlines in the tables of all slots. Iteration, ``len`` and ``bool`` visit the slots one by
    one, so ask the database for its ``expires_count`` instead.
    """

    __slots__ = ("_buckets",)

    def __init__(self, buckets: Sequence[KeyTable]) -> None:
        self._buckets = buckets

    def get(self, key: bytes, default: Any = None, /) -> Any:
        return (self._buckets[key_slot(key)].deadline(key) if self._buckets else None) or default

    def __getitem__(self, key: bytes) -> int:
        at_ms: int | None = self.get(key)
        if at_ms is None:
            raise KeyError(key)
        return at_ms

    def __contains__(self, key: Any) -> bool:
        return self.get(key) is not None

    def __iter__(self) -> Iterator[bytes]:
        for bucket in self._buckets:
            if bucket.expiring:
                yield from bucket.deadlines()

    def __len__(self) -> int:
        return sum([bucket.expiring for bucket in self._buckets])

    def __bool__(self) -> bool:
        return any(bucket.expiring for bucket in self._buckets)
