"""Which databases applications use. A queue is empty most of the time, so an empty database need not be free."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from raftkv.store.database import Database


class DatabaseUse:
    """Remembers the use of all databases but 0. :mod:`raftkv.machine.database_use` replicates it."""

    def __init__(self, databases: list[Database], on_rollback: Callable[..., None]) -> None:
        self._databases, self._on_rollback = databases, on_rollback
        self.written: set[int] = set()
        """The databases that have held keys since they were last a branch."""
        self.claims: dict[bytes, list[int]] = {}
        """By node, the databases that its settings name or its clients have selected."""
        self.named: set[int] = set()
        """The databases that were created for a name. :mod:`raftkv.machine.settings` replicates them."""

    def __contains__(self, number: int) -> bool:
        return number in self.written or any(number in claimed for claimed in self.claims.values())

    def track(self) -> None:
        """Note the databases that hold keys, and wait for the first write to the others. Later writes cost nothing."""
        self._on_rollback(
            self._restore, {*self.written}, [item.on_change for item in self._databases], [*self._databases]
        )
        for number, database in enumerate(self._databases):
            if database.is_copy:
                continue
            if number and database.size:
                self.written.add(number)
            is_known = not number or number in self.written
            database.on_change = None if is_known else partial(self._first_write, number)

    def release(self, number: int) -> None:
        """Forget the use of a database, because an operator has made it a branch."""
        self._on_rollback(self._restore_claims, {*self.written}, self.claims)
        self.written.discard(number)
        remaining = {node: [item for item in claimed if item != number] for node, claimed in self.claims.items()}
        self.claims = {node: claimed for node, claimed in remaining.items() if claimed}

    def _restore_claims(self, written: set[int], claims: dict[bytes, list[int]]) -> None:
        self.written, self.claims = written, claims

    def _first_write(self, number: int, _key: bytes) -> None:
        database = self._databases[number]
        self._on_rollback(self._restore, {*self.written}, [database.on_change], [database])
        self.written.add(number)
        database.on_change = None

    def _restore(
        self, written: set[int], callbacks: list[Callable[[bytes], None] | None], databases: list[Database]
    ) -> None:
        self.written = written
        for database, callback in zip(databases, callbacks, strict=True):
            database.on_change = callback
