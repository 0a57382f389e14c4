"""Saves the keys of a database in the open savepoint (:mod:`.savepoint`), and restores them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from raftkv.fast import ColdValue, KeyTable
from raftkv.store.cold import matches
from raftkv.store.database.savepoint import Savepoint, StringEdits
from raftkv.store.database.tiering import TieredTables
from raftkv.store.slots import key_slot
from raftkv.store.value_types.registry import INDEXED_CLASSES, known_type_of, value_type_of
from raftkv.store.value_types.timeseries import TIME_SERIES

LONG_STRING_BYTES: Final = 16 * 1024
"""A longer string gets no before-image while it is edited, because that reference would force a copy."""
_EDIT_BYTES: Final = 128


class UndoableTables(TieredTables):
    """Tables whose changes can be rolled back."""

    __slots__ = ()

    # ---------------------------------------------------------------- saving
    def _save_key(self, savepoint: Savepoint, key: bytes) -> None:
        """Call this before a key changes."""
        if self._keyspace.loads.total_bytes:
            self._save_stub(savepoint, key)
        savepoint.save_key(self, self._buckets, key)

    def _save_stub(self, savepoint: Savepoint, key: bytes) -> None:
        """Save a loaded value as its stub, because one request may change more cold values than fit into memory."""
        images, value = savepoint.keys_of(self)[0], self.stored(key)
        if key in images or value is None or self.ledger is None or (stub := self.ledger.stub_of(key)) is None:
            return
        if type(value) is bytes or (not savepoint.must_save(value) and matches(stub, value)):
            images.put_shared(self.bucket(key_slot(key)), key)  # for the deadline
            images.put(key, stub)

    def _save_position(self, savepoint: Savepoint, key: bytes) -> None:
        """Call this before a key that exists is removed."""
        self._save_key(savepoint, key)
        images, positions = savepoint.keys_of(self)
        if images.get(key) is not None and key not in positions:
            table = self._own_slot(key_slot(key))
            table.hold_positions()
            savepoint.held.append(table)
            positions.put(key, b"")
            positions.set_deadline(key, table.position(key) + 1)

    def _save_parts(self, savepoint: Savepoint, key: bytes, parts: Iterable[tuple[int, bytes]] = ()) -> None:
        """Call this before the deadline of a key changes, or ``parts`` are written into its string."""
        value, ref = self.stored(key), (self, key)
        if type(value) is bytes and len(value) > LONG_STRING_BYTES and key not in savepoint.keys_of(self)[0]:
            if (edits := savepoint.edits.get(ref)) is None:
                edits = savepoint.edits[ref] = StringEdits(len(value), self.expiries.get(key))
            if edits.size < len(value):  # beyond that, a copy is smaller
                for at, part in parts:
                    edits.append((at, value[at : at + len(part)]))
                    edits.size += _EDIT_BYTES + len(part)
                return
        self._save_key(savepoint, key)

    def _editable(self, key: bytes, value: Any) -> Any:
        """Return the container ``value``, which is stored at ``key``, as a command may edit it."""
        if (savepoint := self._keyspace.savepoint) is None:
            return self._own_value(key, value)
        if self._keyspace.loads.total_bytes:
            self._save_key(savepoint, key)
        else:  # this case only saves a call
            savepoint.save_key(self, self._buckets, key)
        if self._base is not None:
            value = self._own_value(key, value)
        if savepoint.unsaved:
            savepoint.save_value(value)
        return value

    # ---------------------------------------------------------------- restoring
    def restore_key(self, key: bytes, value: Any, deadline: int | None, position: int | None) -> None:
        """Return a key to its before-image. ``position`` is given if it has been removed since."""
        if (value is None or position is not None) and self.stored(key) is not None:
            self._remove(key)
        if value is None:
            return
        table = self._own_slot(key_slot(key))
        if self._base is not None and self._has_left_base(self._base, key, value):
            value = value_type_of(value).clone(value)
        if position is None:
            table.put(key, value)
        else:
            table.put_at(position, key, value, None)
            self.size += 1
        self._set_deadline(key, deadline)
        self._account_again(key)

    def _has_left_base(self, base: list[KeyTable], key: bytes, value: Any) -> bool:
        """Return whether another database has a container that the base no longer marks as shared, since it was spilled."""
        return (
            type(value) not in {bytes, ColdValue}
            and base[key_slot(key)].get(key) is not value
            and any(member is not self and member.stored(key) is value for member in self.family)
        )

    def restore_string(self, key: bytes, edits: StringEdits) -> None:
        """Undo the edits of a long string."""
        table, length = self._own_slot(key_slot(key)), len(self.raw(key))
        table.patch(key, length, [(at, part) for at, part in reversed(edits) if part])
        if length > edits.length:
            table.put(key, table.get(key)[: edits.length])
        self._set_deadline(key, edits.deadline)
        self._account_again(key)

    def _account_again(self, key: bytes) -> None:
        """This cannot wait for :meth:`reindex_key`: any load may return the key to the record of its undone value."""
        if self.ledger is not None:
            self.ledger.forget(key)
            if type(value := self.stored(key)) is not ColdValue:
                self.ledger.stored(key, value)
                if self.is_copy:  # the value may be shared again, and then counts in an older database
                    self.ledger.changed.add(key)

    def reindex_key(self, key: bytes) -> None:
        """Update the indexes of a restored key, without reporting a change."""
        if not self._buckets:
            return
        value = self.stored(key)
        self._dirty[key_slot(key)] = 1
        self.index_fields(key, value)
        if self.collections is not None:
            self.collections.update_keys((key,), self.raw)
        if self.labels is not None and known_type_of(value) is TIME_SERIES:
            value = self.raw(key)
        if type(value) in INDEXED_CLASSES:
            INDEXED_CLASSES[type(value)].index(self, key, value)
