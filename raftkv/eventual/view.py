"""An eventual database as commands see it: plain keys and values, with tracking of the keys that change."""

from __future__ import annotations

from array import array
from collections import deque
from collections.abc import Iterator
from itertools import islice
from random import Random
from sys import getsizeof
from typing import TYPE_CHECKING, Any, Final

from raftkv.errors import WrongTypeError
from raftkv.eventual import packing
from raftkv.eventual.cells import Cell
from raftkv.eventual.contents import KIND_OF, LARGE, LIST, PLAIN_TYPES, TEXT, ValueContext
from raftkv.eventual.entries import Entry, KeyMetadata
from raftkv.eventual.garbage import BATCH
from raftkv.eventual.recent_keys import RecentKeys
from raftkv.eventual.stripes import STRIPES, stripe_of
from raftkv.eventual.timestamps import STAMP_BYTES, HybridClock
from raftkv.fast import FORM, KeyTable, murmur, weigh, weigh_key
from raftkv.fast.plain_accounting import measure_strings
from raftkv.store.database.savepoint import Savepoint
from raftkv.store.keyspace import Database, Keyspace
from raftkv.store.memory import KEY_BYTES
from raftkv.store.slots import key_slot
from raftkv.util.undo import save_item

if TYPE_CHECKING:
    from raftkv.eventual.quarantine import Quarantined
    from raftkv.fast.plain import Buffer

_STAMP_BYTES: Final = 48
_CELL_BYTES: Final = 550
"""The approximate memory of the extra CRDT state that a counter or a concurrently written element needs."""
_ENTRY_BYTES: Final = 650
_COUNTED_BYTES: Final = 90
"""A packed key's share of :attr:`EventualDatabase.counted`."""


class OverdueKeys:
    """A queue of expired keys that this node expects another replica to delete, because that replica set the keys'
    TTLs.
    """

    __slots__ = ("keys", "progress_ms", "taken_over")

    def __init__(self) -> None:
        self.keys: deque[tuple[int, bytes]] = deque()
        self.progress_ms = 0
        """The last time at which the first key in the queue was found to be removed."""
        self.taken_over = False
        """Whether the replica that set the deadlines has stopped deleting these keys, so that this node
        deletes them.
        """


