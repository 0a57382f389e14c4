"""The tables of a database: its keys by hash slot, their deadlines, and the indexes derived from them."""

from __future__ import annotations

import sys
from array import array
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import partial
from itertools import chain, compress, filterfalse, islice
from random import Random
from typing import Any, ClassVar, Final

from raftkv.fast import ExpiryIndex, KeyTable, MemoryAccounting, load_deadlines, load_keys, weigh_key
from raftkv.fast.plain_key_frames import KeyColumns
from raftkv.indexes.definitions import Collections
from raftkv.protocol.slots import PlacedPrefixes, SlotOf
from raftkv.store.database.context import KeyspaceContext
from raftkv.store.database.deadlines import Deadlines
from raftkv.store.expiring_hash import ExpiringHash
from raftkv.store.key_filter import KeyFilter
from raftkv.store.memory import ACCOUNTING_BYTES, KEY_BYTES
from raftkv.store.slots import SLOTS, key_slot
from raftkv.store.timeseries.labels import LabelIndex
from raftkv.store.timeseries.series import Labels
from raftkv.store.value_types.expiring_hashes import EXPIRING_HASH
from raftkv.store.value_types.registry import known_type_of, value_type_of
from raftkv.store.value_types.timeseries import TIME_SERIES

LOCKED_KEYS_SKIPPED_MAX: Final = 2048
"""How many expired but locked keys active expiry passes over. It does so in every log entry until their locks end."""
KEYS_PER_UNIT: Final = 64
"""The unit of :meth:`Tables.release`: about the keys of one slot in a database of a million."""
UNITS_PER_STEP: Final = 16
_SOLE_REFERENCES: Final = 2
"""Those of the one owner of an object, and of the argument of ``getrefcount``."""
NO_KEYS: Final = KeyTable(frozen=True)
"""The table of every slot that has not been written to."""

_STAMPED: Final = 2


def _positions(flags: bytearray) -> Iterator[int]:
    at = flags.find(1)
    while at >= 0:
        yield at
        at = flags.find(1, at + 1)


