"""Databases of typed values.

A database is 16384 small dicts, one per hash slot, and not one big dict, for four reasons:

* a Python dict of a million keys is rebuilt in one go when it grows (a stop of 30 ms and more);
* SCAN needs a cursor that means the same after any change, on any node: it is the slot number;
* CLUSTER COUNTKEYSINSLOT and GETKEYSINSLOT are a look-up;
* the digest of the state is cached per slot, so that only what changed is hashed again.

Time: every look-up compares expiry with :attr:`Keyspace.now_ms`, which the state machine sets from the
stamp of the entry it applies (or of the read it serves). An expired key is invisible at once and removed
later, inside apply (:mod:`raftkv.machine.expiry`), and so at the same entry on every replica.
A look-up that finds a deadline over notes it (:attr:`Keyspace.met_ms`): a read may be ahead of the log.

Iteration order anywhere is insertion order, never hash order: two replicas give the same answer.
"""

from __future__ import annotations

from binascii import crc_hqx
from collections import deque
from collections.abc import Iterable, Iterator
from itertools import compress
from typing import TYPE_CHECKING, Any, ClassVar, Final, TypeAlias

from raftkv.documents.document import Document
from raftkv.documents.indexes import Collections
from raftkv.errors import CommandError, WrongTypeError
from raftkv.fast import ExpiryIndex, Ledger, delete_keys, patch, run, run_each, weigh
from raftkv.store.kinds import kind_of
from raftkv.store.library import Library
from raftkv.store.sets import IndexedSet
from raftkv.store.slots import SLOTS, key_slot
from raftkv.store.stream import Stream
from raftkv.store.weights import KEY_BYTES, NOTE_BYTES, weight_of
from raftkv.store.zset import ZSet

if TYPE_CHECKING:
    from collections.abc import Callable
    from random import Random

    from raftkv.fast.plain import Buffer

Value: TypeAlias = "bytes | deque[bytes] | dict[bytes, bytes] | IndexedSet | ZSet | Stream | Document"
"""string, list, hash, set, sorted set, stream, JSON document."""

DATABASES: Final = 16
REPLIES_ENOUGH: Final = 64 * 1024
"""One go of :meth:`Database.run` ends after so many bytes of replies, and does no command with a longer one."""

_NO_KEYS: Final[list[dict[bytes, Any]]] = [{}] * SLOTS
"""What reads find in a database without keys, which has no dicts of its own."""

SLOTS_A_STEP: Final = 512
"""When all is removed: so much is freed at once (see :mod:`raftkv.steps`)."""
EXPIRIES_PER_SLOT: Final = 64
"""To free so many expiries counts as much as to free a slot."""


def type_name(value: Value) -> str:
    """What TYPE answers for ``value``: string, list, hash, set, zset, stream or ReJSON-RL. It may be of a subclass."""
    return kind_of(value).name


def copy_value(value: Any) -> Any:
    """A value that shares nothing mutable with ``value``."""
    return value if type(value) is bytes else value.copy()


def _empty_like(ledger: Ledger) -> Ledger:
    made = Ledger(ledger.now_ms)
    made.now_ms, made.by_frequency = ledger.now_ms, ledger.by_frequency
    made.log_factor, made.decay_ms = ledger.log_factor, ledger.decay_ms
    return made


