"""The keyspace: numbered databases that map keys to typed values.

A database is 16384 small dicts, one per hash slot, rather than one large dict, for four reasons:

* a Python dict of a million keys is rehashed all at once when it grows, a pause of 30 ms or more;
* SCAN needs a cursor that stays valid after any change and on any node, and the slot number is such a cursor;
* CLUSTER COUNTKEYSINSLOT and GETKEYSINSLOT need only one lookup;
* the state digest is cached per slot, so only changed slots are rehashed.

Every lookup compares the key's deadline with :attr:`Keyspace.now_ms`, which the state machine sets from the timestamp
of the entry that it applies or the read that it serves. An expired key becomes invisible immediately. It is removed
later during apply (:mod:`raftkv.machine.expiry`), at the same log entry on every replica. A lookup that finds an
expired key records the deadline in :attr:`Keyspace.observed_expiry_ms`, because a read's clock may be ahead of the
log's.

Iteration always follows insertion order, never hash order, so all replicas give the same replies.
"""

from __future__ import annotations

from binascii import crc_hqx
from collections.abc import Iterable, Iterator
from itertools import compress
from operator import attrgetter
from typing import TYPE_CHECKING, Any, ClassVar, Final

from raftkv.documents.indexes import Collections
from raftkv.errors import CommandError, WrongTypeError
from raftkv.fast import ExpiryIndex, MemoryAccounting, delete_keys, patch, run, run_each, run_sessions, weigh
from raftkv.store.library import Library
from raftkv.store.memory import ACCOUNTING_BYTES, KEY_BYTES
from raftkv.store.sets import IndexedSet
from raftkv.store.slots import SLOTS, key_slot
from raftkv.store.value_types.registry import value_type_of
from raftkv.store.zset import ZSet

if TYPE_CHECKING:
    from collections.abc import Callable
    from random import Random

    from raftkv.fast.plain import Buffer, SessionTable
    from raftkv.store.value_types.base import ValueType

DATABASES: Final = 16
FAST_REPLY_BYTES_MAX: Final = 64 * 1024
"""The reply size at which one :meth:`Database.run` call stops. A command with a longer reply is left to the general
path.
"""

_NO_KEYS: Final[list[dict[bytes, Any]]] = [{}] * SLOTS
"""The shared empty slots that fast-path reads use for a database that has not allocated its own."""

_EXPIRES: Final = attrgetter("_expires")

SLOTS_PER_STEP: Final = 512
"""The number of slots freed per step when a database is cleared (see :mod:`raftkv.util.chunking`)."""
EXPIRIES_PER_SLOT: Final = 64
"""The number of expiry entries that cost as much to free as one slot."""


def type_name(value: Any) -> str:
    """Return the name that TYPE reports for ``value``, which may be an instance of a subclass of a value type."""
    return value_type_of(value).name


def _empty_like(ledger: MemoryAccounting) -> MemoryAccounting:
    fresh = MemoryAccounting(ledger.now_ms)
    fresh.now_ms, fresh.by_frequency = ledger.now_ms, ledger.by_frequency
    fresh.log_factor, fresh.decay_ms = ledger.log_factor, ledger.decay_ms
    return fresh


