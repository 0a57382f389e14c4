"""The steps that every savepoint takes, in Python. ``savepoint_type.c`` is the same in C.

:mod:`raftkv.store.database.savepoint` explains savepoints, and adds nested commits and the rollback.
"""

from __future__ import annotations

from typing import Any, Protocol, Self, TypeAlias

from raftkv.fast.plain_cold import ColdValue
from raftkv.fast.plain_key_table import KeyTable, key_slot
from raftkv.util.undo import UndoLog

SavedKeys: TypeAlias = tuple[KeyTable, KeyTable]
"""The before-images of one database, with the value None for a key that did not exist, and the positions of the keys
that have been removed since. A position is stored as a deadline, counting from 1. Key tables share the old records, so
a script that deletes a million keys needs a quarter of the memory that dicts would take.
"""


class Owner(Protocol):
    """A keyspace, as a savepoint sees it."""

    savepoint: Any
    last_savepoint: Any
    snapshot_version: int


class SavepointBase:
    """Opens a savepoint, keeps its before-images and commits it. In C, only the two flags can be assigned."""

    def __init__(self, keyspace: Owner, /, *step: Any) -> None:
        """``step`` ends a rollback of this savepoint. Unlike those in ``log``, it does not pass to an outer one."""
        self._arguments: tuple[Any, ...] = keyspace, *step
        self._keyspace, self._snapshot_version = keyspace, keyspace.snapshot_version
        self.outer: Self | None = keyspace.savepoint
        self.is_open = True
        self._has_flushed = False
        self.keys: dict[Any, SavedKeys] = {}
        """The saved keys by database."""
        self.edits: dict[tuple[Any, bytes], Any] = {}
        """The edits of long strings, up to the moment when their key got a before-image, if it has one."""
        self.unsaved: dict[int, Any] = {}
        """By ``id``, the containers among the before-images that must be saved before an edit. Others need not be."""
        self.held: list[KeyTable] = []
        """The tables that keep the saved positions valid."""
        self.log: UndoLog
        self.effects: list[tuple[Any, ...]]
        """Like ``log``, the calls that wait for the commit."""
        self.logging: list[Any]
        """The containers that log changes for the outermost one. Nested savepoints share these three lists."""
        if (outer := self.outer) is None:
            self.log, self.effects, self.logging = [], [], []
        else:
            self.log, self.effects, self.logging = outer.log, outer.effects, outer.logging
        self._log_length, self._effects_length = len(self.log), len(self.effects)
        keyspace.savepoint = self

    def keys_of(self, database: object, /) -> SavedKeys:
        """Return the tables for the keys of a database."""
        if (found := self.keys.get(database)) is None:
            found = self.keys[database] = KeyTable(), KeyTable()
        return found

    def save_key(self, database: object, slots: list[KeyTable], key: bytes, /) -> None:
        """Give a key its before-image, unless it has one. ``slots`` has the database's tables, or is empty."""
        if key in (images := self.keys_of(database)[0]):
            return
        if not slots or (value := (table := slots[key_slot(key)]).get(key)) is None:
            images.put(key, None)
            return
        images.put_shared(table, key)
        if type(value) is not bytes and type(value) is not ColdValue:
            self.unsaved[id(value)] = value

    def commit(self) -> None:
        """Keep the changes, unless an outer savepoint is rolled back. Does nothing if the savepoint has ended."""
        if not self.is_open:
            return
        self.is_open = False
        self._keyspace.savepoint = self.outer
        if self.outer is not None:
            self._merge_into(self.outer)
        self._release()
        if self.outer is None:
            for function, *args in self.effects:
                function(*args)
            self.effects.clear()

    def _merge_into(self, outer: Self) -> None:
        raise NotImplementedError

    def _release(self) -> None:
        """Free the old values now. An error in a reply can keep the savepoint alive, through the frames of its cause."""
        while self.held:
            self.held.pop().release_positions()
        if self.outer is None:
            while self.logging:
                self.logging.pop().stop_logging()
            self.log.clear()  # a flushed database is freed in steps only if nothing else refers to it
        self._arguments = ()
        self.keys.clear()
        self.edits.clear()
        self.unsaved.clear()