class Database:
    """One numbered database. Keys and values are ``bytes``; containers never stay empty, but for streams.

    Call :meth:`touch` after changing a container in place; all other mutators do so themselves.
    """

    eventual: ClassVar[bool] = False
    """It has to know more of some commands than which keys they have changed."""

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
        """The same deadlines in order. :meth:`_set_deadline` and :meth:`_drop_deadline` keep the two in step."""
        self.size = 0
        self.watched: Callable[[bytes], None] | None = None
        """Called with each changed key while any key of this database is watched; else None."""
        self.awaited: dict[bytes, Callable[[bytes], None]] | None = None
        """Called with a changed key by whom it concerns, which must hear of it before the next command runs. Writes to all
        other keys pay nothing for that. None: nobody waits for any key of this database."""
        self.collections: Collections | None = None
        """Indexes over its documents, which hear of each changed key; None while there are none."""
        self.ledger: Ledger | None = None
        """Sizes and uses of keys on this node (:mod:`raftkv.store.usage`); None: nobody asks."""

    # ---------------------------------------------------------------- look-up
    def get(self, key: bytes) -> Any:
        """The value, or None if there is none or it has expired."""
        if not self.size:
            return None
        # key_slot inlined: this and set() are the hot path, where each call costs as much as the work.
        slot = key_slot(key) if b"{" in key else crc_hqx(key, 0) & 0x3FFF
        value = self._buckets[slot].get(key)
        if value is not None and self._expires:
            at_ms = self._expires.get(key)
            if at_ms is not None and at_ms <= self._keyspace.now_ms:
                self._keyspace.meet(at_ms)
                return None
        if self.ledger is not None:
            self.ledger.use(key, self._keyspace.local)
        return value

    def peek(self, key: bytes) -> Any:
        """:meth:`get` that is no use of the key."""
        if self.ledger is None:
            return self.get(key)
        return self.raw(key) if self._alive(key) else None

    def typed(self, key: bytes, kind: type[Any]) -> Any:
        """The value if it is of ``kind`` (bytes, deque, dict, IndexedSet, ZSet, Stream), None if missing.

        Raises WrongTypeError when the key holds something else.
        """
        value = self.get(key)
        if value is not None and type(value) is not kind:
            raise WrongTypeError
        return value

    def __contains__(self, key: bytes) -> bool:
        return self.peek(key) is not None

    def run(self, data: Buffer, at: int, most: int, proto: int, *, writes: bool) -> tuple[int, int, int, bytes]:
        """Let :func:`raftkv.fast.run` do up to ``most`` commands from ``at`` on, until one is unusual.

        Where it stopped, how many it did, how many replies were nil, and the replies.
        """
        told: list[bytes] = []
        at, done, grown, misses, replies = run(data, at, most, proto, *self._parts(told, writes=writes))
        self._grown(grown, told)
        return at, done, misses, replies

    def run_each(self, rows: list[bytes], proto: int, *, writes: bool) -> tuple[list[bytes], int]:
        """:meth:`run` for rows of one command each: the replies to the first ones, up to one that is unusual or no
        single command, and how many of them are nil.
        """
        told: list[bytes] = []
        replies, grown, misses = run_each(rows, proto, *self._parts(told, writes=writes))
        self._grown(grown, told)
        return replies, misses

    def _parts(self, told: list[bytes], *, writes: bool) -> tuple[Any, ...]:
        """What :mod:`raftkv.fast` needs to see of a database; ``told`` gets the changed keys, if anybody asks."""
        if writes and not self._buckets:
            self._allocate()
        return (
            self._buckets or _NO_KEYS, self._expires, self._by_deadline, self._dirty if writes else None,
            None if self.watched is None and self.collections is None else told,
            self._keyspace.now_ms, IndexedSet, ZSet, REPLIES_ENOUGH, self.eventual,
            self.awaited, self.ledger,
        )  # fmt: skip

    def _grown(self, keys: int, told: list[bytes]) -> None:
        self.size += keys
        if self.collections is not None:
            self.collections.note_each(told, self.raw)
        if self.watched is not None:
            for key in told:
                self.watched(key)

    def raw(self, key: bytes) -> Any:
        """The value, also when its deadline is over and it was not removed yet."""
        return self._buckets[key_slot(key)].get(key) if self._buckets else None

    # ---------------------------------------------------------------- change
    def _allocate(self) -> None:
        self._buckets = [{} for _ in range(SLOTS)]
        if not self._dirty:
            self._dirty = bytearray(SLOTS)

    def touch(self, key: bytes) -> None:
        """Say that the value (or the expiry) at ``key`` was changed in place."""
        if self.ledger is not None:
            self.ledger.use(key, False)
            self.ledger.changed.add(key)
        self._dirty[key_slot(key)] = 1
        if self.collections is not None:
            self.collections.note_each((key,), self.raw)
        if self.watched is not None:
            self.watched(key)
        if self.awaited is not None and key in self.awaited:
            self.awaited[key](key)

    def set(self, key: bytes, value: Any) -> None:
        """Store ``value`` and forget any expiry."""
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
            self.collections.note_each((key,), self.raw)
        if key in self._expires:
            self._drop_deadline(key)
        if self.watched is not None:
            self.watched(key)
        if self.awaited is not None and key in self.awaited:
            self.awaited[key](key)

    def replace(self, key: bytes, value: Any) -> None:
        """Store ``value`` and keep the expiry (an expired key counts as missing, and so loses it)."""
        at_ms = self.expire_at(key)
        self.set(key, value)
        if at_ms is not None:
            self.set_expiry(key, at_ms)

    def patch(self, key: bytes, size: int, parts: list[tuple[int, bytes]]) -> int:
        """Put ``parts`` at their offsets into the string at ``key``, with zero bytes where there was nothing: it has at
        least ``size`` bytes then, into which all must fit, and keeps its expiry. Its length.

        Quick while nobody but the database holds the string: not even a variable of the caller.
        """
        if self.get(key) is None:
            self.set(key, bytes(size))
        length = patch(self._buckets[key_slot(key)], key, size, parts)
        self.touch(key)
        return length

    def delete(self, key: bytes) -> bool:
        """Remove ``key``; True if it was there and had not expired.

        A key that is not there is not a change: no slot becomes dirty and no watch breaks.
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
        """Remove many keys; how many were there, expired or not."""
        before = self.size
        if before:
            told: list[bytes] = []
            done, grown = delete_keys(keys, 0, *self._parts(told, writes=True))
            self._grown(grown, told)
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
        """After removing from the container at ``key`` in place: touch it, or delete it when empty."""
        if len(container):
            self.touch(key)
        else:
            self.delete(key)

    # ---------------------------------------------------------------- expiry
    def expire_at(self, key: bytes) -> int | None:
        """When ``key`` expires (ms since the epoch); None if never, missing or expired."""
        at_ms = self._expires.get(key)
        if at_ms is None or at_ms > self._keyspace.now_ms:
            return at_ms
        self._keyspace.meet(at_ms)
        return None

    def set_expiry(self, key: bytes, at_ms: int) -> None:
        """Let an existing key expire at ``at_ms``; at or before now removes it."""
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
        """Remove the expiry; True if there was one."""
        if self.expire_at(key) is None:
            return False
        self._drop_deadline(key)
        self.touch(key)
        return True

    def due_keys(self, limit: int) -> list[bytes]:
        """At most ``limit`` expired keys, in order of (deadline, key)."""
        return self._by_deadline.due(self._keyspace.now_ms, limit)

    def soonest_keys(self, limit: int) -> list[bytes]:
        """The same of all keys that have a deadline."""
        return self._by_deadline.due(1 << 63, limit)

    def expire_due(self, limit: int) -> int:
        """Remove the keys of :meth:`due_keys`. Returns how many."""
        return self.delete_all(self.due_keys(limit))

    @property
    def now_ms(self) -> int:
        """The time that it sees."""
        return self._keyspace.now_ms

    @property
    def next_expiry_ms(self) -> int | None:
        """The earliest deadline; None when nothing expires."""
        return self._by_deadline.first_ms()

    @property
    def expires_count(self) -> int:
        """How many keys have an expiry."""
        return len(self._expires)

    @property
    def expiries(self) -> dict[bytes, int]:
        """Key to expiry in ms since the epoch. Read only."""
        return self._expires

    def draw_expiring(self, count: int, rng: Random) -> list[bytes]:
        """About so many keys that have an expiry, by chance; all if there are no more."""
        if count >= len(self._expires):
            return list(self._expires)
        key_at, random = self._by_deadline.key_at, rng.random
        return [key_at(random()) for _ in range(count)]

    # ---------------------------------------------------------------- memory
    @property
    def key_bytes(self) -> int:
        """What it takes to find a key."""
        return KEY_BYTES if self.ledger is None else KEY_BYTES + NOTE_BYTES

    def weigh(self, key: bytes, value: Any, samples: int = 0) -> int:
        """What a key and its value take besides, in this process (:mod:`raftkv.store.weights`)."""
        return weigh((key,)) + weight_of(value).measure(value, samples)

    # ---------------------------------------------------------------- iteration
    def keys(self) -> Iterator[bytes]:
        """All live keys, slot by slot, in insertion order within a slot."""
        for bucket in filter(None, self._buckets):
            for key in bucket:
                if self._alive(key):
                    yield key

    def items(self) -> Iterator[tuple[bytes, Any]]:
        """All keys with values, expired ones too (for snapshots): same order as :meth:`keys`."""
        for bucket in filter(None, self._buckets):
            yield from bucket.items()

    def keys_in_slot(self, slot: int) -> list[bytes]:
        """Live keys of one slot."""
        if not self._buckets:
            return []
        return [key for key in self._buckets[slot] if self._alive(key)]

    def bucket(self, slot: int) -> dict[bytes, Any]:
        """The raw dict of one slot (read only), empty when the database is."""
        return self._buckets[slot] if self._buckets else {}

    def used_slots(self) -> Iterator[int]:
        """Slots that hold keys, in order."""
        return compress(range(SLOTS), self._buckets)

    def take_dirty(self) -> list[int]:
        """Slots changed since the last call."""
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
        self._keyspace.meet(at_ms)
        return False

    def mark_all(self) -> None:
        """Say that everything may have changed."""
        self._dirty = bytearray(b"\x01" * SLOTS)
        if self.watched is not None:
            for key in list(self.keys()):
                self.watched(key)
        for key, tell in sorted((self.awaited or {}).items()):  # a snapshot does not keep the order of this dict
            tell(key)

    def clear(self) -> None:
        """Remove everything."""
        if not self._buckets:
            return
        self.mark_all()
        ledger = None if self.ledger is None else _empty_like(self.ledger)
        while self.release(SLOTS_A_STEP):
            pass
        if self.collections is not None:
            self.collections.empty()
        self._buckets = []
        self._expires = {}
        self._by_deadline = ExpiryIndex()
        self.size = 0
        self.ledger = ledger

    def restore(self, slot: int, items: Iterable[tuple[bytes, Any]]) -> None:
        """Append keys that are known to be new and of ``slot``, without expiry (loading a snapshot)."""
        if not self._buckets:
            self._allocate()
        bucket = self._buckets[slot]
        before = len(bucket)
        bucket.update(items)
        self.size += len(bucket) - before
        self._dirty[slot] = 1

    def restore_expiries(self, expiries: dict[bytes, int]) -> None:
        """Set the expiries of all restored keys; due ones stay until :meth:`expire_due` (loading a snapshot)."""
        self._expires = expiries
        self._by_deadline = ExpiryIndex()
        add = self._by_deadline.add
        for key, at_ms in expiries.items():
            add(at_ms, key)

    def release(self, limit: int) -> int:
        """Give up to ``limit`` slots, or some more expiries, back to the system; how many. It is no database any more.

        To free a million keys at once takes tenths of a second.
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
    """The sixteen databases and the time that they see, and what clients run on them."""

    __slots__ = ("databases", "has_documents", "has_streams", "library", "local", "met_ms", "now_ms")

    def __init__(self) -> None:
        self.now_ms = 0
        self.met_ms = 0
        """The latest deadline that a look-up found to be over, since this was last set to 0."""
        self.local = False
        """The commands that run now do so on this node alone: they may show what only this node knows."""
        self.has_streams = False
        """There may be streams, which older nodes cannot read: snapshots say so by their version. It stays when all are gone."""
        self.has_documents = False
        """The same of JSON documents and their indexes."""
        self.databases = [Database(self) for _ in range(DATABASES)]
        self.library = Library()

    def __getitem__(self, index: int) -> Database:
        if not 0 <= index < DATABASES:
            msg = "DB index is out of range"
            raise CommandError(msg)
        return self.databases[index]

    def meet(self, at_ms: int) -> None:
        """A look-up found a key whose deadline is over."""
        self.met_ms = max(self.met_ms, at_ms)

    def expiring(self) -> list[Database]:
        """The databases in which some key has a deadline."""
        return [one for one in self.databases if one._expires]

    def overdue(self) -> list[Database]:
        """The databases that hold expired keys."""
        return [one for one in self.databases if one._expires and one.due_keys(1)]

    def swap(self, a: int, b: int) -> None:
        """Exchange two databases (SWAPDB).

        A watch is of a key in a *numbered* database: the callbacks stay with their numbers, and hear of
        every key that was or now is under that number.
        """
        one, two = self[a], self[b]
        for database in (one, two):
            database.get(b"")  # raises before anything has changed if its keys are elsewhere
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
        """Free about ``slots`` slots, and whatever is in them, of a keyspace that nobody uses;
        False when it is empty.
        """
        for database in self.databases:
            slots -= database.release(slots)
            if slots <= 0:
                return True
        return False
