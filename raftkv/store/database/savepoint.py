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

from raftkv.fast import KeyTable
from raftkv.store.value_types.registry import value_type_of
from raftkv.util.undo import UndoLog, undo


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


class Owner(Protocol):
    """A keyspace, as a savepoint sees it."""

    savepoint: Savepoint | None
    snapshot_version: int


KeyRef: TypeAlias = tuple[Restorable, bytes]
SavedKeys: TypeAlias = tuple[KeyTable, KeyTable]
"""The before-images of one database, with the value None for a key that did not exist, and the positions of the keys
that have been removed since. A position is stored as a deadline, counting from 1. Key tables share the old records, so
a script that deletes a million keys needs a quarter of the memory that dicts would take.
"""


class Savepoint:
    """The innermost savepoint of a keyspace, from its creation until :meth:`commit` or :meth:`roll_back`."""

    __slots__ = (
        "_effects_length",
        "_has_flushed",
        "_keyspace",
        "_log_length",
        "_snapshot_version",
        "edits",
        "effects",
        "held",
        "is_open",
        "keys",
        "log",
        "logging",
        "outer",
        "unsaved",
    )

    def __init__(self, keyspace: Owner) -> None:
        self._keyspace, self._snapshot_version = keyspace, keyspace.snapshot_version
        self.outer: Savepoint | None = keyspace.savepoint
        self.is_open = True
        self._has_flushed = False
        self.keys: dict[Restorable, SavedKeys] = {}
        self.edits: dict[KeyRef, StringEdits] = {}
        """The edits of long strings, up to the moment when their key got a before-image, if it has one."""
        self.unsaved: dict[int, Any] = {}
        """By ``id``, the containers among the before-images that have not been edited yet. Others need no undo."""
        self.held: list[KeyTable] = []
        """The tables that keep the saved positions valid."""
        self.log: UndoLog
        self.effects: list[tuple[Any, ...]]
        """Like ``log``, the calls that wait for the commit."""
        self.logging: list[Any]
        """The containers that append to ``log``. Nested savepoints share these three lists."""
        if (outer := self.outer) is None:
            self.log, self.effects, self.logging = [], [], []
        else:
            self.log, self.effects, self.logging = outer.log, outer.effects, outer.logging
        self._log_length, self._effects_length = len(self.log), len(self.effects)
        keyspace.savepoint = self

    def keys_of(self, database: Restorable) -> SavedKeys:
        """Return the tables for the keys of a database."""
        if (found := self.keys.get(database)) is None:
            found = self.keys[database] = KeyTable(), KeyTable()
        return found

    def must_save(self, value: Any) -> bool:
        """Return whether this savepoint or an outer one has a container as a before-image, and has not saved it."""
        return id(value) in self.unsaved or (self.outer is not None and self.outer.must_save(value))

    def save_value(self, value: Any) -> None:
        """Call this before a container is edited."""
        if self.unsaved.pop(id(value), None) is not None and value_type_of(value).save(value, self.log):
            self.logging.append(value)

    def before_flush(self) -> None:
        """Call this before a database replaces or shares its tables. The before-images so far belong to the old ones."""
        self.log.append(self._take_images())

    def _take_images(self) -> tuple[Any, ...]:
        step = _restore_keys, self.keys, self.edits
        self.keys, self.edits, self._has_flushed = {}, {}, True
        return step

    def commit(self) -> None:
        """Keep the changes, unless an outer savepoint is rolled back. Does nothing if the savepoint has ended."""
        if not self.is_open:
            return
        self.is_open = False
        self._keyspace.savepoint = self.outer
        if self.outer is not None:
            self._merge_into(self.outer)
        elif self.held or self.logging or self.effects:
            self._release()
            for function, *args in self.effects:
                function(*args)
        self._forget()

    def _forget(self) -> None:
        """Free the old values now. An error in a reply can keep the savepoint alive, through the frames of its cause."""
        del self.keys, self.unsaved, self.log, self.effects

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
        for database, (images, positions) in self.keys.items():
            outer_images, outer_positions = outer.keys_of(database)
            for key, value in images.items():
                if key not in outer_images:
                    outer_images.put_shared(images, key)
                    if id(value) in self.unsaved:
                        outer.unsaved[id(value)] = value
            for key in positions:
                if key not in outer_positions and outer_images.get(key) is not None:
                    outer_positions.put_shared(positions, key)
        outer.held += self.held

    def roll_back(self) -> None:
        """Undo the changes, and drop the calls that wait for the commit. The savepoint must be the innermost."""
        assert self._keyspace.savepoint is self
        keyspace, self.is_open = self._keyspace, False
        keyspace.savepoint = None
        self.before_flush()
        steps = [step for step in self.log[self._log_length :] if step[0] is _restore_keys]
        undo(self.log, self._log_length)
        del self.effects[self._effects_length :]
        self._release()
        for _, keys, edits in steps:
            for database, key in chain(edits, *(zip(repeat(database), keys[database][0]) for database in keys)):
                database.reindex_key(key)
        keyspace.savepoint, keyspace.snapshot_version = self.outer, self._snapshot_version
        self._forget()

    def _release(self) -> None:
        while self.held:
            self.held.pop().release_positions()
        if self.outer is None:
            for value in self.logging:
                value.stop_logging()
            self.log.clear()  # a flushed database is freed in steps only if nothing else refers to it


def _restore_keys(keys: dict[Restorable, SavedKeys], edits: dict[KeyRef, StringEdits]) -> None:
    for database, (images, positions) in keys.items():
        for key, value in images.items():
            number = positions.deadline(key)
            database.restore_key(key, value, images.deadline(key), None if number is None else number - 1)
    for (database, key), parts in edits.items():
        database.restore_string(key, parts)
