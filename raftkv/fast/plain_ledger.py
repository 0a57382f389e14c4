"""What a node notes of each key while memory is limited: its size, when it was used, and how often. In Python.

None of it is replicated, and nothing that a log entry does may depend on it.

How often is a logarithmic counter, as in Redis: it begins at 5, a use raises it with a chance of one in
``(count - 5) * log_factor + 1``, and each ``decay_ms`` lowers it by one.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from operator import itemgetter
from random import Random
from sys import getsizeof
from typing import Final

GRAIN: Final = 16
"""Allocators give multiples of it."""
POOLED_MAX: Final = 512
"""What is larger comes from ``malloc``, which puts a word before it."""
COUNT_FIRST: Final = 5
COUNT_MAX: Final = 255
READS_MAX: Final = 2048
"""Keys whose reads wait to be told to other nodes; of further ones only this node knows,"""
READ_KEY_BYTES_MAX: Final = 1024
"""and so of longer ones."""
_EMPTY: Final = getsizeof(b"")


def weigh(strings: Iterable[bytes]) -> int:
    """The memory that these take. Python has those of one byte and of none anyway."""
    asked = (size + _EMPTY for size in map(len, strings) if size > 1)
    return sum((size + 8 * (size > POOLED_MAX) + GRAIN - 1) & -GRAIN for size in asked)


@dataclass(slots=True)
class _Note:
    place: int
    used_ms: int
    size: int = 0
    count: int = COUNT_FIRST
    container: bool = False


class Ledger:
    """Of one database."""

    def __init__(self, seed: int) -> None:
        self.total = 0
        """The sizes of all keys."""
        self.changed: set[bytes] = set()
        """Keys that have to be weighed (:meth:`resize`), and containers that are gone. Its owner empties it."""
        self.now_ms = self.log_factor = self.decay_ms = 0
        self.by_frequency = False
        self._rows: dict[bytes, _Note] = {}
        self._keys: list[bytes] = []
        self._reads: dict[bytes, None] = {}
        self._last = b""
        self._rng = Random(seed)  # noqa: S311 -- protects no secret

    def __len__(self) -> int:
        return len(self._keys)

    # ------------------------------------------------------------ what commands do
    def stored(self, key: bytes, value: object, /) -> None:
        """A key has got a value. A string is weighed at once; anything else has size 0, and is :attr:`changed`."""
        row = self._rows.get(key)
        if row is None:
            row = self._rows[key] = _Note(len(self._keys), self.now_ms)
            self._keys.append(key)
            self._last = key
        else:
            self.use(key, False)
        self.resize(key, weigh((key, value)) if type(value) is bytes else 0)
        if row.container or type(value) is not bytes:
            self.changed.add(key)
        row.container = type(value) is not bytes

    def use(self, key: bytes, local: bool, /) -> None:
        """A command works on a key; ``local``: on no other node. The same object again is the same command again."""
        row = self._rows.get(key)
        if row is None:
            return
        if self.by_frequency:
            count, again = self._count(row), key is self._last and len(key) > 1
            odds = max(count - COUNT_FIRST, 0) * self.log_factor + 1
            row.count = count + (not again and count < COUNT_MAX and self._rng.random() * odds < 1)
            self._last = key
        row.used_ms = self.now_ms
        if local and len(self._reads) < READS_MAX and len(key) <= READ_KEY_BYTES_MAX:
            self._reads[key] = None

    def resize(self, key: bytes, size: int, /) -> None:
        """A key was weighed, with its value."""
        row = self._rows.get(key)
        if row is not None:
            self.total += (size & -GRAIN) - row.size
            row.size = size & -GRAIN

    def forget(self, key: bytes, /) -> None:
        """A key is gone."""
        row = self._rows.pop(key, None)
        if row is None:
            return
        self.total -= row.size
        if row.container:
            self.changed.add(key)
        last = self._keys.pop()
        if last != key:
            self._keys[row.place] = last
            self._rows[last].place = row.place

    # ------------------------------------------------------------ what is known
    def _count(self, row: _Note) -> int:
        periods = self.now_ms // self.decay_ms - row.used_ms // self.decay_ms if self.decay_ms else 0
        return max(row.count - max(periods, 0), 0)

    def row(self, key: bytes, /) -> tuple[int, int, int]:
        """Size, milliseconds since the last use, counter. A key that is not known counts as new."""
        row = self._rows.get(key)
        return (0, 0, COUNT_FIRST) if row is None else (row.size, max(self.now_ms - row.used_ms, 0), self._count(row))

    def coldest(self, among: int | list[bytes], most: int, spared: set[bytes], /) -> list[tuple[int, int, bytes]]:
        """How cold, size and name of the ``most`` least used keys that are not ``spared``, the coldest first.

        ``among`` these keys, or among so many that are drawn by chance, some maybe twice; all, if there are no more.
        """
        if isinstance(among, int):
            among = self._keys if among >= len(self._keys) else self._rng.choices(self._keys, k=among)
        found = []
        for key in among:
            if key in self._rows and key not in spared:
                size, idle_ms, count = self.row(key)
                found.append((idle_ms + (COUNT_MAX - count << 48) * self.by_frequency, size, key))
        return sorted(found, key=itemgetter(0), reverse=True)[:most]

    # ------------------------------------------------------------ other nodes
    def take_reads(self) -> tuple[list[bytes], bytes]:
        """Keys that were used only here since the last call, and their counters."""
        keys, self._reads = list(self._reads), {}
        return keys, bytes(self._count(self._rows[key]) if key in self._rows else 0 for key in keys)

    def hear(self, keys: list[bytes], counts: bytes, /) -> None:
        """What :meth:`take_reads` has answered elsewhere: these were used just now, and the higher counter holds."""
        for key, count in zip(keys, counts, strict=False):
            row = self._rows.get(key)
            if row is not None:
                row.count, row.used_ms = max(self._count(row), count), self.now_ms
