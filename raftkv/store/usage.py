"""How much memory a database takes, kept up to date while commands change it.

Its ledger knows strings to the byte, and which other values have changed. Those are weighed whole, never by a sample: one
large element among the drawn would make a list seem a thousand times its size, and cost all other keys their lives. A
large value that has changed only a little waits for its turn, and counts by its number of elements until then.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Any, Final

from raftkv.fast import Ledger
from raftkv.store.keyspace import Database
from raftkv.store.slots import SLOTS
from raftkv.store.weights import DEADLINE_BYTES, weight_of

FEW: Final = 64
"""A value of no more elements is weighed after each change,"""
DRIFT: Final = 8
"""and so is one whose number of elements has changed by one in so many."""
CREDIT_MAX: Final = 100_000


class Usage:
    """Of one database, which it gives a ledger. It is void once the database has another, as after FLUSHDB."""

    def __init__(self, database: Database, seed: int) -> None:
        self.database = database
        self.ledger = database.ledger = Ledger(seed) if database.ledger is None else database.ledger
        self.doomed: set[bytes] = set()
        """Keys whose eviction is on its way."""
        self._slot = 0 if len(self.ledger) < database.size else SLOTS
        """From here on there are keys that the ledger does not know yet."""
        self._large: dict[bytes, tuple[int, int]] = {}
        """Elements and bytes, when they were last weighed."""
        self._waiting: OrderedDict[bytes, None] = OrderedDict()
        self._credit = 0

    @property
    def complete(self) -> bool:
        """All keys are counted."""
        return self._slot == SLOTS

    @property
    def key_bytes(self) -> int:
        """What a key takes beside its size in the ledger, with an equal share of the indexes over documents."""
        return self.database.key_bytes + self._indexes // max(self.database.size, 1)

    @property
    def _indexes(self) -> int:
        return 0 if self.database.collections is None else self.database.collections.memory

    @property
    def used(self) -> int:
        """Bytes, as of the last :meth:`settle`."""
        database = self.database
        keys, deadlines = database.key_bytes * database.size, DEADLINE_BYTES * database.expires_count
        return self.ledger.total + keys + deadlines + self._indexes

    def count(self, keys: int) -> None:
        """Go on with about so many of the keys that were there before."""
        while keys > 0 and self._slot < SLOTS:
            bucket = self.database.bucket(self._slot)
            for key, value in bucket.items():
                self.ledger.stored(key, value)
            if self.database.eventual:
                self.ledger.changed.update(bucket)  # a string there may be a counter, which takes more
            keys -= len(bucket)
            self._slot += 1

    def settle(self, effort: int) -> None:
        """Take note of what has changed, and look at ``effort`` elements, on average, of values that wait."""
        ledger, raw = self.ledger, self.database.raw
        for key in ledger.changed:
            value, known = raw(key), self._large.get(key)
            if known is not None:
                elements, size = known
                is_same = value is not None and weight_of(value).walks and ledger.row(key)[0]
                if is_same and abs(len(value) - elements) * DRIFT < elements:
                    ledger.resize(key, size * len(value) // elements)
                    self._waiting[key] = None
                    continue
                del self._large[key]
                self._waiting.pop(key, None)
            if value is not None:
                self._weigh(key, value)
        ledger.changed.clear()
        self._credit = min(self._credit + effort, CREDIT_MAX)
        while self._waiting and self._credit > 0:
            key, _ = self._waiting.popitem(last=False)
            self._credit -= self._large.pop(key)[0]
            self._weigh(key, raw(key))

    def _weigh(self, key: bytes, value: Any) -> None:
        size = self.database.weigh(key, value)
        self.ledger.resize(key, size)
        if weight_of(value).walks and len(value) > FEW:
            self._large[key] = len(value), size
