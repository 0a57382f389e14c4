"""Tracks the memory use of a database incrementally as commands change it.

The database's ``MemoryAccounting`` knows the exact size of strings and records which other values have changed. Those values are
measured in full, never by sampling: one large sampled element could inflate a list's size a thousandfold and cause all
other keys to be evicted. A large value that changed only slightly is queued for remeasurement, and meanwhile its size
is scaled by its element count.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Sequence
from itertools import takewhile
from random import Random
from typing import Any, Final

from raftkv.fast import ColdValue, MemoryAccounting, weigh
from raftkv.indexes.fields.vectors import VectorIndex
from raftkv.store.cold import RECORD_BYTES_MAX, SPILL_BYTES_MIN, ColdStore, can_spill, paged_bytes
from raftkv.store.keyspace import Database
from raftkv.store.memory import ACCOUNTING_BYTES, DEADLINE_BYTES
from raftkv.store.pages import Pager
from raftkv.store.shared_usage import SharedUsage
from raftkv.store.slots import SLOTS, key_slot
from raftkv.store.value_types.registry import value_type_of

SMALL_ELEMENTS_MAX: Final = 64
"""Values with at most this many elements are remeasured after every change."""
DRIFT: Final = 8
"""A larger value is remeasured immediately once its element count has changed by 1 / DRIFT."""
CREDIT_MAX: Final = 100_000
_PAGEABLE_ELEMENT_BYTES: Final = 128
"""A busy stream of longer entries would otherwise be measured all the time."""
_PAGED_BYTES_PER_IDLE_MS: Final = 4096
"""A collection with pages moves whole only after an idle time in proportion to them, as its next use loads them all."""
KEYS_PER_STEP: Final = 1024
"""The number of existing keys measured per step when accounting starts."""
LABELS_SWEPT: Final = 8
"""The entries of the label index that each update checks, to release the memory of deleted time series."""
_SPILL_MEMORY_MIN: Final = weigh((bytes(SPILL_BYTES_MIN),))


class MemoryUsage:
    """Tracks the memory use of one database, based on the per-key sizes in the database's ``MemoryAccounting``.

    An instance becomes stale when the database replaces that ``MemoryAccounting``, as FLUSHDB does.
    """

    def __init__(self, database: Database, seed: int, *, spills: bool = False, pages: bool = False) -> None:
        """With ``spills``, the ledger also indexes the values that can move to disk. With ``pages``, large collections
        may move there in parts.
        """
        self.pages = pages
        self.pageable: dict[bytes, int] = {}
        """The memory that can move to disk, for each collection that has pages or needs them. The ledger pins these."""
        self.pageable_bytes = 0
        self._fixed: dict[bytes, int] = {}
        """The memory of each such collection that cannot move."""
        self._measured_at: dict[bytes, int] = {}
        """The ``input_bytes`` at which each was measured."""
        self._in_use: OrderedDict[bytes, None] = OrderedDict()
        """The collections whose remainder is pinned until they are idle."""
        self.database = database
        if database.ledger is None or (spills and not database.ledger.spill_bytes_min):
            database.ledger = MemoryAccounting(seed)
            database.ledger.spill_bytes_min = _SPILL_MEMORY_MIN if spills else 0
        self.ledger = database.ledger
        self.evicting: set[bytes] = set()
        """The keys whose eviction is in flight."""
        self._slot = 0 if len(self.ledger) < database.size else SLOTS
        """The next hash slot that :meth:`count` will scan for keys that existed before tracking began."""
        self._large: dict[bytes, tuple[int, int]] = {}
        """The (element count, size in bytes) of each large value when it was last measured, without its pages."""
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
        collections = self.database.collections
        size = sum(index.memory for index in (collections, self.database.labels) if index is not None)
        for index in () if collections is None else collections.search_indexes.values():
            size += sum([field.cache_bytes for field in index.fields.values() if type(field) is VectorIndex])
        return size

    @property
    def used(self) -> int:
        """The bytes in use as of the last :meth:`update_sizes`.

        A cold key's stub is counted in place of its row in the ledger. Its name is counted by the ``ColdStore``.
        """
        database, ledger = self.database, self.ledger
        if database.is_copy:  # its tables and deadlines are counted by SharedUsage
            keys, deadlines = ACCOUNTING_BYTES * len(ledger), 0
        else:
            keys, deadlines = database.key_bytes * database.size, DEADLINE_BYTES * database.expires_count
        accounting = ACCOUNTING_BYTES * ledger.spillable_keys + ledger.ghost_bytes
        return ledger.total + accounting + keys + deadlines + self._indexes

    def count(self, keys: int) -> None:
        """Add about ``keys`` more keys to the memory accounting.

        Keys that existed before accounting was turned on are added gradually, by repeated calls.
        """
        while keys > 0 and self._slot < SLOTS:
            bucket = self.database.bucket(self._slot)
            for key, value in self.database.own_items(self._slot) if self.database.is_copy else bucket.items():
                if type(value) is not ColdValue:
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
        ledger, stored = self.ledger, self.database.stored
        for key in ledger.changed:
            value, known = stored(key), self._large.get(key)
            if type(value) is ColdValue or (self.database.is_copy and self._is_counted_elsewhere(key)):
                value = None
                ledger.forget(key)  # it has a row if a command moved the stub here, or a rollback the shared value
            if known is not None:
                elements, size = known
                is_same = value is not None and ledger.row(key)[0] and not value_type_of(value).is_scalar
                if is_same and self.pages:
                    is_same = self._may_estimate(key, value, elements, size)
                if is_same and abs((length := self._resident_length(key, value)) - elements) * DRIFT < elements:
                    fixed = self._fixed.get(key, 0)
                    self._resize(key, value, fixed + (size - fixed) * length // elements)
                    self._remeasure_queue[key] = None
                    continue
                del self._large[key]
                self._remeasure_queue.pop(key, None)
            if value is not None:
                self._measure(key, value)
            elif self._fixed:
                self._forget_pageable(key)
        ledger.changed.clear()
        if self._in_use:
            self._unpin_idle()
        self.database.sweep_labels(LABELS_SWEPT)
        self._credit = min(self._credit + effort, CREDIT_MAX)
        while self._remeasure_queue and self._credit > 0:
            key, _ = self._remeasure_queue.popitem(last=False)
            elements, size = self._large.pop(key)
            self._credit -= max(elements, size // _PAGEABLE_ELEMENT_BYTES) if key in self._fixed else elements
            self._measure(key, stored(key))

    def _is_counted_elsewhere(self, key: bytes) -> bool:
        """Return whether an older database of the family holds the same value (:mod:`raftkv.store.shared_usage`)."""
        family, slot = self.database.family, key_slot(key)
        own = self.database.bucket(slot)
        return key in own and any(
            own.shares(older.bucket(slot), key) for older in family[: family.index(self.database)]
        )

    def _resize(self, key: bytes, value: Any, size: int) -> None:
        self.ledger.resize(key, size)
        if self.ledger.spill_bytes_min:
            if key in self._fixed:
                self._set_pageable(key, size - self._fixed[key])
                self.ledger.pin(key)
            elif not can_spill(key, value):
                self.ledger.pin(key)

    def _measure(self, key: bytes, value: Any) -> None:
        try:
            size = self.database.weigh(key, value)
            if self.pages:
                size = self._without_pages(key, value, size)
        except MemoryError:
            raise
        except Exception:  # noqa: BLE001 -- a value corrupted by a bug must not stop apply; the next snapshot reports it
            self.ledger.resize(key, 0)
            return
        self._resize(key, value, size)
        if not value_type_of(value).is_scalar and len(value) > SMALL_ELEMENTS_MAX:
            self._large[key] = self._resident_length(key, value), size

    # ------------------------------------------------------------ pages
    @property
    def paged_bytes(self) -> int:
        """The size of the pages of the collections that this database counts."""
        return sum([paged_bytes(self.database.stored(key)) for key in self._fixed])

    def _may_estimate(self, key: bytes, value: Any, elements: int, size: int) -> bool:
        """Return whether scaling a measured size is good enough for the tier."""
        if key in self._fixed:  # nothing refuses its writes, and a few long elements could fill the RAM
            return (self.database.input_bytes - self._measured_at[key]) * DRIFT < size
        return elements > value_type_of(value).spill_length_max or can_spill(key, value)

    def _resident_length(self, key: bytes, value: Any) -> int:
        return len(value) - (value.paged_length if key in self._fixed and paged_bytes(value) else 0)

    def _without_pages(self, key: bytes, value: Any, size: int) -> int:
        """Decide whether a value of a measured size moves to disk in pages, and return the part that is in memory."""
        self._forget_pageable(key)
        fits_record = size <= RECORD_BYTES_MAX and can_spill(key, value)
        if (paged_bytes(value) or not fits_record) and (paged := value_type_of(value).pageable(value)) is not None:
            size -= paged.paged_bytes
            self._measured_at[key] = self.database.input_bytes
            self._fixed[key] = 0 if fits_record else min(len(key) + paged.fixed_bytes(), size)
        return size

    def _set_pageable(self, key: bytes, size: int) -> None:
        self.pageable_bytes += max(size, 0) - self.pageable.pop(key, 0)
        if size > 0:
            self.pageable[key] = size

    def _forget_pageable(self, key: bytes) -> None:
        if self._fixed.pop(key, None) is not None:
            del self._measured_at[key]
            self._in_use.pop(key, None)
            self._set_pageable(key, 0)

    def page_out(self, store: ColdStore, key: bytes, wanted: int) -> int:
        """Call :meth:`Database.page_out`, and account for it."""
        freed = self.database.page_out(store, key, wanted)
        value, size = self.database.stored(key), self.ledger.row(key)[0] - freed
        if type(value) is ColdValue:  # a database that shares it has spilled it since the last update
            return 0
        if key in self._large and wanted <= freed < self.pageable.get(key, 0) // DRIFT:
            self._resize(key, value, size)
            self._large[key], self._remeasure_queue[key] = (self._resident_length(key, value), size), None
        else:
            self._measure(key, value)
        return freed

    def spill_rest(self, store: ColdStore, key: bytes, value_bytes_max: int) -> int:
        """Spill a collection whole that has no more to page out, or else pin it. Return the memory freed."""
        size = self.ledger.row(key)[0]
        fits, moved = size + paged_bytes(self.database.stored(key)) <= value_bytes_max, 0
        if fits and self._is_idle(key):
            moved = self.database.spill(store, [key])
        elif fits and key in self._fixed:
            self._in_use[key] = None
        self._set_pageable(key, 0)
        return size if moved else 0

    def _is_idle(self, key: bytes) -> bool:
        return self.ledger.row(key)[1] >= paged_bytes(self.database.stored(key)) // _PAGED_BYTES_PER_IDLE_MS

    def _unpin_idle(self) -> None:
        """Make the remainders of idle collections spillable again. The first that is in use goes last, and ends the call."""
        for key in [*takewhile(self._is_idle, self._in_use)]:
            del self._in_use[key]
            self._set_pageable(key, self.ledger.row(key)[0] - self._fixed[key])
        if self._in_use:
            self._in_use.move_to_end(next(iter(self._in_use)))


class KeyspaceUsage:
    """Tracks the memory use of all databases. Its totals are as of the last :meth:`refresh`."""

    def __init__(self, rng: Random, configure: Callable[[MemoryUsage], None] = lambda _usage: None) -> None:
        """``configure`` is called for each database that starts to be tracked."""
        self._rng = rng
        self._configure = configure
        self.databases: dict[int, MemoryUsage] = {}
        self._shared: SharedUsage | None = None
        self.pager: Pager | None = None
        """See :attr:`SharedUsage.pager`."""
        self.used = self.eventual_used = 0
        self.spillable_bytes = 0
        """The part of :attr:`used` that moving values to disk would free."""
        self.complete = True
        """Whether the totals include all keys."""
        self._learns = False
        self._clock = self._clock_ahead = 0

    def refresh(
        self,
        databases: Sequence[Database],
        now_ms: int,
        effort: int = 0,
        *,
        spills: bool = False,
        pages: bool = False,
        learns: bool = False,
    ) -> None:
        """Update the totals, and use ``now_ms`` as the time of subsequent key accesses.

        ``effort`` is passed to :meth:`MemoryUsage.update_sizes`. Call :meth:`stop` before changing ``spills`` or
        ``pages``. With ``learns``, the ledgers train models for ``allkeys-learned``.
        """
        usages = self.databases
        known = list(usages.values())
        clock, learned = self._advance_clock(now_ms), self._learns
        self._learns = learns
        total = eventual = spillable = 0
        self.complete, shares = True, False
        for number, database in enumerate(databases):
            usage = usages.get(number)
            if usage is None or usage.ledger is not database.ledger:  # after SWAPDB, FLUSHDB, a snapshot
                usage = usages[number] = next(
                    (usage for usage in known if usage.ledger is database.ledger), None
                ) or MemoryUsage(
                    database,
                    self._rng.getrandbits(64),
                    spills=spills and not database.eventual,
                    pages=pages and not database.eventual,
                )
                self._configure(usage)
                if database.family and not database.is_copy and not usage.complete:  # as after loading a snapshot
                    self._shared = SharedUsage(is_behind=True)
            ledger = usage.ledger
            ledger.now_ms = clock
            if database.family:
                shares = True
            if database.size or ledger.changed:
                usage.count(KEYS_PER_STEP)
                usage.update_sizes(effort)
                self.complete &= usage.complete
                used = usage.used
                total += used
                eventual += used * database.eventual
                spillable += ledger.spillable_bytes + ACCOUNTING_BYTES * ledger.spillable_keys + usage.pageable_bytes
            if learns or learned:
                ledger.learns = learns and database.evictable and (ledger.learns or database.size > 0)
        if self._shared is not None or shares:
            total += self._refresh_shared(databases, now_ms)
        self.used, self.eventual_used, self.spillable_bytes = total, eventual, spillable

    def _advance_clock(self, now_ms: int) -> int:
        """Return the time for the ledgers. While they learn, it counts the accesses to all databases instead of
        milliseconds, so that a pause in the traffic ages no key. It never jumps, so the keys keep their LRU order when
        the policy changes.
        """
        if not self._learns:
            self._clock = now_ms + self._clock_ahead
            return self._clock
        for usage in self.databases.values():
            self._clock += usage.ledger.accesses
            usage.ledger.accesses = 0
        self._clock_ahead = self._clock - now_ms
        return self._clock

    @property
    def lacks_shared_data(self) -> bool:
        """Whether :attr:`used` may be far too low, because what branches keep has not been measured once."""
        return self._shared is not None and self._shared.is_behind

    @property
    def swept_slots(self) -> int:
        """How many slots :mod:`raftkv.store.shared_usage` has measured since databases began to share."""
        return 0 if self._shared is None else self._shared.swept_slots

    def _refresh_shared(self, databases: Sequence[Database], now_ms: int) -> int:
        families = [database.family for database in databases if database.family and database.family[0] is database]
        if not families:
            self._shared = None
            return 0
        self._shared = self._shared or SharedUsage()
        self._shared.pager = self.pager if databases[0].may_page else None
        self._shared.refresh(families, now_ms)
        return self._shared.used

    def stop(self) -> None:
        """Turn accounting off, until the next :meth:`refresh`."""
        for usage in self.databases.values():
            usage.database.ledger = None
        self.databases, self._shared = {}, None
        self.used = self.eventual_used = self.spillable_bytes = 0
        self.complete = True
