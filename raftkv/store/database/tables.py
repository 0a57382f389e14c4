"""The tables of a database: its keys by hash slot, their deadlines, and the indexes derived from them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping
from itertools import chain, compress
from random import Random
from typing import Any, ClassVar, Final

from raftkv.fast import ExpiryIndex, MemoryAccounting, weigh
from raftkv.indexes.definitions import Collections
from raftkv.store.database.context import KeyspaceContext
from raftkv.store.expiring_hash import ExpiringHash
from raftkv.store.key_filter import KeyFilter
from raftkv.store.memory import ACCOUNTING_BYTES, KEY_BYTES
from raftkv.store.slots import SLOTS, key_slot
from raftkv.store.timeseries.labels import LabelIndex
from raftkv.store.timeseries.series import Labels
from raftkv.store.value_types.expiring_hashes import EXPIRING_HASH
from raftkv.store.value_types.registry import known_type_of, value_type_of
from raftkv.store.value_types.timeseries import TIME_SERIES

EXPIRIES_PER_SLOT: Final = 64
"""The number of expiry entries that cost as much to free as one slot."""


class Tables:
    """Holds the data of a database. Its methods neither hide expired keys nor report changes."""

    eventual: ClassVar[bool] = False
    """Whether this is an eventually consistent (CRDT) database. Such a database needs to know what some commands did,
    not only which keys they changed.
    """

    __slots__ = (
        "_buckets",
        "_by_deadline",
        "_by_field_deadline",
        "_dirty",
        "_expires",
        "_expiring_hashes",
        "_keyspace",
        "awaited",
        "collections",
        "evictable",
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
        self._buckets: list[dict[bytes, Any]] = []
        self._dirty = bytearray()
        self._expires: MutableMapping[bytes, int] = {}
        self._by_deadline = ExpiryIndex()
        """The deadlines of ``_expires`` in time order. :meth:`_set_deadline` and :meth:`_drop_deadline` keep both in
        sync.
        """
        self._expiring_hashes: dict[bytes, tuple[int, int]] = {}
        """For each hash with field TTLs: its earliest deadline, and its number of deadlines. The fast path leaves
        these keys alone.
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
    def _allocate(self) -> None:
        self._buckets = [{} for _ in range(SLOTS)]
        if not self._dirty:
            self._dirty = bytearray(SLOTS)

    def stored(self, key: bytes) -> Any:
        """Like :meth:`raw`, but return the stub of a cold value instead of reading it."""
        return self._buckets[key_slot(key)].get(key) if self._buckets else None

    def bucket(self, slot: int) -> dict[bytes, Any]:
        """Return the underlying dict of one slot, which may hold stubs. Callers must not modify it."""
        return self._buckets[slot] if self._buckets else {}

    def stored_keys(self) -> list[bytes]:
        """Return all keys, including expired ones, in the same order as :meth:`keys`."""
        return [*chain.from_iterable(self._buckets)]

    def used_slots(self) -> Iterator[int]:
        """Return the numbers of the non-empty slots, in order."""
        return compress(range(SLOTS), self._buckets)

    @property
    def frozen_slots(self) -> range:
        """The slots whose keys must not be evicted, because they are being copied to another shard."""
        return self._keyspace.frozen_slots

    def take_dirty(self) -> list[int]:
        """Return the slots that changed since the last call, and mark them clean."""
        dirty = self._dirty
        if not dirty:
            return []
        found = []
        at = dirty.find(1)
        while at >= 0:
            found.append(at)
            at = dirty.find(1, at + 1)
        self._dirty = bytearray(len(dirty))
        return found

    # ---------------------------------------------------------------- deadlines
    @property
    def now_ms(self) -> int:
        """The current time of the keyspace, in ms since the epoch."""
        return self._keyspace.now_ms

    @property
    def expiries(self) -> Mapping[bytes, int]:
        """The deadlines by key, in ms since the epoch."""
        return self._expires

    @property
    def expires_count(self) -> int:
        """The number of keys that have a TTL."""
        return len(self._expires)

    @property
    def next_expiry_ms(self) -> int | None:
        """The earliest deadline of a key or hash field; None when nothing expires."""
        key_ms, field_ms = self._by_deadline.first_ms(), self._by_field_deadline.first_ms()
        return field_ms if key_ms is None or (field_ms is not None and field_ms < key_ms) else key_ms

    def due_keys(self, limit: int) -> list[bytes]:
        """Return up to ``limit`` expired keys, ordered by (deadline, key)."""
        return self._by_deadline.due(self._keyspace.now_ms, limit)

    def soonest_keys(self, limit: int) -> list[bytes]:
        """Return up to ``limit`` keys that have a TTL, expired or not, ordered by (deadline, key)."""
        return self._by_deadline.due(1 << 63, limit)

    def sample_expiring(self, count: int, rng: Random) -> list[bytes]:
        """Return a random sample of ``count`` keys that have a TTL, possibly with repeats. If at most ``count`` keys
        have a TTL, return all of them.
        """
        if count >= len(self._expires):
            return list(self._expires)
        key_at, random = self._by_deadline.key_at, rng.random
        return [key_at(random()) for _ in range(count)]

    def _set_deadline(self, key: bytes, at_ms: int) -> None:
        before = self._expires.get(key)
        if before is not None:
            self._by_deadline.discard(before, key)
        self._by_deadline.add(at_ms, key)
        self._expires[key] = at_ms

    def _drop_deadline(self, key: bytes) -> int | None:
        at_ms = self._expires.pop(key, None)
        if at_ms is not None:
            self._by_deadline.discard(at_ms, key)
        return at_ms

    # ---------------------------------------------------------------- deadlines of hash fields
    @property
    def expiring_hashes(self) -> Iterable[bytes]:
        """The keys of the hashes that have field TTLs, in no particular order."""
        return self._expiring_hashes

    def has_expired_fields(self, key: bytes) -> bool:
        """Return whether ``key`` holds a hash with expired fields that are not yet removed."""
        return key in self._expiring_hashes and self._expiring_hashes[key][0] <= self._keyspace.now_ms

    def index_fields(self, key: bytes, value: Any) -> None:
        """Record the field deadlines of ``value``, if it has any, in place of those recorded for ``key``."""
        if (old := self._expiring_hashes.pop(key, None)) is not None:
            self._by_field_deadline.discard(old[0], key)
            self.field_expires_count -= old[1]
        if type(value) is ExpiringHash:
            self._keyspace.mark_used(EXPIRING_HASH)
            self._expiring_hashes[key] = value.first_ms, len(value.deadlines)
            self._by_field_deadline.add(value.first_ms, key)
            self.field_expires_count += len(value.deadlines)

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
        return weigh((key,)) + value_type_of(value).measure_memory(value, samples)

    # ---------------------------------------------------------------- loading and freeing
    def restore(self, slot: int, items: Iterable[tuple[bytes, Any]]) -> None:
        """Add keys from a snapshot. The keys must be new and belong to ``slot``; their deadlines are restored
        separately.
        """
        if not self._buckets:
            self._allocate()
        bucket = self._buckets[slot]
        before = len(bucket)
        if self._keyspace.may_hold(EXPIRING_HASH):
            items = list(items)
            for key, value in items:
                if type(value) is ExpiringHash:
                    self.index_fields(key, value)
        bucket.update(items)
        self.size += len(bucket) - before
        self._dirty[slot] = 1

    def restore_expiries(self, expiries: dict[bytes, int]) -> None:
        """Set the deadlines of all keys loaded from a snapshot. Expired keys remain until :meth:`expire_due` removes
        them.
        """
        self._expires = expiries
        self._by_deadline = ExpiryIndex()
        add = self._by_deadline.add
        for key, at_ms in expiries.items():
            add(at_ms, key)

    def release(self, limit: int) -> int:
        """Free part of a discarded database: up to ``limit`` hash slots, where EXPIRIES_PER_SLOT deadlines count as one
        slot.

        Return the amount freed, in the same unit. The database is unusable afterwards. Freeing is incremental because
        freeing a million keys at once takes tenths of a second.
        """
        self.ledger = self.labels = None
        expired = min(len(self._expires), EXPIRIES_PER_SLOT * limit)
        for _ in range(expired):
            self._expires.popitem()
        self._by_deadline.truncate(len(self._expires))
        while self._expiring_hashes and expired < EXPIRIES_PER_SLOT * limit:
            self._expiring_hashes.popitem()
            expired += 1
        self._by_field_deadline.truncate(len(self._expiring_hashes))
        slots = min(len(self._buckets), limit - expired // EXPIRIES_PER_SLOT)
        del self._buckets[len(self._buckets) - slots :]
        return slots + -(-expired // EXPIRIES_PER_SLOT)