class Tables:
    """Holds the data of a database. Its methods neither hide expired keys nor report changes."""

    eventual: ClassVar[bool] = False
    """Whether this is an eventually consistent (CRDT) database. Such a database needs to know what some commands did,
    not only which keys they changed.
    """
    quarantined: Collection[bytes] = ()
    """The keys that the tables lack because of an internal error. Only an eventual database has any."""

    __slots__ = (
        "_buckets",
        "_by_deadline",
        "_by_field_deadline",
        "_changed_at",
        "_dirty",
        "_expiring_hashes",
        "_keyspace",
        "awaited",
        "collections",
        "evictable",
        "expiries",
        "field_expires_count",
        "key_filter",
        "labels",
        "ledger",
        "on_change",
        "size",
        "watched",
    )

    def __init__(self, keyspace: KeyspaceContext) -> None:
        self._keyspace = keyspace
        self._buckets: list[KeyTable] = []
        """Empty until the first write. Assign it only with :meth:`_use_buckets`."""
        self.expiries: Mapping[bytes, int] = Deadlines(self._buckets)
        """The deadlines by key, in ms since the epoch."""
        self._dirty = bytearray()
        """For each slot: 1 if it has changed, and _STAMPED if only :meth:`take_dirty` has yet to learn that."""
        self._changed_at: array[int] | None = None
        self._by_deadline = ExpiryIndex()
        """The deadlines of the keys in time order. :meth:`_set_deadline` keeps it in sync with the tables."""
        self._expiring_hashes = KeyTable()
        """For each hash with field TTLs: its earliest deadline, and its number of deadlines in decimal. The fast path
        leaves these keys alone.
        """
        self._by_field_deadline = ExpiryIndex()
        """The same keys, by their earliest deadline. :meth:`index_fields` keeps both in sync."""
        self.field_expires_count = 0
        """The number of hash fields that have a TTL."""
        self.size = 0
        self.watched: Callable[[bytes], None] | None = None
        """The callback for every changed key, or None while no key of this database is watched."""
        self.on_change: Callable[[bytes], None] | None = None
        """A second callback for every changed key. It belongs to the data, and ``clear`` does not call it."""
        self.evictable = True
        """Whether keys may be evicted. It must be the same on every replica."""
        self.awaited: dict[bytes, Callable[[bytes], None]] | None = None
        """Callbacks by key, which are told of a change to their key before the next command runs, as blocked clients
        require. Writes to other keys are not slowed down. None if there are no such callbacks.
        """
        self.key_filter: KeyFilter | None = None
        """The keys whose writes leave the fast path and are reported (:meth:`Keyspace.filter_keys`), or None."""
        self.collections: Collections | None = None
        """The JSON indexes, which are updated on every key change, or None if there are none."""
        self.labels: LabelIndex | None = None
        """The label index of the time series, or None if none has had labels."""
        self.ledger: MemoryAccounting | None = None
        """This node's accounting of key sizes and accesses (:mod:`raftkv.store.usage`), or None if it is disabled."""

    # ---------------------------------------------------------------- keys
    def _use_buckets(self, buckets: list[KeyTable]) -> None:
        self._buckets, self.expiries = buckets, Deadlines(buckets)
        self._keyspace.allocated = None

    @property
    def is_allocated(self) -> bool:
        """Whether the database has tables, which it needs to hold a key."""
        return self._buckets != []

    def _allocate(self) -> None:
        self._use_buckets([NO_KEYS] * SLOTS)
        if not self._dirty:
            self._dirty = bytearray(SLOTS)

    def _own_slot(self, slot: int) -> KeyTable:
        """Return the table of a slot, ready to be changed."""
        if not self._buckets:
            self._allocate()
        bucket = self._buckets[slot]
        if bucket is NO_KEYS:
            bucket = self._buckets[slot] = KeyTable()
        return bucket

    def stored(self, key: bytes) -> Any:
        """Like :meth:`raw`, but return the stub of a cold value instead of reading it."""
        return self._buckets[key_slot(key)].get(key) if self._buckets else None

    def bucket(self, slot: int) -> KeyTable:
        """Return the table of one slot, which may hold stubs. Callers must not modify it."""
        return self._buckets[slot] if self._buckets else NO_KEYS

    def stored_keys(self) -> list[bytes]:
        """Return all keys, including expired ones, in the same order as :meth:`keys`."""
        return [*chain.from_iterable(self._buckets)]

    def used_slots(self) -> Iterator[int]:
        """Return the numbers of the non-empty slots, in order."""
        return compress(range(SLOTS), self._buckets)

    def used_tables(self) -> Iterator[tuple[int, KeyTable]]:
        """Return the non-empty slots with their tables, in order."""
        return compress(enumerate(self._buckets), self._buckets)

    @property
    def placed(self) -> PlacedPrefixes:
        """The placement rules that apply to this database."""
        return self._keyspace.placement.prefixes_in(self._keyspace.placed_number(self))

    @property
    def slot_of(self) -> SlotOf:
        """The function that returns the slot with which a key is owned, locked and moved."""
        return self._keyspace.placement[self._keyspace.placed_number(self)]

    def keys_by_slot(self, slots: range) -> Iterator[tuple[int, Collection[bytes]]]:
        """Yield the keys that move with ``slots``, each group after its slot. A slot may have several groups. Use or copy
        each before the database changes.
        """
        slot_of = self.slot_of
        for number in filter(self.bucket, self._keyspace.placement.buckets(slots) if self.size else ()):
            if slot_of is key_slot:
                groups: dict[int, Any] = {number: self.bucket(number)}
            else:
                groups = {}
                for key in self.bucket(number):
                    groups.setdefault(slot_of(key), []).append(key)
            yield from (group for group in groups.items() if group[0] in slots)

    @property
    def pinned_slots(self) -> Collection[int]:
        """The slots in which :meth:`is_pinned` may be true."""
        frozen, locked = self._keyspace.frozen_slots, self._keyspace.locked_slots
        return {*frozen, *locked} if locked else frozen

    def is_pinned(self, key: bytes) -> bool:
        """Return whether ``key`` must not be evicted, because it is locked or its slot is frozen."""
        return self.slot_of(key) in self._keyspace.frozen_slots or self._keyspace.is_locked(self.slot_of, key)

    def take_dirty(self) -> list[int]:
        """Return the slots that changed since the last call, and mark them clean."""
        dirty, self._dirty, self._changed_at = self._dirty, bytearray(len(self._dirty)), None
        return [*_positions(dirty.replace(bytes([_STAMPED]), b"\x01"))]

    def stamp_changes(self, stamp: int) -> array[int]:
        """Give ``stamp`` to the slots that may have changed since the last call, and return each slot's last stamp."""
        if self._changed_at is None:
            self._changed_at = array("Q", [stamp]) * SLOTS
        for slot in _positions(self._dirty):
            self._changed_at[slot], self._dirty[slot] = stamp, _STAMPED
        return self._changed_at

    # ---------------------------------------------------------------- deadlines
    @property
    def now_ms(self) -> int:
        """The current time of the keyspace, in ms since the epoch."""
        return self._keyspace.now_ms

    @property
    def expires_count(self) -> int:
        """The number of keys that have a TTL."""
        return len(self._by_deadline)

    @property
    def next_expiry_ms(self) -> int | None:
        """The earliest deadline of a key or hash field; None when nothing expires."""
        key_ms, field_ms = self._by_deadline.first_ms(), self._by_field_deadline.first_ms()
        return field_ms if key_ms is None or (field_ms is not None and field_ms < key_ms) else key_ms

    def due_keys(self, limit: int) -> list[bytes]:
        """Return up to ``limit`` expired keys, ordered by (deadline, key)."""
        return self._by_deadline.due(self._keyspace.now_ms, limit)

    def removable_keys(self, limit: int) -> list[bytes]:
        """Like :meth:`due_keys`, without the keys that transactions have locked."""
        return self._due_and_unlocked(self._by_deadline, limit)

    def removable_hashes(self, limit: int) -> list[bytes]:
        """Like :meth:`removable_keys`, for the hashes that have expired fields."""
        return self._due_and_unlocked(self._by_field_deadline, limit)

    def _due_and_unlocked(self, index: ExpiryIndex, limit: int) -> list[bytes]:
        keyspace = self._keyspace
        if not keyspace.locked_slots:
            return index.due(keyspace.now_ms, limit)
        due = index.due(keyspace.now_ms, limit + LOCKED_KEYS_SKIPPED_MAX)
        return [*islice(filterfalse(partial(keyspace.is_locked, self.slot_of), due), limit)]

    def soonest_keys(self, limit: int) -> list[bytes]:
        """Return up to ``limit`` keys that have a TTL, expired or not, ordered by (deadline, key)."""
        return self._by_deadline.due(1 << 63, limit)

    def sample_expiring(self, count: int, rng: Random) -> list[bytes]:
        """Return a random sample of ``count`` keys that have a TTL, possibly with repeats. If at most ``count`` keys
        have a TTL, return all of them.
        """
        if count >= len(self._by_deadline):
            return self.soonest_keys(count)
        key_at, random = self._by_deadline.key_at, rng.random
        return [key_at(random()) for _ in range(count)]

    def _set_deadline(self, key: bytes, at_ms: int | None) -> int | None:
        """Replace the deadline of a key that exists, and return the old one."""
        before = self._own_slot(key_slot(key)).set_deadline(key, at_ms)
        self._reindex_deadline(key, before, at_ms)
        return before

    def _reindex_deadline(self, key: bytes, before: int | None, after: int | None) -> None:
        if before:
            self._by_deadline.discard(before, key)
        if after:
            self._by_deadline.add(after, key)

    def _remove(self, key: bytes) -> tuple[Any, int | None]:
        """Remove a key that exists, and return its value and deadline."""
        bucket = self._own_slot(key_slot(key))
        if (at_ms := bucket.deadline(key)) is not None:
            self._reindex_deadline(key, at_ms, None)
        self.size -= 1
        if self.ledger is not None:
            self.ledger.forget(key)
        return bucket.pop(key), at_ms

    # ---------------------------------------------------------------- deadlines of hash fields
    @property
    def expiring_hashes(self) -> Iterable[bytes]:
        """The keys of the hashes that have field TTLs, in no particular order."""
        return self._expiring_hashes

    def has_expired_fields(self, key: bytes) -> bool:
        """Return whether ``key`` holds a hash with expired fields that are not yet removed."""
        return 0 < (self._expiring_hashes.deadline(key) or 0) <= self._keyspace.now_ms

    def index_fields(self, key: bytes, value: Any) -> None:
        """Record the field deadlines of ``value``, if it has any, in place of those recorded for ``key``."""
        hashes = self._expiring_hashes
        if old_ms := hashes.deadline(key):
            self._by_field_deadline.discard(old_ms, key)
            self.field_expires_count -= int(hashes.get(key))
        if type(value) is ExpiringHash:
            self._keyspace.mark_used(EXPIRING_HASH)
            first_ms, count = value.first_ms, len(value.deadlines)
            hashes.put(key, b"%d" % count)
            hashes.set_deadline(key, first_ms)
            self._by_field_deadline.add(first_ms, key)
            self.field_expires_count += count
        elif old_ms:
            hashes.pop(key)

    # ---------------------------------------------------------------- labels of time series
    def index_labels(self, key: bytes, labels: Labels) -> None:
        """Record the labels of the time series at ``key``. ``set`` does so itself."""
        if self.labels is None and labels:
            self.labels = LabelIndex()
        if self.labels is not None:
            self.labels.put(key, labels)

    def sweep_labels(self, count: int) -> None:
        """Check ``count`` entries of the label index, and remove those of deleted series."""
        if self.labels is not None:
            self.labels.sweep(count, lambda key: known_type_of(self.stored(key)) is TIME_SERIES)

    # ---------------------------------------------------------------- memory
    @property
    def key_bytes(self) -> int:
        """The bookkeeping overhead per key in bytes."""
        return KEY_BYTES if self.ledger is None else KEY_BYTES + ACCOUNTING_BYTES

    def weigh(self, key: bytes, value: Any, samples: int = 0) -> int:
        """Return the bytes of memory that a key and its value use in this process (see :mod:`raftkv.store.memory`).

        The bookkeeping overhead per key, :attr:`key_bytes`, is not included.
        """
        size = weigh_key(key, value, self.ledger is not None)
        return size if type(value) is bytes else size + value_type_of(value).measure_memory(value, samples)

    # ---------------------------------------------------------------- loading and freeing
    def restore(self, key: bytes, value: Any) -> None:
        """Store a value from a snapshot, without indexing it or reporting a change."""
        self.size += self._own_slot(slot := key_slot(key)).put(key, value)
        self._dirty[slot] = 1

    def restore_keys(self, body: bytes, start: int, unpackers: Mapping[int, Callable[[bytes], Any]]) -> KeyColumns:
        """Like :meth:`restore`, for a frame of keys (:func:`raftkv.fast.load_keys`). Return its columns."""
        if not self._buckets:
            self._allocate()
        self.size += load_keys(body, start, self._buckets, unpackers)
        for slot in (columns := KeyColumns.parse(body, start)).slots:
            self._dirty[slot] = 1
        return columns

    def restore_expiries(self, body: bytes, start: int) -> None:
        """Load a frame of deadlines. Expired keys remain until :meth:`expire_due` removes them."""
        if not self._buckets:
            self._allocate()
        load_deadlines(body, start, self._buckets, self._by_deadline)

    def release(self, limit: int) -> int:
        """Free up to ``limit`` units of a discarded database. A unit is KEYS_PER_UNIT keys or index entries.

        Return the units freed. The database is unusable afterwards. Freeing is incremental because freeing a million
        keys at once takes tenths of a second.
        """
        self.labels = None
        left = whole = KEYS_PER_UNIT * min(limit, 1 << 40)
        for index in (self._by_deadline, self._by_field_deadline):
            count = min(len(index), left)
            index.truncate(len(index) - count)
            left -= count
        left -= self._expiring_hashes.release(left)
        if self.ledger is not None and sys.getrefcount(self.ledger) == _SOLE_REFERENCES:
            left -= self.ledger.release(left)
        buckets = self._buckets
        while buckets and left > 0:
            if sys.getrefcount(buckets[-1]) == _SOLE_REFERENCES:  # otherwise another database has the table too
                left -= buckets[-1].release(left)
            if left:
                buckets.pop()
                left -= 1
        if left:
            self.ledger = None
        return -((left - whole) // KEYS_PER_UNIT)

    def _take_keys(self, garbage: Iterable[KeyTable] = ()) -> Iterator[None]:
        """Leave the database without keys and ledger, and return the steps that free them and ``garbage``."""
        old = Tables(self._keyspace)
        old._buckets = [*filter(None, self._buckets), *filter(None, garbage)]
        self._buckets.clear()
        old._by_deadline, self._by_deadline = self._by_deadline, old._by_deadline
        old._by_field_deadline, self._by_field_deadline = self._by_field_deadline, old._by_field_deadline
        old._expiring_hashes, self._expiring_hashes = self._expiring_hashes, old._expiring_hashes
        old.ledger, self.ledger, self.labels = self.ledger, None, None
        self.size = self.field_expires_count = 0
        return old._steps()

    def _steps(self) -> Iterator[None]:
        while self.release(UNITS_PER_STEP):
            yield
