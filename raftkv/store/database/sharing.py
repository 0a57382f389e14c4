"""Copy-on-write: lets a database start as a copy of another one without copying the data.

Sharing databases form a *family*. Each member has a *base*: the list of its slots' tables when it last shared them.
Whatever another database may hold too is in the base, so two identity tests tell what must be copied before a write:

* a slot is shared if its table is the one in the base. The first write to the slot copies the table;
* a container is shared if the base has the same object at its key. A command that may write gets a clone, because
  commands edit a container first and report the change afterwards.

Strings are immutable, except that ``patch`` edits one to which nothing else refers. The base holds a second reference.
``fast/run.c`` applies the same rules.

Replicas differ in what they share, for example after one has loaded a snapshot. No logged result may depend on it.
"""

from __future__ import annotations

from array import array
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import compress, repeat
from operator import is_not
from sys import getsizeof
from typing import Any, Final, NamedTuple, TypeAlias

from raftkv.errors import InvariantError
from raftkv.fast import ColdValue, KeyTable
from raftkv.store.database.context import KeyspaceContext
from raftkv.store.database.deadlines import Deadlines
from raftkv.store.database.tables import NO_KEYS, Tables
from raftkv.store.lazy_free import PROCESS_QUEUE
from raftkv.store.slots import SLOTS, key_slot
from raftkv.store.value_types.registry import INDEXED_CLASSES, value_type_of

_REPLACED: Final = [
    "_base",
    "_buckets",
    "_by_deadline",
    "_by_field_deadline",
    "_expiring_hashes",
    "_view",
    "family",
    "is_copy",
    "labels",
    "ledger",
    "size",
]
"""The attributes that change when a database is emptied or shared."""
_SparseList: TypeAlias = tuple[int, Sequence[int], list[Any]]


def _sparse_copy(items: list[Any]) -> _SparseList:
    """Return a list's length, and indexes and items, omitting only NO_KEYS. One request may flush many times."""
    if items.count(NO_KEYS) <= len(items) // 2:  # a whole copy is then much faster, and hardly larger
        return len(items), range(len(items)), items.copy()
    places = array("H", compress(range(len(items)), map(is_not, items, repeat(NO_KEYS))))
    return len(items), places, [*map(items.__getitem__, places)]


class FrozenView(NamedTuple):
    """The keys of a database as they were at :meth:`SharingTables.freeze`."""

    buckets: list[KeyTable]
    expiries: Deadlines

    def stored(self, key: bytes) -> Any:
        """Return the value or stub at ``key``, even if the key has expired. The caller must not edit it."""
        return self.buckets[key_slot(key)].get(key)


