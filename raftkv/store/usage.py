"""Tracks the memory use of a database incrementally as commands change it.

The database's ``MemoryAccounting`` knows the exact size of strings and records which other values have changed. Those values are
measured in full, never by sampling: one large sampled element could inflate a list's size a thousandfold and cause all
other keys to be evicted. A large value that changed only slightly is queued for remeasurement, and meanwhile its size
is scaled by its element count.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Any, Final

from raftkv.fast import MemoryAccounting
from raftkv.store.keyspace import Database
from raftkv.store.memory import DEADLINE_BYTES
from raftkv.store.slots import SLOTS
from raftkv.store.value_types.registry import value_type_of

SMALL_ELEMENTS_MAX: Final = 64
"""Values with at most this many elements are remeasured after every change."""
DRIFT: Final = 8
"""A larger value is remeasured immediately once its element count has changed by 1 / DRIFT."""
CREDIT_MAX: Final = 100_000


class MemoryUsage:
    """Tracks the memory use of one database, based on the per-key sizes in the database's ``MemoryAccounting``.

    An instance becomes stale when the database replaces that ``MemoryAccounting``, as FLUSHDB does.
    """

    def __init__(self, database: Database, seed: int) -> None:
        self.database = database
        self.ledger = database.ledger = MemoryAccounting(seed) if database.ledger is None else database.ledger
        self.evicting: set[bytes] = set()
        """The keys whose eviction is in flight."""
        self._slot = 0 if len(self.ledger) < database.size else SLOTS
        """The next hash slot that :meth:`count` will scan for keys that existed before tracking began."""
        self._large: dict[bytes, tuple[int, int]] = {}
        """The (element count, size in bytes) of each large value when it was last measured."""
        self._remeasure_queue: OrderedDict[bytes, None] = OrderedDict()
        self._credit = 0

    @property
    def complete(self) -> bool:
        """Whether all keys that existed before tracking began have been counted."""
        return self._slot == SLOTS

    @property
    def key_bytes(self) -> int:
        """The memory overhead per key in bytes, beyond the key's name and value. The size of the JSON indexes is
        divided equally among the keys and included in this overhead.
        """
        return self.database.key_bytes + self._indexes // max(self.database.size, 1)

    @property
    def _indexes(self) -> int:
        return 0 if self.database.collections is None else self.database.collections.memory

    @property
    def used(self) -> int:
        """The bytes in use as of the last :meth:`update_sizes`."""
        database = self.database
        keys, deadlines = database.key_bytes * database.size, DEADLINE_BYTES * database.expires_count
        return self.ledger.total + keys + deadlines + self._indexes

    def count(self, keys: int) -> None:
        """Add about ``keys`` more keys to the memory accounting.

        Keys that existed before accounting was turned on are added gradually, by repeated calls.
        """
        while keys > 0 and self._slot < SLOTS:
            bucket = self.database.bucket(self._slot)
            for key, value in bucket.items():
                self.ledger.stored(key, value)
            if self.database.eventual:
                self.ledger.changed.update(bucket)  # a string here may be a CRDT counter, which is larger
            keys -= len(bucket)
            self._slot += 1

    def update_sizes(self, effort: int) -> None:
        """Update the recorded sizes of the values that changed since the last call.

        A large container whose length changed little is not measured at once. Its size is estimated, and it joins a
        queue for exact measurement. Each call works on that queue, visiting ``effort`` elements on average.
        """
        ledger, raw = self.ledger, self.database.raw
        for key in ledger.changed:
            value, known = raw(key), self._large.get(key)
            if known is not None:
                elements, size = known
                is_same = value is not None and not value_type_of(value).is_scalar and ledger.row(key)[0]
                if is_same and abs(len(value) - elements) * DRIFT < elements:
                    ledger.resize(key, size * len(value) // elements)
                    self._remeasure_queue[key] = None
                    continue
                del self._large[key]
                self._remeasure_queue.pop(key, None)
            if value is not None:
                self._measure(key, value)
        ledger.changed.clear()
        self._credit = min(self._credit + effort, CREDIT_MAX)
        while self._remeasure_queue and self._credit > 0:
            key, _ = self._remeasure_queue.popitem(last=False)
            self._credit -= self._large.pop(key)[0]
            self._measure(key, raw(key))

    def _measure(self, key: bytes, value: Any) -> None:
        size = self.database.weigh(key, value)
        self.ledger.resize(key, size)
        if not value_type_of(value).is_scalar and len(value) > SMALL_ELEMENTS_MAX:
            self._large[key] = len(value), size
