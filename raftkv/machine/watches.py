"""WATCH, as replicated state.

A watch is registered through the log, so that every replica knows which keys are watched. The watch is checked when the
transaction's entry is applied. While no key is watched, the only overhead for a write is one comparison with None. A
watch carries the log index of its registration, and the transaction fails if a later entry changed the key. The
transaction also fails if the registration has expired or was evicted; clients of WATCH must handle failure at any time
anyway.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final, Protocol, TypeAlias

from raftkv.machine.authors import Authors
from raftkv.machine.batch import WatchedKey
from raftkv.store.jobs import table_bytes_max
from raftkv.store.keyspace import Keyspace

WATCHES_MAX: Final = 65_536
"""The maximum number of watched keys. Watching another evicts the oldest registration."""
TTL_MS: Final = 600_000
"""A transaction must follow its WATCH within ten minutes."""

PackedWatch: TypeAlias = tuple[int, bytes, int, int, bool]
"""A watch in a snapshot: its database, its key and the fields of :class:`Watch`."""


@dataclass(slots=True)
class Watch:
    """A key under WATCH. ``changed_index`` is the log index of the key's latest change, or of the first WATCH if the
    key has not changed since.
    """

    changed_index: int
    registered_ms: int
    expired: bool
    """Whether the key had already expired when it was watched, though it may not have been removed yet."""


class ChangeListener(Protocol):
    """Is notified of every key that an entry changes. A listener must not change any state itself."""

    def changed(self, database: int, key: bytes) -> None: ...
    def all_changed(self, database: int, keys: Iterable[bytes], /) -> None:
        """Handle a database that gets or loses all its ``keys``. :meth:`changed` is not called."""
        ...

    def replaced(self) -> None:
        """Handle the replacement of all data, as when a snapshot is installed."""
        ...


class Watches:
    """The watched keys by (database, key), oldest registration first."""

    def __init__(
        self, keyspace: Keyspace, listeners: Sequence[ChangeListener] = (), authors: Authors | None = None
    ) -> None:
        self._keyspace = keyspace
        self.listeners = listeners
        self._authors = authors or Authors()
        self.by_key: dict[tuple[int, bytes], Watch] = {}
        self._key_bytes = 0
        self.index = 0
        """The index of the entry being applied, set by the state machine."""

    def register(self, database: int, key: bytes, index: int, now_ms: int) -> None:
        """Watch ``key`` from entry ``index`` on."""
        db_key = (database, key)
        watch = self.by_key.pop(db_key, None)
        expired = self._expired(database, key)
        if watch is None:
            self._key_bytes += len(key)
            bytes_max = table_bytes_max(self._keyspace.job_limits)
            while self.by_key and (len(self.by_key) >= WATCHES_MAX or self._key_bytes > bytes_max):
                self._remove(next(iter(self.by_key)))
            watch = Watch(index, now_ms, expired)
        if expired and not watch.expired:
            watch.changed_index = index  # earlier watchers must see the expiry, even before the key is removed
        watch.registered_ms, watch.expired = now_ms, expired
        self.by_key[db_key] = watch
        if self._keyspace.databases[database].watched is None:
            self.update_hooks()

    def _remove(self, db_key: tuple[int, bytes]) -> None:
        del self.by_key[db_key]
        self._key_bytes -= len(db_key[1])

    def unchanged(self, watched: WatchedKey) -> bool:
        """Return whether the key is unchanged since the watch was registered."""
        watch = self.by_key.get((watched.database, watched.key))
        if watch is None or watch.changed_index > watched.index:
            return False
        if self._keyspace[watched.database].has_expired_fields(watched.key):
            return False  # their removal is pending, and would fail the transaction too
        return watch.expired or not self._expired(watched.database, watched.key)

    def _expired(self, database: int, key: bytes) -> bool:
        at_ms = self._keyspace[database].expiries.get(key)
        return at_ms is not None and at_ms <= self._keyspace.now_ms

    def packed(self) -> list[PackedWatch]:
        """Return the watches for a snapshot, oldest registration first."""
        return [
            (database, key, watch.changed_index, watch.registered_ms, watch.expired)
            for (database, key), watch in self.by_key.items()
        ]

    def restore(self, packed: Iterable[PackedWatch]) -> None:
        """Load the output of :meth:`packed` into this empty object."""
        for database, key, changed_index, registered_ms, expired in packed:
            self.by_key[database, key] = Watch(changed_index, registered_ms, expired)
            self._key_bytes += len(key)
        self.update_hooks()

    def update_hooks(self) -> None:
        """Install a change callback on every database if any key is watched or a listener is registered. Otherwise
        remove the callbacks.

        Each callback reports a fixed database number. SWAPDB does not invalidate these numbers, because it swaps the
        data but not the callbacks.
        """
        self._keyspace.watched_keys = None if self.listeners else self.by_key
        for number, database in enumerate(self._keyspace.databases):
            database.watched = _Reporter(self, number) if self.by_key or self.listeners else None

    def changed(self, database: int, key: bytes) -> None:
        """Record that the entry being applied has changed ``key``, and notify the listeners."""
        watch, keyspace = self.by_key.get((database, key)), self._keyspace
        if watch is not None:
            self._mark(watch)
        if self.listeners:
            keyspace.after_commit(self._notify, database, key, self._authors.of_change(keyspace))

    def _notify(self, database: int, key: bytes, author: int) -> None:
        self._authors.reported = author
        for listener in self.listeners:
            listener.changed(database, key)

    def all_changed(self, database: int) -> None:
        """Record that the entry being applied creates or removes all keys of ``database``."""
        for (number, key), watch in self.by_key.items():
            if number == database and self._keyspace[database].stored(key) is not None:
                self._mark(watch)

    def _mark(self, watch: Watch) -> None:
        if watch.changed_index != self.index:
            self._keyspace.on_rollback(setattr, watch, "changed_index", watch.changed_index)
            watch.changed_index = self.index

    def drop_slots(self, first: int, last: int) -> None:
        """Remove the registrations of keys that move to another shard, so that their transactions fail."""
        placement = self._keyspace.placement
        for db_key in [(db, key) for db, key in self.by_key if first <= placement[db](key) <= last]:
            self._remove(db_key)
        self.update_hooks()

    def collect(self, now_ms: int) -> None:
        """Remove expired registrations."""
        changed = False
        while self.by_key:
            db_key = next(iter(self.by_key))
            if self.by_key[db_key].registered_ms + TTL_MS > now_ms:
                break
            self._remove(db_key)
            changed = True
        if changed:
            self.update_hooks()


@dataclass(frozen=True, slots=True)
class _Reporter:
    watches: Watches
    database: int

    def __call__(self, key: bytes) -> None:
        self.watches.changed(self.database, key)