class SharingTables(Tables):
    """Tables that may share their slots, values and deadlines with those of other databases."""

    __slots__ = ("_base", "_view", "family", "is_copy")

    def __init__(self, keyspace: KeyspaceContext) -> None:
        super().__init__(keyspace)
        self._base: list[KeyTable] | None = None
        """None unless the database shares."""
        self._view: FrozenView | None = None
        self.family: list[SharingTables] = []
        """The databases that may share data with this one, itself included, oldest first. Empty unless it shares."""
        self.is_copy = False
        """Whether the database got its keys from :meth:`share`. Only the first of a family may be no copy."""

    # ---------------------------------------------------------------- starting
    def share(self, source: SharingTables) -> None:
        """Make this empty database an isolated copy of ``source``, without reporting any change.

        The time does not depend on the number of keys, except for series with labels and hashes with field TTLs.
        Search indexes are not copied.
        """
        if self.size or self.family or self is source:
            raise InvariantError("only an empty database that shares nothing can become a copy")
        source._rebase()
        self._save_tables()
        self._use_buckets(source._buckets.copy())
        self._base = source._buckets.copy()
        self._by_deadline = source._by_deadline.copy()
        self._expiring_hashes = source._expiring_hashes.copy()
        self._by_field_deadline = source._by_field_deadline.copy()
        self.size, self.field_expires_count = source.size, source.field_expires_count
        self.labels = None if source.labels is None else source.labels.copy()
        self._dirty = bytearray(b"\x01" * SLOTS)
        self.is_copy = True
        self._join(source.family)

    def freeze(self) -> FrozenView:
        """Return a view that later writes do not change. It is valid until the next call, or until the database is
        cleared.
        """
        self._rebase()
        buckets = self._buckets.copy()
        self._view = FrozenView(buckets, Deadlines(buckets))
        return self._view

    def _rebase(self) -> None:
        """Treat all current slots and values as shared."""
        self._save_tables()
        if not self._buckets:
            self._allocate()
        if not self.family:
            self._join([])
        self._base = self._buckets.copy()

    def rebase_slots(self, slots: range) -> None:
        """Treat the current content of some slots as shared, and as that of the view. No savepoint may be open."""
        for held in filter(None, (self._base, self._view and self._view.buckets)):
            held[slots.start : slots.stop] = self._buckets[slots.start : slots.stop]

    def reshare_slot(self, slot: int, table: KeyTable, shared: Iterable[bytes]) -> None:
        """Replace a slot's table by an equal one that shares some keys. Then call :meth:`rebase_slots` on both sides."""
        if self.ledger is not None:
            for key in shared:
                self.ledger.forget(key)
        self._buckets[slot] = table

    def _join(self, family: list[SharingTables]) -> None:
        self.family = family
        family.append(self)
        self._keyspace.sharing_databases += 1

    # ---------------------------------------------------------------- savepoints
    def _save_tables(self) -> None:
        """Call this before a database is emptied, or starts or stops sharing. The time does not depend on the keys."""
        if (savepoint := self._keyspace.savepoint) is None:
            return
        savepoint.before_flush()
        savepoint.log.append((setattr, self._keyspace, "sharing_databases", self._keyspace.sharing_databases))
        lists = self._buckets, self.family, self._view and self._view.buckets  # no other list changes in place
        contents = [(item, _sparse_copy(item)) for item in lists if item is not None]
        for member in self.family or [self]:
            attributes = [getattr(member, name) for name in _REPLACED]
            savepoint.log.append((member._restore_tables, attributes, contents if member is self else []))

    def _restore_tables(self, attributes: list[Any], contents: list[tuple[list[Any], _SparseList]]) -> None:
        was_sharing = self._base is not None
        for name, value in zip(_REPLACED, attributes, strict=True):
            setattr(self, name, value)
        for item, (length, places, used) in contents:
            item[:] = [NO_KEYS] * length
            for at, content in zip(places, used, strict=True):
                item[at] = content
        self._use_buckets(self._buckets)
        # Not saved, because the table that it sums up may have changed in place since.
        self.field_expires_count = sum(map(int, self._expiring_hashes.values()))
        if self._base is not None:
            self._unshare_spilled(self._base)
        if (was_sharing or self._base is not None) and self.ledger is not None and self.ledger.spill_bytes_min:
            self.ledger = None  # to be counted again, because the tier may have moved shared values meanwhile

    def _unshare_spilled(self, base: list[KeyTable]) -> None:
        """Clone the containers that only the base has lost to the tier. Another database may still have them."""
        for slot in compress(range(SLOTS), map(is_not, self._buckets, base)):
            for key, value in [*self._buckets[slot].items()]:
                if type(value) not in {bytes, ColdValue} and type(base[slot].get(key)) is ColdValue:
                    self._buckets[slot].put(key, value_type_of(value).clone(value))

    # ---------------------------------------------------------------- copying on write
    def _own_slot(self, slot: int) -> KeyTable:
        if not self._buckets:
            self._allocate()
        bucket = self._buckets[slot]
        if bucket is NO_KEYS or (self._base is not None and bucket is self._base[slot]):
            bucket = self._buckets[slot] = bucket.copy()
            if bucket and self.ledger is not None:
                self._keyspace.copied_bytes[slot] += getsizeof(bucket)
        return bucket

    def unshare_table(self, key: bytes) -> None:
        """Copy the table of a key's slot now if it is shared."""
        self._own_slot(key_slot(key))

    def _own_value(self, key: bytes, value: Any) -> Any:
        """Return the container ``value``, which is stored at ``key``, or its clone if it is shared."""
        if self._base is None or self._base[key_slot(key)].get(key) is not value:
            return value
        clone = value_type_of(value).clone(value)
        if self._keyspace.clones is not None:
            self._keyspace.clones[self, key, id(value)] = clone
        return self._own_copy(key, clone)

    def _own_copy(self, key: bytes, value: Any) -> Any:
        self._own_slot(slot := key_slot(key)).put(key, value)
        if self.ledger is not None:
            self._keyspace.copied_bytes[slot] += self.ledger.row(key)[0]  # the original leaves this ledger
            self.ledger.stored(key, value)
        return value

    def forget_unshared(self) -> None:
        """Remove from the base what nothing else holds, so that it is edited in place and its old versions are freed."""
        if self._base is None:
            return
        self._save_tables()
        others = [member._view.buckets for member in self.family if member._view is not None]
        others += [
            held for member in self.family if member is not self for held in (member._buckets, member._base) if held
        ]
        own = set(compress(range(SLOTS), self._base))
        for buckets in others:
            own.intersection_update(compress(range(SLOTS), map(is_not, self._base, buckets)))
        self._base = base = self._base.copy()
        for slot in own:
            old, base[slot] = base[slot], KeyTable()
            for other in {id(buckets[slot]): buckets[slot] for buckets in others}.values():
                for key in filter(partial(old.shares, other), old):
                    base[slot].put_shared(old, key)

    def _replace_everywhere(self, key: bytes, old: Any, new: Any) -> list[SharingTables]:
        """Replace a value by its stub, or the reverse, wherever the family holds it. Return the databases that do."""
        slot = key_slot(key)
        holders = [member for member in self.family or [self] if _is_same(member.stored(key), old)]
        for bucket in self.held_buckets(slot):
            if _is_same(bucket.get(key), old):
                bucket.put(key, new)
        for member in holders[1:] if type(new) not in {bytes, ColdValue} else ():
            if not (member.is_shared(key) and holders[0].is_shared(key)):  # a command has copied the stub
                member._own_slot(slot).put(key, value_type_of(new).clone(new))
        return holders

    # ---------------------------------------------------------------- inspection
    def take_copied_bytes(self) -> Counter[int]:
        """Return what the databases of the keyspace have copied since the last call, by slot."""
        copied, self._keyspace.copied_bytes = self._keyspace.copied_bytes, Counter()
        return copied

    def is_shared(self, key: bytes) -> bool:
        """Return whether the value at ``key`` would stay in memory if this database dropped it."""
        return self._base is not None and self._base[slot := key_slot(key)].shares(self._buckets[slot], key)

    def differing_slots(self, other: SharingTables) -> Iterator[int]:
        """Return, in order, the slots whose keys, values or deadlines may differ from those of ``other``."""
        if self._buckets and other._buckets:
            return compress(range(SLOTS), map(is_not, self._buckets, other._buckets))
        return (self if self._buckets else other).used_slots()

    def held_buckets(self, slot: int) -> list[KeyTable]:
        """Return the distinct tables that the family holds for a slot: first the live ones, then those of bases and
        views.
        """
        if not self.family:
            return [self.bucket(slot)]
        buckets = [member._buckets[slot] for member in self.family]
        buckets += [member._base[slot] for member in self.family if member._base is not None]
        buckets += [member._view.buckets[slot] for member in self.family if member._view is not None]
        return [*{id(bucket): bucket for bucket in buckets}.values()]

    def own_items(self, slot: int) -> list[tuple[bytes, Any]]:
        """Return the keys and values of a slot that no older member of the family holds."""
        older = self.family[: self.family.index(self)] if self.family else []
        return items_beyond(self.bucket(slot), [member._buckets[slot] for member in older])

    # ---------------------------------------------------------------- loading and freeing
    def restore_slot(self, slot: int, items: KeyTable) -> None:
        """Replace the table of one slot of a copy by that of a snapshot, without reporting any change."""
        old, self._buckets[slot] = self._buckets[slot], items
        for key, _ in items_beyond(old, [items]):
            self.index_fields(key, None)
            if self.ledger is not None:
                self.ledger.forget(key)
        for key, value in items_beyond(items, [old]):
            if type(value) in INDEXED_CLASSES:
                INDEXED_CLASSES[type(value)].index(self, key, value)
            if self.ledger is not None and type(value) is not ColdValue:
                self.ledger.stored(key, value)
        before, after = old.deadlines(), items.deadlines()
        for key in before | after:
            if before.get(key) != after.get(key):
                self._reindex_deadline(key, before.get(key), after.get(key))
        self.size += len(items) - len(old)
        self._dirty[slot] = 1

    def release(self, limit: int) -> int:
        if self.family:
            self._buckets += self._leave()
        return super().release(limit)

    def _stop_sharing_if_alone(self) -> None:
        """Return to the ordinary form, which keeps no old values, if this database's last copy is gone."""
        if self.family == [self] and not self.is_copy and self._view is None:
            old = Tables(self._keyspace)
            self._free(old._take_keys(self._leave()))

    def _free(self, steps: Iterator[None]) -> None:
        self._keyspace.after_commit(PROCESS_QUEUE.add, steps)

    def _leave(self) -> list[KeyTable]:
        """Leave the family, and return the tables that the database held only for sharing."""
        garbage = [*(self._base or ())]
        if self._view is not None:
            garbage += self._view.buckets
            self._view.buckets.clear()
        self.family.remove(self)
        self._keyspace.sharing_databases -= 1
        self._base = self._view = None
        self.family, self.is_copy = [], False
        return garbage


def _is_same(value: Any, other: Any) -> bool:
    """Return whether two tables have one value. A short string has no object of its own, but any equal one will do."""
    return value is other or (type(value) is bytes and value == other)


def items_beyond(bucket: KeyTable, others: Sequence[KeyTable]) -> list[tuple[bytes, Any]]:
    """Return the items of ``bucket`` whose value it shares with none of the ``others``."""
    if any(bucket is other for other in others):
        return []
    items = [*bucket.items()]
    for other in others:
        items = [item for item in items if not bucket.shares(other, item[0])]
    return items