class Database:
    """One numbered database. Keys and strings are ``bytes``. Empty containers are deleted, except for streams.

    Call :meth:`touch` after changing a container in place. All other mutators do so themselves.
    """

    eventual: ClassVar[bool] = False
    """Whether this is an eventually consistent (CRDT) database. Such a database needs to know what some commands did,
    not only which keys they changed.
    """

    __slots__ = (
        "_buckets",
        "_by_deadline",
        "_dirty",
        "_expires",
        "_keyspace",
        "awaited",
        "collections",
        "ledger",
        "size",
        "watched",
    )

    def __init__(self, keyspace: Keyspace) -> None:
        self._keyspace = keyspace
        self._buckets: list[dict[bytes, Any]] = []
        self._dirty = bytearray()
        self._expires: dict[bytes, int] = {}
        self._by_deadline = ExpiryIndex()
        """The deadlines of ``_expires`` in time order. :meth:`_set_deadline` and :meth:`_drop_deadline` keep both in
        sync.
        """
        self.size = 0
        self.watched: Callable[[bytes], None] | None = None
        """The callback for every changed key, or None while no key of this database is watched."""
        self.awaited: dict[bytes, Callable[[bytes], None]] | None = None
        """Callbacks by key, which are told of a change to their key before the next command runs, as blocked clients
        require. Writes to other keys are not slowed down. None if there are no such callbacks.
        """
        self.collections: Collections | None = None
        """The JSON indexes, which are updated on every key change, or None if there are none."""
        self.ledger: MemoryAccounting | None = None
        """This node's accounting of key sizes and accesses (:mod:`raftkv.store.usage`), or None if it is disabled."""

    # ---------------------------------------------------------------- look-up
    def get(self, key: bytes) -> Any:
        """Return the value at ``key``, or None if the key is missing or expired."""
        if not self.size:
            return None
        # key_slot inlined: this and set() are the hot path, where each call costs as much as the work.
        slot = key_slot(key) if b"{" in key else crc_hqx(key, 0) & 0x3FFF
        value = self._buckets[slot].get(key)
        if value is not None and self._expires:
            at_ms = self._expires.get(key)
            if at_ms is not None and at_ms <= self._keyspace.now_ms:
                self._keyspace.observe_expiry(at_ms)
                return None
        if self.ledger is not None:
            self.ledger.use(key, self._keyspace.local)
        return value

    def peek(self, key: bytes) -> Any:
        """Like :meth:`get`, but do not count as an access for LRU and LFU eviction."""
        if self.ledger is None:
            return self.get(key)
        return self.raw(key) if self._alive(key) else None

    def typed(self, key: bytes, kind: type[Any]) -> Any:
        """Return the value at ``key``, which must be of type ``kind``, or None if the key is missing.

        Raises WrongTypeError if the key holds another type.
        """
        value = self.get(key)
        if value is not None and type(value) is not kind:
            raise WrongTypeError
        return value

    def __contains__(self, key: bytes) -> bool:
        return self.peek(key) is not None

    def run(self, data: Buffer, at: int, max_commands: int, proto: int, *, writes: bool) -> tuple[int, int, int, bytes]:
        """Execute up to ``max_commands`` encoded commands from offset ``at`` with :func:`raftkv.fast.run`.

        Execution stops at the first command that the fast path cannot handle. Returns (next offset, commands executed,
        nil replies, encoded replies).
        """
        changed_keys: list[bytes] = []
        at, done, grown, misses, replies = run(
            data, at, max_commands, proto, *self._fast_path_args(changed_keys, writes=writes)
        )
        if grown or changed_keys:
            self._after_fast_path(grown, changed_keys)
        return at, done, misses, replies

    def run_each(self, rows: list[bytes], proto: int, *, writes: bool) -> tuple[list[Any], int]:
        """Like :meth:`run`, for a list of byte strings (``rows``) that each hold the commands of one client.

        Return the replies by row, as :func:`raftkv.fast.run_each` does, and the number of nil replies.
        """
        changed_keys: list[bytes] = []
        replies, grown, misses = run_each(rows, proto, *self._fast_path_args(changed_keys, writes=writes))
        if grown or changed_keys:
            self._after_fast_path(grown, changed_keys)
        return replies, misses

    def run_sessions(self, groups: list[Any], at: int, sessions: SessionTable) -> list[tuple[bytes, bytes]]:
        """Like :meth:`run`, for session requests. Return their results, as :func:`raftkv.fast.run_sessions` does."""
        changed_keys: list[bytes] = []
        results, grown = run_sessions(groups, at, sessions, 2, *self._fast_path_args(changed_keys, writes=True))
        if grown or changed_keys:
            self._after_fast_path(grown, changed_keys)
        return results

    def _fast_path_args(
        self, changed_keys: list[bytes], slot_states: bytearray | None = None, *, writes: bool
    ) -> tuple[Any, ...]:
        """Return the internal structures of this database that the fast path (:mod:`raftkv.fast`) takes as arguments.

        The fast path appends each key that it changes to ``changed_keys``, but only if the database has a change
        callback (:attr:`watched`) or a JSON index. ``slot_states`` replaces those of the keyspace.
        """
        if writes and not self._buckets:
            self._allocate()
        return (
            self._buckets or _NO_KEYS,
            self._expires,
            self._by_deadline,
            self._dirty if writes else None,
            None if self.watched is None and self.collections is None else changed_keys,
            self._keyspace.now_ms,
            IndexedSet,
            ZSet,
            FAST_REPLY_BYTES_MAX,
            self.eventual,
            self.awaited,
            self.ledger,
            slot_states or self._keyspace.slot_states,
        )

    def _after_fast_path(self, size_delta: int, changed_keys: list[bytes]) -> None:
        self.size += size_delta
        if self.collections is not None:
            self.collections.update_keys(changed_keys, self.raw)
        if self.watched is not None:
            for key in changed_keys:
                self.watched(key)

    def raw(self, key: bytes) -> Any:
        """Return the value at ``key``, even if the key has expired but is not yet removed."""
        return self._buckets[key_slot(key)].get(key) if self._buckets else None

    # ---------------------------------------------------------------- change
    def _allocate(self) -> None:
        self._buckets = [{} for _ in range(SLOTS)]
        if not self._dirty:
            self._dirty = bytearray(SLOTS)

    def touch(self, key: bytes) -> None:
        """Record that the value or expiry time of ``key`` was changed in place, and notify observers."""
        if self.ledger is not None:
            self.ledger.use(key, False)
            self.ledger.changed.add(key)
        self._dirty[key_slot(key)] = 1
        if self.collections is not None:
            self.collections.update_keys((key,), self.raw)
        if self.watched is not None:
            self.watched(key)
        if self.awaited is not None and key in self.awaited:
            self.awaited[key](key)

    def set(self, key: bytes, value: Any) -> None:
        """Store ``value`` and clear any TTL."""
        slot = key_slot(key) if b"{" in key else crc_hqx(key, 0) & 0x3FFF
        try:
            bucket = self._buckets[slot]
        except IndexError:
            self._allocate()
            bucket = self._buckets[slot]
        if key not in bucket:
            self.size += 1
        bucket[key] = value
        if self.ledger is not None:
            self.ledger.stored(key, value)
        self._dirty[slot] = 1
        if self.collections is not None:
            self.collections.update_keys((key,), self.raw)
        if key in self._expires:
            self._drop_deadline(key)
        if self.watched is not None:
            self.watched(key)
        if self.awaited is not None and key in self.awaited:
            self.awaited[key](key)

    def replace(self, key: bytes, value: Any) -> None:
        """Store ``value`` and keep the TTL. An expired key counts as missing, so it gets no TTL."""
        at_ms = self.expire_at(key)
        self.set(key, value)
        if at_ms is not None:
            self.set_expiry(key, at_ms)

    def patch(self, key: bytes, size: int, parts: list[tuple[int, bytes]]) -> int:
        """Write (offset, bytes) ``parts`` into the string at ``key``, keeping its TTL, and return the new length.

        The string is first zero-padded to at least ``size`` bytes, and all parts must fit. The write is done in place
        only if the database holds the sole reference to the string, so the caller must not keep one.
        """
        if self.get(key) is None:
            self.set(key, bytes(size))
        length = patch(self._buckets[key_slot(key)], key, size, parts)
        self.touch(key)
        return length

    def delete(self, key: bytes) -> bool:
        """Remove ``key``. Return True if it existed and had not expired.

        Deleting a missing key is not a change: it dirties no slot and triggers no watch.
        """
        if not self.size or self._buckets[key_slot(key)].pop(key, None) is None:
            return False
        self.size -= 1
        if self.ledger is not None:
            self.ledger.forget(key)
        at_ms = self._drop_deadline(key)
        self.touch(key)
        return at_ms is None or at_ms > self._keyspace.now_ms

    def delete_all(self, keys: list[bytes]) -> int:
        """Remove many keys. Return the number that existed, including expired ones."""
        before = self.size
        if before:
            changed_keys: list[bytes] = []
            done, grown = delete_keys(keys, 0, *self._fast_path_args(changed_keys, writes=True))
            self._after_fast_path(grown, changed_keys)
            for key in keys[done:]:
                self.delete(key)
        return before - self.size

    def store(self, key: bytes, container: Any) -> None:
        """Store a container without expiry, or delete the key when the container is empty."""
        if len(container):
            self.set(key, container)
        else:
            self.delete(key)

    def touch_or_drop(self, key: bytes, container: Any) -> None:
        """Touch ``key`` after elements were removed from its container in place, or delete the key if the container is
        empty.
        """
        if len(container):
            self.touch(key)
        else:
            self.delete(key)

    # ---------------------------------------------------------------- expiry
    def expire_at(self, key: bytes) -> int | None:
        """Return the deadline of ``key`` in ms since the epoch, or None if it has no TTL, is missing or has expired."""
        at_ms = self._expires.get(key)
        if at_ms is None or at_ms > self._keyspace.now_ms:
            return at_ms
        self._keyspace.observe_expiry(at_ms)
        return None

    def set_expiry(self, key: bytes, at_ms: int) -> None:
        """Set the deadline of an existing key. A deadline that is not in the future deletes the key."""
        if at_ms <= self._keyspace.now_ms:
            self.delete(key)
            return
        self._set_deadline(key, at_ms)
        self.touch(key)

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

    def persist(self, key: bytes) -> bool:
        """Remove the TTL of ``key``. Return True if it had one."""
        if self.expire_at(key) is None:
            return False
        self._drop_deadline(key)
        self.touch(key)
        return True

    def due_keys(self, limit: int) -> list[bytes]:
        """Return up to ``limit`` expired keys, ordered by (deadline, key)."""
        return self._by_deadline.due(self._keyspace.now_ms, limit)

    def soonest_keys(self, limit: int) -> list[bytes]:
        """Return up to ``limit`` keys that have a TTL, expired or not, ordered by (deadline, key)."""
        return self._by_deadline.due(1 << 63, limit)

    def expire_due(self, limit: int) -> int:
        """Remove up to ``limit`` expired keys and return the number removed."""
        return self.delete_all(self.due_keys(limit))

    @property
    def now_ms(self) -> int:
        """The current time of the keyspace, in ms since the epoch."""
        return self._keyspace.now_ms

    @property
    def next_expiry_ms(self) -> int | None:
        """The earliest deadline; None when nothing expires."""
        return self._by_deadline.first_ms()

    @property
    def expires_count(self) -> int:
        """The number of keys that have a TTL."""
        return len(self._expires)

    @property
    def expiries(self) -> dict[bytes, int]:
        """The deadlines by key, in ms since the epoch. Callers must not modify this dict."""
        return self._expires

    def sample_expiring(self, count: int, rng: Random) -> list[bytes]:
        """Return a random sample of ``count`` keys that have a TTL, possibly with repeats. If at most ``count`` keys
        have a TTL, return all of them.
        """
        if count >= len(self._expires):
            return list(self._expires)
        key_at, random = self._by_deadline.key_at, rng.random
        return [key_at(random()) for _ in range(count)]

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

    # ---------------------------------------------------------------- iteration
    def keys(self) -> Iterator[bytes]:
        """Yield all unexpired keys, slot by slot, in insertion order within a slot."""
        for bucket in filter(None, self._buckets):
            for key in bucket:
                if self._alive(key):
                    yield key

    def items(self) -> Iterator[tuple[bytes, Any]]:
        """Yield all keys and values, including expired ones as snapshots need, in the same order as :meth:`keys`."""
        for bucket in filter(None, self._buckets):
            yield from bucket.items()

    def keys_in_slot(self, slot: int) -> list[bytes]:
        """Return the unexpired keys of one slot."""
        if not self._buckets:
            return []
        return [key for key in self._buckets[slot] if self._alive(key)]

    def bucket(self, slot: int) -> dict[bytes, Any]:
        """Return the underlying dict of one slot. Callers must not modify it."""
        return self._buckets[slot] if self._buckets else {}

    @property
    def frozen_slots(self) -> range:
        """The slots whose keys must not be evicted, because they are being copied to another shard."""
        return self._keyspace.frozen_slots

    def used_slots(self) -> Iterator[int]:
        """Return the numbers of the non-empty slots, in order."""
        return compress(range(SLOTS), self._buckets)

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

    def _alive(self, key: bytes) -> bool:
        at_ms = self._expires.get(key)
        if at_ms is None or at_ms > self._keyspace.now_ms:
            return True
        self._keyspace.observe_expiry(at_ms)
        return False

    def mark_all(self) -> None:
        """Treat the whole database as changed: mark every hash slot as dirty, so that its digest is recomputed, and
        call the change callbacks of watched keys and of keys that clients are blocked on.
        """
        self._dirty = bytearray(b"\x01" * SLOTS)
        if self.watched is not None:
            for key in list(self.keys()):
                self.watched(key)
        for key, notify in sorted((self.awaited or {}).items()):  # a snapshot does not keep the order of this dict
            notify(key)

    def clear(self) -> None:
        """Remove everything."""
        if not self._buckets:
            return
        self.mark_all()
        ledger = None if self.ledger is None else _empty_like(self.ledger)
        while self.release(SLOTS_PER_STEP):
            pass
        if self.collections is not None:
            self.collections.clear_entries()
        self._buckets = []
        self._expires = {}
        self._by_deadline = ExpiryIndex()
        self.size = 0
        self.ledger = ledger

    def restore(self, slot: int, items: Iterable[tuple[bytes, Any]]) -> None:
        """Add keys from a snapshot. The keys must be new and belong to ``slot``; their deadlines are restored
        separately.
        """
        if not self._buckets:
            self._allocate()
        bucket = self._buckets[slot]
        before = len(bucket)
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
        self.ledger = None
        expired = min(len(self._expires), EXPIRIES_PER_SLOT * limit)
        for _ in range(expired):
            self._expires.popitem()
        self._by_deadline.truncate(len(self._expires))
        slots = min(len(self._buckets), limit - expired // EXPIRIES_PER_SLOT)
        del self._buckets[len(self._buckets) - slots :]
        return slots + -(-expired // EXPIRIES_PER_SLOT)


class Keyspace:
    """The sixteen databases, their shared clock, and the library of scripts and functions."""

    __slots__ = (
        "databases",
        "frozen_slots",
        "library",
        "local",
        "now_ms",
        "observed_expiry_ms",
        "rebalancing",
        "slot_states",
        "snapshot_version",
    )

    def __init__(self) -> None:
        self.now_ms = 0
        self.observed_expiry_ms = 0
        """The latest passed deadline that a lookup has observed since this field was last reset to 0."""
        self.local = False
        """Whether the current commands run on this node only, outside the log, and so may reveal node-local state."""
        self.snapshot_version = 1
        """The lowest snapshot version that can hold every value type that was ever used. It never goes down."""
        self.slot_states: bytearray | None = None
        """The state of each slot (:mod:`raftkv.store.slots`), or None if the cluster is not sharded."""
        self.frozen_slots = range(0)
        """The slots that are being copied to another shard. Only expiry may change their keys."""
        self.rebalancing = False
        """Whether keys may be on their way between shards."""
        self.databases = [Database(self) for _ in range(DATABASES)]
        self.library = Library()

    def __getitem__(self, index: int) -> Database:
        if not 0 <= index < DATABASES:
            msg = "DB index is out of range"
            raise CommandError(msg)
        return self.databases[index]

    def mark_used(self, value_type: ValueType[Any]) -> None:
        """Record that a value of ``value_type`` was created, by raising the keyspace's snapshot version to the one that
        the type needs.

        Older releases that lack the type then refuse to load snapshots of this keyspace.
        """
        self.snapshot_version = max(self.snapshot_version, value_type.snapshot_version)

    def may_hold(self, value_type: ValueType[Any]) -> bool:
        """Return whether this keyspace may ever have held a value of ``value_type``. False is certain, but True may be
        a false positive.

        The keyspace does not track each type. It records only the highest snapshot format version that any of its
        values has needed, and compares that with the version that ``value_type`` needs.
        """
        return self.snapshot_version >= value_type.snapshot_version

    def observe_expiry(self, at_ms: int) -> None:
        """Record that a lookup found an expired key with deadline ``at_ms``."""
        self.observed_expiry_ms = max(self.observed_expiry_ms, at_ms)

    def expiring(self) -> list[Database]:
        """Return the databases in which some key has a TTL."""
        return [*filter(_EXPIRES, self.databases)]

    def overdue(self) -> list[Database]:
        """Return the databases that hold expired keys."""
        found = []
        for database in filter(_EXPIRES, self.databases):  # runs for every entry, so it avoids a comprehension's frame
            if database._by_deadline.due(self.now_ms, 1):
                found.append(database)  # noqa: PERF401 -- see above
        return found

    def swap(self, a: int, b: int) -> None:
        """Swap the contents of two databases (SWAPDB).

        Clients watch a key in a database *number*, so the watch callbacks are not swapped. The callbacks of both
        databases are notified of every key in either database.
        """
        one, two = self[a], self[b]
        for database in (one, two):
            database.get(b"")  # raises for an eventual database's placeholder, before anything changes
        if one is two:
            return
        self.databases[a], self.databases[b] = two, one
        one.watched, two.watched = two.watched, one.watched
        one.awaited, two.awaited = two.awaited, one.awaited
        changed = [*one.keys(), *two.keys()]
        for database in (one, two):
            database.mark_all()
            if database.watched is not None:
                for key in changed:
                    database.watched(key)

    def release(self, slots: int) -> bool:
        """Free part of a discarded keyspace: about ``slots`` hash slots. Return False once everything has
        been freed.
        """
        for database in self.databases:
            slots -= database.release(slots)
            if slots <= 0:
                return True
        return False
