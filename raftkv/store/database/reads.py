"""Lookups in a database, which hide expired keys and hash fields."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain, islice
from typing import Any

from raftkv.errors import QuarantinedError, WrongTypeError
from raftkv.fast import ColdValue, HashValue, KeyTable
from raftkv.store.database.undoing import LONG_STRING_BYTES, UndoableTables
from raftkv.store.expiring_hash import ExpiringHash, LiveFields
from raftkv.store.slots import key_slot
from raftkv.store.value_types.base import ValueType
from raftkv.store.value_types.registry import PLAIN_CLASSES, value_type_of


class ReadableDatabase(UndoableTables):
    """A database as read-only commands see it."""

    __slots__ = ()

    # ---------------------------------------------------------------- one key
    def get(self, key: bytes) -> Any:
        """Return the value at ``key``, or None if the key is missing or expired.

        Only this method and :meth:`typed` return a container that a write command may edit.
        """
        if not self.size:
            return None
        bucket = self._buckets[key_slot(key)]
        value = bucket.get(key)
        if (at_ms := bucket.deadline(key)) is not None and at_ms <= self._keyspace.now_ms:
            self._keyspace.observe_expiry(at_ms)
            return None
        keyspace = self._keyspace
        if value is None or type(value) is bytes:
            if self.ledger is not None:
                self.ledger.use(key, keyspace.local)
            return value
        if type(value) is ColdValue:
            if keyspace.savepoint is not None and value.kind and not keyspace.reads_only:
                self._save_key(keyspace.savepoint, key)  # the stub, so that the loaded container needs no undo
            return self._load(key, value)
        if type(value) is ExpiringHash and not self._has_live_fields(value):
            return None
        if self.ledger is not None:
            self.ledger.use(key, keyspace.local)
        if (self._base is None and keyspace.savepoint is None) or keyspace.local or keyspace.reads_only:
            return value
        return self._editable(key, value)

    def get_or_stub(self, key: bytes) -> Any:
        """Like :meth:`get`, but return the stub of a cold value instead of reading it."""
        value = self.stored(key)
        if value is None or not self._alive(key):
            return None
        if self.ledger is not None:
            self.ledger.use(key, self._keyspace.local)
        return value

    def peek(self, key: bytes) -> Any:
        """Like :meth:`get`, but do not count as an access for LRU and LFU eviction."""
        if self.ledger is None and self._base is None and self._keyspace.savepoint is None:
            return self.get(key)
        return self.raw(key) if self._alive(key) else None

    def raw_before_write(self, key: bytes) -> Any:
        """Like :meth:`raw`, but let a savepoint keep the stub of a cold value, so that the value can be spilled again."""
        if (savepoint := self._keyspace.savepoint) is not None and type(self.stored(key)) is ColdValue:
            self._save_key(savepoint, key)
        return self.raw(key)

    def unshared(self, key: bytes) -> Any:
        """Like :meth:`raw`, but return the object that :meth:`get` would give to a write command."""
        value = self.raw_before_write(key)
        return value if value is None or type(value) is bytes else self._editable(key, value)

    def unshare(self, key: bytes) -> None:
        """Copy the value at ``key`` now if it is shared, although an edit may come only later."""
        if type(value := self.stored(key)) is ColdValue or not self.is_shared(key):
            return
        if type(value) is not bytes:
            self.unshared(key)
        elif len(value) > LONG_STRING_BYTES:
            if (savepoint := self._keyspace.savepoint) is not None:
                self._save_key(savepoint, key)
            self._own_copy(key, bytes(memoryview(value)))

    def typed(self, key: bytes, kind: type[Any]) -> Any:
        """Return the value at ``key``, which must be of type ``kind``, or None if the key is missing.

        Raises WrongTypeError if the key holds another type.
        """
        value = self.get(key)
        if value is not None and type(value) is not kind and PLAIN_CLASSES.get(type(value)) is not kind:
            raise WrongTypeError
        return value

    def __contains__(self, key: bytes) -> bool:
        return bool(self.size) and key in self._buckets[key_slot(key)] and self._alive(key)

    def type_at(self, key: bytes) -> ValueType[Any] | None:
        """Return the type of the value at ``key``, or None if the key is missing or expired. This is not an access."""
        value = self.stored(key)
        return value_type_of(value) if value is not None and self._alive(key) else None

    def expire_at(self, key: bytes) -> int | None:
        """Return the deadline of ``key`` in ms since the epoch, or None if it has no TTL, is missing or has expired."""
        at_ms = self._buckets[key_slot(key)].deadline(key) if self.size else None
        return at_ms if at_ms is not None and self._alive(key) else None

    def _alive(self, key: bytes) -> bool:
        at_ms = self._buckets[key_slot(key)].deadline(key) if self.size else None
        if at_ms is None or at_ms > self._keyspace.now_ms:
            return key not in self._expiring_hashes or self._has_live_fields(self.stored(key))
        self._keyspace.observe_expiry(at_ms)
        return False

    # ---------------------------------------------------------------- iteration
    def require_all_keys(self, number: int) -> None:
        """Raise QuarantinedError if a listing of this database, which has ``number``, could lack a key."""
        if self.quarantined:
            raise QuarantinedError(
                f"a key of database {number} is quarantined on this node after an internal error, so the result could be "
                "incomplete. Try another node, or delete the key; CRDT.CONFLICTS lists it"
            )

    def keys(self) -> Iterator[bytes]:
        """Return all unexpired keys, slot by slot, in insertion order within a slot."""
        return chain.from_iterable(map(self._alive_keys, filter(None, self._buckets)))

    def keys_in_slot(self, slot: int, count: int | None = None) -> list[bytes]:
        """Return the unexpired keys of one slot, or the first ``count`` of them."""
        return [*islice(self._alive_keys(self.bucket(slot)), count)]

    def count_in_slot(self, slot: int) -> int:
        """Return the number of unexpired keys in one slot."""
        alive = self._alive_keys(bucket := self.bucket(slot))
        return len(bucket) if alive is bucket else sum(1 for _ in alive)

    def alive_among(self, slot: int, keys: list[bytes]) -> Iterable[bytes]:
        """Return those of some stored keys of one slot that have not expired."""
        return filter(self._alive, keys) if self.bucket(slot).expiring or self._expiring_hashes else keys

    def _alive_keys(self, bucket: KeyTable) -> Iterable[bytes]:
        return filter(self._alive, bucket) if bucket.expiring or self._expiring_hashes else bucket

    # ---------------------------------------------------------------- hash fields
    def live_fields(self, value: HashValue | ExpiringHash) -> HashValue | LiveFields:
        """Return the unexpired fields of a hash. The result is valid until the hash or the time changes."""
        if not isinstance(value, ExpiringHash):
            return value
        keyspace = self._keyspace
        if value.first_ms > keyspace.now_ms:
            return value.fields
        return LiveFields(value, keyspace.now_ms, keyspace.observe_expiry)

    def without_expired_fields(self, value: Any) -> Any:
        """Return a value of any type or, if it is a hash with expired fields, a copy without them."""
        if type(value) is not ExpiringHash or value.first_ms > self.now_ms:
            return value
        self._keyspace.observe_expiry(value.last_expiry_ms(self.now_ms))
        return value.without_expired(self.now_ms)

    def keys_with_expired_fields(self) -> list[bytes]:
        """Return the keys for which :meth:`has_expired_fields` is true, and count their expiries as observed."""
        keys = self._by_field_deadline.due(self.now_ms, len(self._expiring_hashes))
        for key in keys:
            self._keyspace.observe_expiry(self.stored(key).last_expiry_ms(self.now_ms))
        return keys

    def _has_live_fields(self, value: ExpiringHash) -> bool:
        if value.has_live_fields(self._keyspace.now_ms):
            return True
        self._keyspace.observe_expiry(value.last_expiry_ms(self._keyspace.now_ms))
        return False