class EventualDatabase(Database):
    """An eventually consistent database as commands see it. ``entries`` holds each key's CRDT metadata, stripe by stripe.

    The metadata is a timestamp for a plain string, a :class:`Cell` for a counter or a concurrently written string, a
    longer byte string for a packed container (:mod:`raftkv.eventual.packing`), and an :class:`Entry` otherwise.

    An expired key is hidden but kept until every member's clock has passed its expiry time, because a member may have
    extended the TTL.
    """

    eventual = True
    __slots__ = (
        "_saved",
        "_unindexed",
        "changed_keys",
        "counted",
        "digests",
        "entries",
        "flushed",
        "home",
        "overdue",
        "quarantined",
        "recent",
    )

    def __init__(self, keyspace: Keyspace, clock: HybridClock) -> None:
        super().__init__(keyspace)
        self.home = ValueContext(keyspace, clock)
        self.entries: list[KeyTable] = [KeyTable() for _ in range(STRIPES)]
        self.recent = RecentKeys()
        self.digests = array("Q", [0] * STRIPES)
        """For each stripe, the XOR of the digests of its keys. :mod:`raftkv.fast` updates it for plain strings."""
        self.counted: list[dict[bytes, None]] = [{} for _ in range(STRIPES)]
        """For each stripe, the keys that have per-replica increment totals, including cancelled ones."""
        self.changed_keys: dict[bytes, bool] = {}
        """The keys that commands have changed, each with whether a new value was stored."""
        self.overdue: dict[bytes, OverdueKeys] = {}
        """Expired keys that another replica should remove, by that replica."""
        self.quarantined: dict[bytes, Quarantined] = {}
        self._unindexed: dict[bytes, int] = {}
        """The deadlines that :meth:`due` has taken out of the index, oldest first."""
        self._saved: dict[bytes, Savepoint] = {}
        """The keys of :meth:`save_metadata`, each with the last savepoint that saved it."""
        self.flushed = False
        self.watched = self._record_change

    # ------------------------------------------------------------ overrides used by commands
    def get(self, key: bytes) -> Any:
        value = Database.get(self, key)  # before Python 3.12, super() costs as much as another call
        if value is None or type(value) is bytes or self._keyspace.reads_only:
            return value
        # A plain container is either new, and then captured as a whole, or packed, and then records no changes.
        if type(value) in KIND_OF and not self.changed_keys.get(key):
            stripe = stripe_of(key)
            if packing.is_packed(self.entries[stripe].get(key)):
                return self.unpack(stripe, key).shown
        if (savepoint := self._keyspace.savepoint) is not None:
            savepoint.save_key(self, self._buckets, key)
            savepoint.save_value(value)
        return value

    def typed(self, key: bytes, kind: type[Any]) -> Any:
        value = self.get(key)
        if value is not None and type(value) is not kind and PLAIN_TYPES.get(type(value)) is not kind:
            raise WrongTypeError
        return value

    def run(
        self,
        data: Buffer,
        at: int,
        max_commands: int,
        proto: int,
        slot_states: bytearray | None = None,
        *,
        writes: bool,
    ) -> tuple[int, int, int, bytes]:
        # The fast path would take a quarantined key for a missing one.
        return (
            (at, 0, 0, b"")
            if self.quarantined
            else super().run(data, at, max_commands, proto, slot_states, writes=writes)
        )

    def run_each(self, rows: list[bytes], proto: int, *, writes: bool) -> tuple[list[bytes], int]:
        return ([], 0) if self.quarantined else super().run_each(rows, proto, writes=writes)

    def _record_change(self, key: bytes) -> None:
        if key not in self.changed_keys:
            if (savepoint := self._keyspace.savepoint) is not None:
                savepoint.log.append((self.changed_keys.pop, key, None))
            self.changed_keys[key] = False

    def set(self, key: bytes, value: Any) -> None:
        if (savepoint := self._keyspace.savepoint) is not None and not self.changed_keys.get(key):
            save_item(savepoint.log, self.changed_keys, key)
        self.changed_keys[key] = True  # first, so that the change is captured even if an exception interrupts it
        # Copy a CRDT value, such as one that RENAME moves, into a plain value, because it is bound to its old key.
        Database.set(self, key, value.copy() if type(value) in PLAIN_TYPES else value)
        self.remeasure(key)  # it may become a counter

    def patch(self, key: bytes, size: int, parts: list[tuple[int, bytes]]) -> int:
        if (savepoint := self._keyspace.savepoint) is not None and not self.changed_keys.get(key):
            save_item(savepoint.log, self.changed_keys, key)
        self.changed_keys[key] = True
        return super().patch(key, size, parts)

    def clear(self) -> None:
        if (savepoint := self._keyspace.savepoint) is not None:
            self.save_changes(savepoint)
        self.flushed = self.flushed or self.size > 0
        if self._buckets:
            self.discard()  # the flush is replicated as a whole, not key by key
        self.changed_keys.clear()
        self._keyspace.on_rollback(setattr, self, "_unindexed", self._unindexed)
        self._unindexed = {}

    def _after_fast_path(self, size_delta: int, changed_keys: list[bytes]) -> None:
        super()._after_fast_path(size_delta, [])
        for key in self._unindexed.keys() & changed_keys if self._unindexed else ():
            if self.expiries.get(key) != self._unindexed[key]:
                del self._unindexed[key]
        if self.changed_keys:
            self.changed_keys.update(dict.fromkeys(changed_keys, True))
        else:
            self.changed_keys = dict.fromkeys(changed_keys, True)

    @property
    def tables(self) -> list[KeyTable]:
        """The tables of all slots, for :func:`raftkv.fast.capture_strings` and :func:`raftkv.fast.apply_strings`."""
        if not self._buckets:
            self._allocate()
        return self._buckets

    @property
    def expires_count(self) -> int:
        return len(self._by_deadline) + len(self._unindexed)

    def _reindex_deadline(self, key: bytes, before: int | None, after: int | None) -> None:
        self._unindexed.pop(key, None)
        super()._reindex_deadline(key, before, after)

    # ------------------------------------------------------------ undo
    def save_changes(self, savepoint: Savepoint) -> None:
        """Call this before the record of changes is emptied. It may hold changes from before the savepoint."""
        touched = [(content, content.touched.copy()) for content in self.home.touched]
        savepoint.log.append((self._restore_changes, self.changed_keys, touched, self.flushed))
        self.changed_keys = self.changed_keys.copy()  # earlier steps refer to the old dict

    def _restore_changes(self, changed_keys: dict[bytes, bool], touched: list[tuple[Any, Any]], flushed: bool) -> None:
        self.changed_keys, self.flushed = changed_keys, flushed
        self.home.touched[:] = [content for content, _ in touched]
        for content, elements in touched:
            content.touched = elements

    def save_metadata(self, savepoint: Savepoint, stripe: int, key: bytes) -> None:
        """Call this before a key is captured or unpacked. Both may also replace its value."""
        if self._saved.get(key) is savepoint:
            return
        if not self._saved:
            self._keyspace.after_commit(self._saved.clear)
        self._saved[key] = savepoint
        savepoint.save_key(self, self._buckets, key)
        mark = self.entries[stripe].get(key)
        old = mark if mark is None or type(mark) is bytes else mark.copy()
        savepoint.log.append(
            (
                self._restore_mark,
                stripe,
                key,
                old,
                self.digests[stripe],
                key in self.counted[stripe],
                len(self.home.touched),
            )
        )
        if type(mark) is Entry:
            for kind, content in mark.contents.items():
                if kind != TEXT:
                    if content is not savepoint.keys_of(self)[0].get(key):  # hidden by another type, or deleted earlier
                        savepoint.unsaved[id(content)] = content
                    savepoint.save_value(content)

    def _restore_mark(
        self, stripe: int, key: bytes, mark: KeyMetadata | None, digest: int, is_counted: bool, touched: int
    ) -> None:
        self._saved.pop(key, None)
        self.digests[stripe] = digest
        del self.home.touched[touched:]  # a container that was unpacked since
        if mark is not None:
            self.entries[stripe].put(key, mark)
        elif key in self.entries[stripe]:
            self.entries[stripe].pop(key)
        if is_counted:
            self.counted[stripe][key] = None
        else:
            self.counted[stripe].pop(key, None)

    def _restore_stripe(self, stripe: int, marks: KeyTable, digest: int) -> None:
        self.entries[stripe], self.digests[stripe] = marks, digest

    def reindex_key(self, key: bytes) -> None:
        super().reindex_key(key)
        self.remeasure(key)  # a counter takes more than its string

    # ------------------------------------------------------------ memory
    @property
    def key_bytes(self) -> int:
        return super().key_bytes + KEY_BYTES  # for the stripe's table of metadata

    def weigh(self, key: bytes, value: Any, samples: int = 0) -> int:
        """Estimate the memory of a key, including its CRDT metadata."""
        mark = self.entries[stripe_of(key)].get(key) or bytes(STAMP_BYTES)  # a new key has none until it is captured
        size = super().weigh(key, value, samples) + weigh_key(key, mark, False)
        if FORM != "c":  # the two tables share the name
            size -= weigh((key,))
        if type(mark) is bytes:
            return size + _COUNTED_BYTES * _is_counted(mark)
        if type(value) not in PLAIN_TYPES:
            return size + _CELL_BYTES
        marks = value.marks
        stamps = len(marks) - len(value.counted or ())
        if FORM == "c" or value.kind == LIST:  # otherwise the container shares the names of its marks
            size += measure_strings(marks, samples)
        return size + _ENTRY_BYTES + getsizeof(marks) + _STAMP_BYTES * stamps + _CELL_BYTES * (len(marks) - stamps)

    def remeasure(self, key: bytes) -> None:
        """Have the memory accounting, if it is on, call :meth:`weigh` for a key."""
        if self.ledger is not None:
            self.ledger.changed.add(key)

    def sample_expiring(self, count: int, rng: Random) -> list[bytes]:
        """Return a sample of about ``count`` keys that have a TTL.

        Most of the sample is drawn from the index of expiry times. That index lacks the expired keys that :meth:`due`
        has already yielded but that are not deleted yet, so the oldest of those get their share of the sample.
        """
        unindexed = count * len(self._unindexed) // max(self.expires_count, count, 1)
        return [*islice(self._unindexed, unindexed), *super().sample_expiring(count - unindexed, rng)]

    # ------------------------------------------------------------ metadata
    def set_mark(self, stripe: int, key: bytes, mark: KeyMetadata | None) -> None:
        """Store the metadata of a key. Every change to ``entries`` goes through here, to keep the digest current."""
        entries = self.entries[stripe]
        old = entries.get(key)
        change = 0 if old is None else _stored_digest(old)
        if isinstance(mark, Entry):
            mark.digest = mark.hashed()
            if len(mark.contents) == 1 and TEXT not in mark.contents:
                self.recent[key] = self.home.clock.time
                self.recent.move_to_end(key)
        elif isinstance(mark, Cell):
            mark.digest = mark.hashed(b"")
        if mark is not None and (_is_counted(mark) if isinstance(mark, bytes) else mark.counted):
            self.counted[stripe][key] = None
        else:
            self.counted[stripe].pop(key, None)
        if mark is None and old is not None:
            entries.pop(key)
        elif mark is not old:
            entries.put(key, mark)
        self.digests[stripe] ^= change ^ _stored_digest(mark)

    def is_changed(self, key: bytes) -> bool:
        """Return whether a key awaits its capture. Adding a member that exists touches only the container."""
        if key in self.changed_keys:
            return True
        return bool(self.home.touched and type(value := self.stored(key)) in PLAIN_TYPES and value.touched)

    def key_digest(self, stripe: int, key: bytes) -> int:
        """Return a key's share of its stripe's digest, which changes with every write to the key."""
        return _stored_digest(self.entries[stripe].get(key))

    def drop_uncounted(self, stripe: int) -> None:
        """Drop the CRDT metadata of a stripe's keys after :meth:`clear` has flushed the database.

        Keys that have been incremented, as by INCR, keep their metadata, because it holds each replica's total of
        increments.
        """
        old, self.entries[stripe] = self.entries[stripe], KeyTable()
        self._keyspace.on_rollback(self._restore_stripe, stripe, old, self.digests[stripe])
        self.digests[stripe] = 0
        for key in self.counted[stripe]:  # their capture has saved them
            self.entries[stripe].put(key, mark := old.pop(key))
            self.digests[stripe] ^= _stored_digest(mark)
        self.home.free(_drained_marks(old))

    # ------------------------------------------------------------ packing
    def read_entry(self, key: bytes, mark: KeyMetadata) -> Entry:
        """Return the CRDT state of a key whose metadata is ``mark``, without changing how the key is stored."""
        if isinstance(mark, Entry):
            return mark
        if isinstance(mark, bytes) and packing.is_packed(mark):
            return packing.unpack(mark, self.raw(key), self.home, key)
        return Entry.from_string(mark, self.raw(key), self.expiries.get(key, 0))

    def unpack(self, stripe: int, key: bytes) -> Entry:
        """Give a packed key its entry again, and a container that records changes. Return the entry."""
        if (savepoint := self._keyspace.savepoint) is not None:
            self.save_metadata(savepoint, stripe, key)
        entry = packing.unpack(self.entries[stripe].get(key), self.stored(key), self.home, key)
        (content,) = entry.contents.values()
        self._convert(stripe, key, content, entry)
        time = self.home.clock.time
        if len(self.recent) >= self.recent.limit and (newest := content.newest) not in entry.births:
            self.recent.note_unpacked(newest, time, None if self.ledger is None else self.ledger.total)
        self.recent[key] = time
        return entry

    def pack(self, key: bytes) -> None:
        """Pack a key if it is a small container. No command may be running, and all changes must be captured."""
        stripe = stripe_of(key)
        mark = self.entries[stripe].get(key)
        if isinstance(mark, Entry) and (found := packing.pack(mark)) is not None:
            self._convert(stripe, key, *found)

    def take_due(self, now_ms: int) -> bytes | None:
        """Like :meth:`RecentKeys.take_due`, but return None while there are changes to capture or to roll back."""
        is_busy = self.changed_keys or self.home.touched or self.flushed or self._keyspace.savepoint is not None
        return None if is_busy else self.recent.take_due(now_ms)

    def _convert(self, stripe: int, key: bytes, value: Any, mark: KeyMetadata) -> None:
        """Store another form of the same key. This is no access, and changes no digest."""
        self._own_slot(key_slot(key)).put(key, value)
        self.entries[stripe].put(key, mark)
        self.remeasure(key)

    # ------------------------------------------------------------ changes that are not captured
    def put(self, key: bytes, value: Any, at_ms: int) -> None:
        """Set the value and expiry time that commands see for a key. Unlike a command's write, this produces no
        operation to replicate.

        A ``value`` of None removes the key. ``at_ms`` is 0 for no expiry, and may be in the past.
        """
        bucket = self._own_slot(key_slot(key))
        if self.ledger is not None:
            self.ledger.changed.add(key)
            if (
                value is not None
                and value is not (old := bucket.get(key))
                and not (type(old) is bytes and old == value)
            ):
                self.ledger.stored(key, value)
        if value is not None:
            self.size += bucket.put(key, value)
            if (bucket.deadline(key) or 0) != at_ms:
                self._set_deadline(key, at_ms)
        elif key in bucket:
            self._remove(key)

    def drop(self, key: bytes) -> KeyMetadata | None:
        """Remove a key from this replica without reading its value or replicating the removal. Return the key's CRDT
        metadata.
        """
        if key in self.bucket(key_slot(key)):
            self._remove(key)
        mark: KeyMetadata | None = self.entries[stripe_of(key)].get(key)
        self.set_mark(stripe_of(key), key, None)
        return mark

    def due(self, until_ms: int) -> Iterator[tuple[int, bytes]]:
        """Yield (expiry time, key) for each key that expired before ``until_ms``. Later calls do not yield the key
        again, unless it is passed to :meth:`requeue`.
        """
        while keys := self._by_deadline.due(until_ms, 1):
            at_ms = self._unindexed[keys[0]] = self.expiries[keys[0]]
            self._by_deadline.discard(at_ms, keys[0])
            yield at_ms, keys[0]

    def requeue(self, key: bytes) -> None:
        """Put a key back into the index of expiry times, so that :meth:`due` yields the key again. Do nothing if the
        key no longer has a TTL.
        """
        if key in self._unindexed:
            self._by_deadline.add(self._unindexed.pop(key), key)


def _stored_digest(mark: KeyMetadata | None) -> int:
    if isinstance(mark, bytes):
        return packing.digest_of(mark) if len(mark) > STAMP_BYTES else murmur(mark, 0)
    return 0 if mark is None else mark.digest


def _is_counted(mark: bytes) -> bool:
    return len(mark) > STAMP_BYTES and packing.is_counted(mark)


def _drained_marks(marks: KeyTable) -> Iterator[None]:
    work = 0
    for key in list(marks):
        mark = marks.pop(key)
        work += 1
        if isinstance(mark, Entry):
            for content in mark.contents.values():
                if len(content.marks) >= LARGE:
                    yield from content.drained()
                work += 8 + len(content.marks)
        if work >= BATCH:
            work = 0
            yield
