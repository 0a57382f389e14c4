"""Tracks each key's size, last access (LRU) and access frequency (LFU) while memory is limited, in Python.

This data is not replicated, and the effect of a log entry must never depend on it.

The frequency is a logarithmic counter, as in Redis: it starts at 5, an access increments it with a probability of one
in ``(count - 5) * log_factor + 1``, and it is decremented every ``decay_ms``.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from itertools import islice
from operator import itemgetter
from random import Random
from sys import getsizeof
from typing import Any, Final

from raftkv.fast.plain_hit_model import HitModel

GRAIN: Final = 16
"""The allocation granularity, in bytes."""
POOLED_MAX: Final = 512
"""The largest pooled allocation. Larger ones come from ``malloc``, which adds an 8-byte header."""
COUNT_FIRST: Final = 5
COUNT_MAX: Final = 255
USES_MAX: Final = 3
READS_MAX: Final = 2048
"""The maximum number of locally read keys that are queued for reporting to other nodes."""
READ_KEY_BYTES_MAX: Final = 1024
"""Reads of longer keys are not reported to other nodes."""
NUMBER_BYTES: Final = 32
"""The size of an int or float object."""
_EMPTY: Final = getsizeof(b"")


def weigh(strings: Iterable[bytes]) -> int:
    """Return the memory that the strings use. Strings of up to one byte are shared by Python and count as 0."""
    asked = (size + _EMPTY for size in map(len, strings) if size > 1)
    return sum((size + 8 * (size > POOLED_MAX) + GRAIN - 1) & -GRAIN for size in asked)


def weigh_key(key: bytes, value: object, _is_accounted: bool, /) -> int:
    """Return the memory of a key without a deadline, including its value if that is a string. In C, a key in a
    :class:`MemoryAccounting` has a second copy of its name.
    """
    return weigh((key, value) if type(value) is bytes else (key,))


def measure_objects(objects: Iterable[object]) -> int:
    """Return the total shallow size of the objects, each rounded up to the allocator's granularity."""
    return sum([size + GRAIN - 1 & -GRAIN for size in map(getsizeof, objects)])


def measure_strings(strings: Collection[bytes], samples: int) -> int:
    """Return the total size of the strings, extrapolated from the first ``samples`` (0 for all)."""
    if not samples or len(strings) <= samples:
        return weigh(strings)
    return weigh(islice(strings, samples)) * len(strings) // samples


@dataclass(slots=True)
class _KeyStats:
    index: int
    used_ms: int
    size: int = 0
    count: int = COUNT_FIRST
    container: bool = False
    uses: int = 0
    """The accesses since the key was created or its value was loaded, up to USES_MAX."""
    hit_class: int = 0


