"""The base of a branch: what its keys held when it was created or last merged.

A key that the branch has not written still holds its base. So the replicated base lists only the written keys, each
with a fingerprint, and a merge visits only those. How much a merge has to do is therefore the same on every replica,
whichever values they happen to share, and writes to the parent need no tracking.

Changes are reported after they are made. The old state comes from a frozen view of the branch, which is local to the
node: one that has loaded a snapshot has a later view than the others. They still agree on the unwritten keys.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Final, TypeAlias

from xxhash import xxh3_64_intdigest

from raftkv.branches.fingerprints import KeptFingerprint
from raftkv.rules import versioned
from raftkv.serialization import encode_msgpack
from raftkv.store.database.sharing import FrozenView
from raftkv.store.keyspace import Database, Keyspace
from raftkv.store.slots import SLOTS, key_slot

ROW_BYTES: Final = 200
"""The approximate memory of a row, apart from its key and packed hash."""
SLOT_LISTS_BYTES: Final = 512 * 1024
"""The lists of slots that a savepoint keeps of a replaced base. It affects how the log replays."""
_USED_SLOT_BYTES: Final = 80

Row: TypeAlias = tuple[bytes, KeptFingerprint | None]
"""A written key and its base, which is None if the key did not exist."""


def row_bytes(key: bytes, base: KeptFingerprint | None) -> int:
    """Return the approximate memory of a row."""
    return ROW_BYTES + len(key) + (0 if base is None else len(base.expiring_hash))


def branch_bytes(database: Database) -> int:
    """Return about what a savepoint keeps of a branch that is created and dropped, apart from its indexes."""
    return (
        SLOT_LISTS_BYTES + _USED_SLOT_BYTES * min(database.size, SLOTS) + ROW_BYTES * len([*database.expiring_hashes])
    )


@versioned
def _changes_base_too(keyspace: Keyspace) -> bool:
    """Return whether the change being reported is the expiry of fields, which also happens in the base."""
    return keyspace.removes_fields


@versioned
def _is_absent(keyspace: Keyspace, base: KeptFingerprint | None) -> bool:
    """Return whether the key that has just been removed has no base, or has expired like its base."""
    has_expired = keyspace.removes_keys or keyspace.removes_fields
    return base is None or (has_expired and base.current(keyspace) is None)


class Base:
    """Tracks the keys that are written in one branch."""

    def __init__(self, keyspace: Keyspace, database: Database) -> None:
        self._keyspace, self._database = keyspace, database
        self._slots: dict[int, dict[bytes, KeptFingerprint | None]] = {}
        self.count = self.memory_bytes = self.checksum = 0
        self.others: list[bytes] | None = None
        """The first key, if any, that another command than BRANCH.RESTORE has written. None until that has run."""
        self._view = database.freeze()
        self._not_in_base: set[bytes] = set()
        """Keys without a row that the view has but the base has not, because the view was taken after their creation."""

    def refreeze(self) -> None:
        """Make the branch's current content the base of all keys that have no row."""
        self._keyspace.on_rollback(self._use_view, self._view, self._not_in_base)
        self._use_view(self._database.freeze(), set())

    def refreeze_buckets(self, buckets: range) -> None:
        """Like :meth:`refreeze`, for the buckets whose keys have arrived or left. It cannot be rolled back."""
        self._database.rebase_slots(buckets)
        self._not_in_base = {key for key in self._not_in_base if key_slot(key) not in buckets}

    def moving_with(self, slots: range) -> list[Row]:
        """Return the rows of the keys that move with ``slots``, in order."""
        slot_of, buckets = self._database.slot_of, self._keyspace.placement.buckets(slots)
        rows = (row for bucket in buckets if bucket in self._slots for row in sorted(self._slots[bucket].items()))
        return [row for row in rows if slot_of(row[0]) in slots]

    def _use_view(self, view: FrozenView, not_in_base: set[bytes]) -> None:
        self._view, self._not_in_base = view, not_in_base

    def rows_in(self, slot: int) -> Collection[bytes]:
        """Return the keys of a slot that have a row."""
        return self._slots.get(slot, ())

    def written_by_others(self) -> list[bytes]:
        """Return :attr:`others`, or before the first BRANCH.RESTORE the key of any row."""
        return next(([rows[0][0]] for _, rows in self.by_slot()), []) if self.others is None else self.others

    def set_others(self, keys: list[bytes]) -> None:
        self._keyspace.on_rollback(setattr, self, "others", self.others)
        self.others = keys

    def key_changed(self, key: bytes) -> None:
        """Record a change to a key of the branch."""
        if self.others == [] and not (self._keyspace.removes_keys or self._keyspace.removes_fields):
            self.set_others([key])
        rows = self._slots.get(key_slot(key), {})
        is_deleted = self._database.stored(key) is None
        if key not in rows:
            if _changes_base_too(self._keyspace):
                return
            base = None if key in self._not_in_base else self._from_view(key)
            if base is not None or not is_deleted:
                self.add(key, base)
        elif is_deleted and _is_absent(self._keyspace, rows[key]):  # so that short-lived keys leave nothing behind
            self.remove(key)
            if self._view.stored(key) is not None and key not in self._not_in_base:
                self._not_in_base.add(key)
                self._keyspace.on_rollback(self._not_in_base.remove, key)

    def _from_view(self, key: bytes) -> KeptFingerprint | None:
        return KeptFingerprint.of(self._keyspace, self._view.stored(key), self._view.expiries.get(key))

    def add(self, key: bytes, base: KeptFingerprint | None) -> None:
        """Add a row. Raises ValueError if the key has one."""
        rows = self._slots.setdefault(key_slot(key), {})
        if key in rows:
            raise ValueError("a key is twice in the base of a branch")
        rows[key] = base
        self._account(key, base, 1)
        self._keyspace.on_rollback(self.remove, key)

    def remove(self, key: bytes) -> None:
        """Remove the row of a key."""
        slot = key_slot(key)
        self._keyspace.on_rollback(self.add, key, self._slots[slot][key])
        self._account(key, self._slots[slot].pop(key), -1)
        if not self._slots[slot]:
            del self._slots[slot]

    def release(self) -> None:
        """Free the rows, one slot at a time so that other threads can run."""
        while self._slots:
            self._slots.popitem()

    def _account(self, key: bytes, base: KeptFingerprint | None, sign: int) -> None:
        self.count += sign
        self.memory_bytes += sign * row_bytes(key, base)
        self.checksum ^= xxh3_64_intdigest(encode_msgpack((key, base)))

    def by_slot(self, start: int = 0) -> Iterator[tuple[int, list[Row]]]:
        """Yield each hash slot from ``start`` on that has rows, with its rows in key order."""
        for slot in sorted(self._slots):
            if slot >= start:
                yield slot, sorted(self._slots[slot].items())
