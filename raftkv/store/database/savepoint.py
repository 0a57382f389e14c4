"""Savepoints: a request can return the keyspace to the state in which it found it.

A savepoint keeps what a change would otherwise destroy, at a cost in proportion to the change:

* the *before-image* of each key, at its first change: the old value or stub, and the deadline. For a key that is
  removed, also its position in its slot;
* the overwritten bytes of a long string that is edited in place;
* an undo log, for the containers of those keys (:meth:`ValueType.save`) and for all other replicated state
  (:meth:`KeyspaceContext.on_rollback`).

Indexes and memory accounting are derived from the keys again. What clients can see of a change waits for the commit of
the outermost savepoint (:meth:`KeyspaceContext.after_commit`).

A rollback is exact, so it does not matter that replicas save different things. ``fast/savepoints.c`` fills the same
tables for the commands of the fast path.
"""

from __future__ import annotations

from itertools import chain, repeat
from typing import Any, Protocol, TypeAlias

from raftkv.fast import SavepointBase
from raftkv.fast.plain_savepoint import SavedKeys
from raftkv.store.value_types.registry import BY_CLASS, value_type_of
from raftkv.util.undo import UndoLog, merge, undo


class StringEdits(list[tuple[int, bytes]]):
    """The (offset, old bytes) of the edits of a long string, oldest first."""

    __slots__ = ("deadline", "length", "size")

    def __init__(self, length: int, deadline: int | None) -> None:
        super().__init__()
        self.length, self.deadline = length, deadline
        """Those of the string before the edits."""
        self.size = 0
        """The approximate memory of the edits."""


class Restorable(Protocol):
    """A database, as a savepoint sees it."""

    def restore_key(self, key: bytes, value: Any, deadline: int | None, position: int | None) -> None: ...
    def restore_string(self, key: bytes, edits: StringEdits) -> None: ...
    def reindex_key(self, key: bytes) -> None: ...


KeyRef: TypeAlias = tuple[Restorable, bytes]


class Savepoint(SavepointBase):
    """The innermost savepoint of a keyspace, from its creation until :meth:`commit` or :meth:`roll_back`."""

    __slots__ = ()

    def must_save(self, value: Any) -> bool:
        """Return whether this savepoint or an outer one has a container as a before-image, and has not saved it."""
        return id(value) in self.unsaved or (self.outer is not None and self.outer.must_save(value))

    def changed_keys(self, database: Restorable) -> list[bytes]:
        """Return the keys of a database that may have changed since this savepoint began, or since its last flush."""
        return [*self.keys_of(database)[0], *(key for owner, key in self.edits if owner is database)]

    def save_value(self, value: Any) -> None:
        """Call this before a container is edited."""
        if self.unsaved.pop(id(value), None) is None:
            return
        kind = BY_CLASS.get(type(value)) or value_type_of(value)
        if self.outer is not None:  # the steps stay together, for _merge_values
            steps: UndoLog = []
            self.log.append((_undo_value, steps, value, kind.save(value, steps)))
        elif kind.save(value, self.log):
            self.logging.append(value)

    def before_flush(self) -> None:
        """Call this before a database replaces or shares its tables. The before-images so far belong to the old ones."""
        self.log.append(self._take_images())

    def _take_images(self) -> tuple[Any, ...]:
        step = _restore_keys, self.keys.copy(), self.edits.copy()
        self.keys.clear()
        self.edits.clear()
        self._has_flushed = True
        return step

    def _merge_into(self, outer: Savepoint) -> None:
        if self._has_flushed:
            self.log.insert(self._log_length, outer._take_images())
        for (database, key), edits in self.edits.items():
            if (
                key not in outer.keys_of(database)[0]
                and (earlier := outer.edits.setdefault((database, key), edits)) is not edits
            ):
                earlier += edits
                earlier.size += edits.size
        covered = set()
        for database, (images, positions) in self.keys.items():
            outer_images, outer_positions = outer.keys_of(database)
            for key, value in images.items():
                if key not in outer_images:
                    outer_images.put_shared(images, key)
                    if id(value) in self.unsaved:
                        outer.unsaved[id(value)] = value
                elif value is not None and type(value) is not bytes and id(value) not in outer.unsaved:
                    covered.add(id(value))
            for key in positions:
                if key not in outer_positions and outer_images.get(key) is not None:
                    outer_positions.put_shared(positions, key)
        outer.held.extend(self.held)
        self.held.clear()
        if len(self.log) > self._log_length:
            self._merge_values(outer, covered)

    def _merge_values(self, outer: Savepoint, covered: set[int]) -> None:
        """Keep only what ``outer`` would have saved itself, or a loop of hooked writes would keep a copy for each.

        ``covered`` has the ``id`` of the containers that it has saved already, or that are newer than it.
        """
        kept = []
        for step in reversed(self.log[self._log_length :]):
            if step[0] is _undo_value:
                _, steps, value, is_logging = step
                if id(value) in covered:
                    merge(steps)
                    continue
                outer.unsaved.pop(id(value), None)
                if is_logging and outer.outer is None:
                    self.logging.append(value)
            kept.append(step)
        self.log[self._log_length :] = reversed(kept)

    def roll_back(self) -> None:
        """Undo the changes, and drop the calls that wait for the commit. The savepoint must be the innermost."""
        assert self._keyspace.savepoint is self
        keyspace, self.is_open = self._keyspace, False
        keyspace.savepoint = None
        self.before_flush()
        steps = [step for step in self.log[self._log_length :] if step[0] is _restore_keys]
        undo(self.log, self._log_length)
        if last_step := self._arguments[1:]:
            undo([last_step], 0)
        del self.effects[self._effects_length :]
        self._release()
        for _, keys, edits in steps:
            for database, key in chain(edits, *(zip(repeat(database), keys[database][0]) for database in keys)):
                database.reindex_key(key)
        keyspace.savepoint, keyspace.snapshot_version = self.outer, self._snapshot_version


def _undo_value(steps: UndoLog, _value: object, _is_logging: bool) -> None:
    undo(steps, 0)


def _restore_keys(keys: dict[Restorable, SavedKeys], edits: dict[KeyRef, StringEdits]) -> None:
    for database, (images, positions) in keys.items():
        for key, value in images.items():
            number = positions.deadline(key)
            database.restore_key(key, value, images.deadline(key), None if number is None else number - 1)
    for (database, key), parts in edits.items():
        database.restore_string(key, parts)
