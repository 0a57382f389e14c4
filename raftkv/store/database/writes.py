"""Changes to a database, each of which is reported to its watchers, key filter, indexes and blocked clients."""

from __future__ import annotations

import sys
from typing import Any

from raftkv.fast import ColdValue, MemoryAccounting
from raftkv.indexes.definitions import UNCHANGED
from raftkv.store.database.reads import ReadableDatabase
from raftkv.store.expiring_hash import ExpiringHash
from raftkv.store.slots import SLOTS, key_slot
from raftkv.store.value_types.registry import INDEXED_CLASSES


def _empty_like(ledger: MemoryAccounting) -> MemoryAccounting:
    fresh = MemoryAccounting(ledger.now_ms)
    fresh.now_ms, fresh.by_frequency = ledger.now_ms, ledger.by_frequency
    fresh.log_factor, fresh.decay_ms = ledger.log_factor, ledger.decay_ms
    fresh.spill_bytes_min = ledger.spill_bytes_min
    return fresh


class WritableDatabase(ReadableDatabase):
    """A database as the general path sees it."""

    __slots__ = ()

    # ---------------------------------------------------------------- values
    def touch(self, key: bytes) -> None:
        """Record that the value or expiry time of ``key`` was changed in place, and notify observers."""
        if self.ledger is not None:
            self.ledger.use(key, False)
            self.ledger.changed.add(key)
        self._dirty[key_slot(key)] = 1
        if key in self._expiring_hashes:
            self.index_fields(key, self.stored(key))
        if self.collections is not None:
            self.collections.update_keys((key,), self._changed_value)
        if self.watched is not None:
            self.watched(key)
        if self.on_change is not None:
            self.on_change(key)
        if self.key_filter is not None:
            self.key_filter.report(key)
        if self.awaited is not None and key in self.awaited:
            self.awaited[key](key)

    def set(self, key: bytes, value: Any) -> None:
        """Store ``value`` and clear any TTL."""
        if (savepoint := self._keyspace.savepoint) is not None:
            self._save_key(savepoint, key)
        bucket = self._own_slot(slot := key_slot(key))
        if bucket.put(key, value):
            self.size += 1
        elif bucket.deadline(key) is not None:
            self._set_deadline(key, None)
        if self.ledger is not None:
            self.ledger.stored(key, value)
        self._dirty[slot] = 1
        if key in self._expiring_hashes:
            self.index_fields(key, None)
        if type(value) is not bytes and type(value) in INDEXED_CLASSES:
            INDEXED_CLASSES[type(value)].index(self, key, value)
        if self.collections is not None:
            self.collections.update_keys((key,), self.raw)
        if self.watched is not None:
            self.watched(key)
        if self.on_change is not None:
            self.on_change(key)
        if self.key_filter is not None:
            self.key_filter.report(key)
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
        if (savepoint := self._keyspace.savepoint) is not None:
            self._save_parts(savepoint, key, parts)
        length = self._own_slot(key_slot(key)).patch(key, size, parts)
        self.touch(key)
        return length

    def delete(self, key: bytes) -> bool:
        """Remove ``key``. Return True if it existed and had not expired.

        Deleting a missing key is not a change: it dirties no slot and triggers no watch.
        """
        if not self.size or key not in self._buckets[key_slot(key)]:
            return False
        if (savepoint := self._keyspace.savepoint) is not None:
            self._save_position(savepoint, key)
        (value, at_ms), keyspace = self._remove(key), self._keyspace
        existed = (at_ms is None or at_ms > keyspace.now_ms) and (
            type(value) is not ExpiringHash or not value.deadlines or value.has_live_fields(keyspace.now_ms)
        )
        if existed or keyspace.removes_keys:
            self.touch(key)
            return existed
        keyspace.removes_keys = True  # only a backlog has kept expiry from removing the key first
        try:
            self.touch(key)
        finally:
            keyspace.removes_keys = False
        return False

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

    def _changed_value(self, key: bytes) -> Any:
        """Return what the JSON indexes need of a changed key. A value that is still cold cannot have been edited."""
        value = self.stored(key)
        return UNCHANGED if type(value) is ColdValue else value

    # ---------------------------------------------------------------- deadlines
    def set_expiry(self, key: bytes, at_ms: int) -> None:
        """Set the deadline of an existing key. A deadline that is not in the future deletes the key."""
        if at_ms <= self._keyspace.now_ms:
            self.delete(key)
            return
        if (savepoint := self._keyspace.savepoint) is not None:
            self._save_parts(savepoint, key)
        self._set_deadline(key, at_ms)
        self.touch(key)

    def persist(self, key: bytes) -> bool:
        """Remove the TTL of ``key``. Return True if it had one."""
        if self.expire_at(key) is None:
            return False
        if (savepoint := self._keyspace.savepoint) is not None:
            self._save_parts(savepoint, key)
        self._set_deadline(key, None)
        self.touch(key)
        return True

    # ---------------------------------------------------------------- hash fields
    def update_hash(self, key: bytes, value: ExpiringHash) -> None:
        """Record a change to the existing hash at ``key``, which ``value`` is or wraps. This keeps the key's TTL,
        switches the representation if necessary, and deletes the key if no field is left.
        """
        if not value.fields:
            self.delete(key)
            return
        if (savepoint := self._keyspace.savepoint) is not None:
            self._save_key(savepoint, key)
        self._own_slot(key_slot(key)).put(key, value.simplified())
        if key not in self._expiring_hashes:  # otherwise touch() does it
            self.index_fields(key, self.stored(key))
        self.touch(key)

    def expire_fields(self, key: bytes, limit: int = sys.maxsize) -> int:
        """Remove up to ``limit`` expired fields from the value at ``key``, if it has any. Return their number."""
        if not self.has_expired_fields(key):
            return 0
        value: ExpiringHash = self.unshared(key)
        removed = value.remove_expired(self.now_ms, limit)
        self._keyspace.removes_fields = True
        try:
            self.update_hash(key, value)
        finally:
            self._keyspace.removes_fields = False
        return removed

    # ---------------------------------------------------------------- all keys
    def mark_all(self) -> None:
        """Treat the whole database as changed: mark every hash slot as dirty, so that its digest is recomputed, and
        call the change callbacks of watched and filtered keys and of keys that clients are blocked on.
        """
        if self.watched is not None:
            self._keyspace.changes_all = True
            try:
                for key in self.keys_to_report():
                    self.watched(key)
            finally:
                self._keyspace.changes_all = False
        if self.key_filter is not None:
            self.key_filter.report_all(filter(None, self._buckets))
        self._mark_slots_and_awaited()

    def keys_to_report(self) -> list[bytes]:
        """Return the unexpired keys, or a subset that includes every one that a ``watched`` callback needs."""
        watched = self._keyspace.watched_keys
        if watched is None or len(watched) >= self.size:
            return [*self.keys()]
        return [key for _, key in watched if self.stored(key) is not None and self._alive(key)]

    def _mark_slots_and_awaited(self) -> None:
        self._dirty = bytearray(b"\x01" * SLOTS)
        for key, notify in sorted((self.awaited or {}).items()):  # a snapshot does not keep the order of this dict
            notify(key)

    def clear(self) -> None:
        """Remove everything, and stop sharing."""
        if self._buckets:
            self.mark_all()
            self._remove_all()

    def discard(self) -> None:
        """Like :meth:`clear`, but tell only blocked clients, so that the time does not depend on the shared keys."""
        self._mark_slots_and_awaited()
        self._remove_all()

    def _remove_all(self) -> None:
        self._save_tables()
        ledger = None if self.ledger is None else _empty_like(self.ledger)
        relatives = [member for member in self.family if member is not self]
        self._free(self._take_keys(self._leave() if self.family else ()))
        for member in relatives:
            member._stop_sharing_if_alone()
        if self.collections is not None:
            self.collections.clear_entries()
        self.ledger = ledger

    def save_indexes(self) -> None:
        """Call this before the JSON and search indexes are redefined or emptied."""
        self._keyspace.on_rollback(setattr, self, "collections", self.collections)
        if self.collections is not None and self._keyspace.savepoint is not None:
            self._keyspace.on_rollback(self.collections.saved())