@dataclass(slots=True)
class _Spillable:
    index: int
    value_bytes: int
    stub: Any = None
    record_bytes: int = 0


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
        self.accesses = 0
        """The accesses and insertions while :attr:`learns` is set. The caller derives :attr:`now_ms` from them."""
        self._model: HitModel | None = None
        self.spill_bytes_min = 0
        """Strings that use at least this much memory, and all other values, are indexed as *spillable*; 0 disables the
        index. Set it before the first key is added.
        """
        self.spillable_bytes = 0
        """The total size of the spillable values, without their keys."""
        self.stubs = self.stubs_bytes = 0
        """The number of stubs kept by :meth:`keep_stub`, and the total size of their records."""
        self._spillable: dict[bytes, _Spillable] = {}
        self._spillable_order: list[bytes] = []
        self._rows: dict[bytes, _KeyStats] = {}
        self._keys: list[bytes] = []
        self._reads: dict[bytes, None] = {}
        self._last = b""
        self._rng = Random(seed)  # noqa: S311 -- protects no secret

    def __len__(self) -> int:
        return len(self._keys)

    @property
    def learns(self) -> bool:
        """Whether a :class:`HitModel` observes the accesses and scores the keys. Clearing this discards the model."""
        return self._model is not None

    @learns.setter
    def learns(self, learns: bool) -> None:
        self._model = (self._model or HitModel()) if learns else None

    @property
    def ghost_bytes(self) -> int:
        """The memory in which the model remembers removed keys."""
        return 0 if self._model is None else len(self._model.ghosts)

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
            if self._model is not None:
                self.accesses += 1
                row.hit_class = self._model.added(key, len(self._keys))
        else:
            self.use(key, False)
        if row.container or type(value) is not bytes:
            self.changed.add(key)
        row.container = type(value) is not bytes
        self.resize(key, weigh_key(key, value, True) if type(value) is bytes else 0)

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
        self._mark_used(row)
        if local and len(self._reads) < READS_MAX and len(key) <= READ_KEY_BYTES_MAX:
            self._reads[key] = None

    def _mark_used(self, row: _KeyStats) -> None:
        if self._model is not None:
            self.accesses += 1
            if age := self._idle(row):  # accesses within one command or burst count as one hit
                row.hit_class = self._model.hit(row.hit_class, age, len(self._keys))
        row.used_ms, row.uses = self.now_ms, min(row.uses + 1, USES_MAX)

    def resize(self, key: bytes, size: int, /) -> None:
        """Set the measured size of a key and its value."""
        row = self._rows.get(key)
        if row is not None:
            self.total += (size & -GRAIN) - row.size
            row.size = size & -GRAIN
            if self.spill_bytes_min:
                self._reindex(key, row.size - weigh_key(key, None, True))

    def forget(self, key: bytes, /) -> None:
        """Stop tracking a removed key."""
        row = self._rows.pop(key, None)
        if row is None:
            return
        self.total -= row.size
        if self._model is not None:
            self._model.removed(key, row.hit_class, self._idle(row), len(self._keys))
        self.pin(key)
        if row.container:
            self.changed.add(key)
        last = self._keys.pop()
        if last != key:
            self._keys[row.index] = last
            self._rows[last].index = row.index

    def release(self, limit: int, /) -> int:
        """Free up to ``limit`` entries of a discarded ledger, and return their number. Use no other method afterwards."""
        count = min(limit, len(self._keys))
        for _ in range(count):
            self.pin(self._keys[-1])
            del self._rows[self._keys.pop()]
        return count

    # ------------------------------------------------------------ spillable values
    @property
    def spillable_keys(self) -> int:
        return len(self._spillable)

    def _reindex(self, key: bytes, value_bytes: int) -> None:
        self.pin(key)
        if value_bytes >= (1 if self._rows[key].container else self.spill_bytes_min):
            self._spillable[key] = _Spillable(len(self._spillable), value_bytes)
            self._spillable_order.append(key)
            self.spillable_bytes += value_bytes

    def pin(self, key: bytes, /) -> None:
        """Treat a value as not spillable until it is next stored or resized."""
        entry = self._spillable.pop(key, None)
        if entry is None:
            return
        self.spillable_bytes -= entry.value_bytes
        self.stubs -= entry.stub is not None
        self.stubs_bytes -= entry.record_bytes
        last = self._spillable_order.pop()
        if last != key:
            self._spillable_order[entry.index] = last
            self._spillable[last].index = entry.index

    def keep_stub(self, key: bytes, stub: object, record_bytes: int, /) -> None:
        """Keep the stub from which a spillable value was just loaded, until the value changes. Spilling the value
        again then needs no write.
        """
        entry = self._spillable.get(key)
        if entry is not None:
            self.stubs += entry.stub is None
            self.stubs_bytes += record_bytes - entry.record_bytes
            entry.stub, entry.record_bytes = stub, record_bytes

    def stub_of(self, key: bytes, /) -> Any:
        """Return the stub given to :meth:`keep_stub`, or None if there is none or the value has changed since."""
        entry = self._spillable.get(key)
        return None if entry is None or key in self.changed else entry.stub

    # ------------------------------------------------------------ queries
    def _idle(self, row: _KeyStats) -> int:
        return max(self.now_ms - row.used_ms, 0)

    def _coldness(self, row: _KeyStats) -> int:
        if self._model is not None:
            return self._model.score(row.hit_class, self._idle(row), row.size)
        return self._idle(row) + (COUNT_MAX - self._count(row) << 48) * self.by_frequency

    def _count(self, row: _KeyStats) -> int:
        periods = self.now_ms // self.decay_ms - row.used_ms // self.decay_ms if self.decay_ms else 0
        return max(row.count - max(periods, 0), 0)

    def row(self, key: bytes, /) -> tuple[int, int, int]:
        """Return a key's size, idle time in milliseconds and LFU counter. An unknown key counts as new."""
        row = self._rows.get(key)
        return (0, 0, COUNT_FIRST) if row is None else (row.size, self._idle(row), self._count(row))

    def coldest(
        self, among: int | list[bytes], most: int, spared: set[bytes], spillable: bool = False, /
    ) -> list[tuple[int, int, bytes]]:
        """Return the ``most`` best eviction candidates as (score, size, key), best first, omitting the keys in
        ``spared``.

        A higher score means a longer idle time, a lower access frequency under LFU, or fewer expected hits per byte if
        :attr:`learns` is set. ``among`` is either a list of keys to consider or a number of keys to sample with
        replacement. If the database has no more keys than that number, all are considered. With ``spillable``, only
        spillable values are sampled, and the idle time of a value with at most one use counts 16-fold, and with two
        4-fold. So a scan does not displace the values in frequent use.
        """
        if isinstance(among, int):
            keys = self._spillable_order if spillable else self._keys
            among = keys if among >= len(keys) else self._rng.choices(keys, k=among)
        found = []
        for key in among:
            if (row := self._rows.get(key)) is not None and key not in spared:
                weight = 4 ** (USES_MAX - max(row.uses, 1)) if spillable else 1
                found.append((self._coldness(row) * weight, row.size, key))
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
                row.count = max(self._count(row), count)
                self._mark_used(row)
