"""Tracks each key's size, last access (LRU) and access frequency (LFU) while memory is limited, in Python.

This data is not replicated, and the effect of a log entry must never depend on it.

The frequency is a logarithmic counter, as in Redis: it starts at 5, an access increments it with a probability of one
in ``(count - 5) * log_factor + 1``, and it is decremented every ``decay_ms``.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from operator import itemgetter
from random import Random
from sys import getsizeof
from typing import Final

GRAIN: Final = 16
"""The allocation granularity, in bytes."""
POOLED_MAX: Final = 512
"""The largest pooled allocation. Larger ones come from ``malloc``, which adds an 8-byte header."""
COUNT_FIRST: Final = 5
COUNT_MAX: Final = 255
READS_MAX: Final = 2048
"""The maximum number of locally read keys that are queued for reporting to other nodes."""
READ_KEY_BYTES_MAX: Final = 1024
"""Reads of longer keys are not reported to other nodes."""
_EMPTY: Final = getsizeof(b"")


def weigh(strings: Iterable[bytes]) -> int:
    """Return the memory that the strings use. Strings of up to one byte are shared by Python and count as 0."""
    asked = (size + _EMPTY for size in map(len, strings) if size > 1)
    return sum((size + 8 * (size > POOLED_MAX) + GRAIN - 1) & -GRAIN for size in asked)


@dataclass(slots=True)
class _KeyStats:
    index: int
    used_ms: int
    size: int = 0
    count: int = COUNT_FIRST
    container: bool = False


class MemoryAccounting:
    """The sizes and the LRU/LFU statistics of the keys of one database."""

    def __init__(self, seed: int) -> None:
        self.total = 0
        """The total size of all keys."""
        self.changed: set[bytes] = set()
        """The keys whose values must be measured and passed to :meth:`resize`, and the keys of containers that were
        removed. :class:`raftkv.store.usage.MemoryUsage` processes and empties the set.
        """
        self.now_ms = self.log_factor = self.decay_ms = 0
        self.by_frequency = False
        self._rows: dict[bytes, _KeyStats] = {}
        self._keys: list[bytes] = []
        self._reads: dict[bytes, None] = {}
        self._last = b""
        self._rng = Random(seed)  # noqa: S311 -- protects no secret

    def __len__(self) -> int:
        return len(self._keys)

    # ------------------------------------------------------------ updates from commands
    def stored(self, key: bytes, value: object, /) -> None:
        """Record a write to a key. A string is measured at once. For any other value, the key gets size 0 and is added
        to :attr:`changed`, to be measured later.
        """
        row = self._rows.get(key)
        if row is None:
            row = self._rows[key] = _KeyStats(len(self._keys), self.now_ms)
            self._keys.append(key)
            self._last = key
        else:
            self.use(key, False)
        self.resize(key, weigh((key, value)) if type(value) is bytes else 0)
        if row.container or type(value) is not bytes:
            self.changed.add(key)
        row.container = type(value) is not bytes

    def use(self, key: bytes, local: bool, /) -> None:
        """Update a key's LRU time and LFU counter for an access. ``local`` means that the command runs only on this
        node, as a read does.

        Consecutive calls with the same ``bytes`` object as the key are taken to come from one command, and count as one
        access.
        """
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
        """Set the measured size of a key and its value."""
        row = self._rows.get(key)
        if row is not None:
            self.total += (size & -GRAIN) - row.size
            row.size = size & -GRAIN

    def forget(self, key: bytes, /) -> None:
        """Stop tracking a removed key."""
        row = self._rows.pop(key, None)
        if row is None:
            return
        self.total -= row.size
        if row.container:
            self.changed.add(key)
        last = self._keys.pop()
        if last != key:
            self._keys[row.index] = last
            self._rows[last].index = row.index

    # ------------------------------------------------------------ queries
    def _count(self, row: _KeyStats) -> int:
        periods = self.now_ms // self.decay_ms - row.used_ms // self.decay_ms if self.decay_ms else 0
        return max(row.count - max(periods, 0), 0)

    def row(self, key: bytes, /) -> tuple[int, int, int]:
        """Return a key's size, idle time in milliseconds and LFU counter. An unknown key counts as new."""
        row = self._rows.get(key)
        return (0, 0, COUNT_FIRST) if row is None else (row.size, max(self.now_ms - row.used_ms, 0), self._count(row))

    def coldest(self, among: int | list[bytes], most: int, spared: set[bytes], /) -> list[tuple[int, int, bytes]]:
        """Return the ``most`` best eviction candidates as (score, size, key), best first, omitting the keys in
        ``spared``.

        A higher score means a longer idle time or, under LFU, a lower access frequency. ``among`` is either a list of
        keys to consider or a number of keys to sample with replacement. If the database has no more keys than that
        number, all are considered.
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
        """Return the keys that this node's clients have read since the last call, and their LFU counters. Reads are not
        in the Raft log, so other nodes learn of them only from this report.
        """
        keys, self._reads = list(self._reads), {}
        return keys, bytes(self._count(self._rows[key]) if key in self._rows else 0 for key in keys)

    def merge_reads(self, keys: list[bytes], counts: bytes, /) -> None:
        """Record the reads that another node served, as reported by its :meth:`take_reads`. Each key is marked as just
        accessed, and gets the higher of the two nodes' LFU counters.
        """
        for key, count in zip(keys, counts, strict=False):
            row = self._rows.get(key)
            if row is not None:
                row.count, row.used_ms = max(self._count(row), count), self.now_ms
