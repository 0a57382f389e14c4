# mypy: disable-error-code="no-any-return"
# Reason: the protocol decides the type of a reply. Integration tests check each method's declared type.
"""Commands of eventual databases."""

from __future__ import annotations

from typing import Any

from raftkv.client.commands.caller import Caller, T, optional
from raftkv.client.conversion import Word, readable


class EventualCommands(Caller[T]):
    """Commands that work only in an eventual database: Bolt's CRDT counters, and the state of replication."""

    def cincr(self, key: Word) -> int:
        """Add 1 to a CRDT counter, and return its value on the serving node."""
        return self._call("CINCR", key)

    def cdecr(self, key: Word) -> int:
        """Subtract 1 from a CRDT counter, and return its value on the serving node."""
        return self._call("CDECR", key)

    def cincrby(self, key: Word, amount: int = 1) -> int:
        """Add ``amount`` to a CRDT counter, and return its value on the serving node."""
        return self._call("CINCRBY", key, amount)

    def cget(self, key: Word) -> int:
        """Return the value of a CRDT counter, or 0 if the key is missing."""
        return self._call("CGET", key, shape=int)

    def crdt_conflicts(self, key: Word | None = None) -> Any:
        """Return the writes that the serving node has discarded in conflicts, oldest first."""
        return self._call("CRDT.CONFLICTS", *optional(key))

    def crdt_digest(self, key: Word) -> T:
        """Return a hash of the writes that make up a key on the serving node."""
        return self._call("CRDT.DIGEST", key)

    def crdt_restore(self, key: Word, conflict_id: Word, digest: Word) -> bool:
        """Write the losing value of a conflict again. Fails if the key no longer has ``digest``."""
        return self._call("CRDT.RESTORE", key, conflict_id, digest, shape=bool)

    def crdt_info(self, key: Word) -> Any:
        """Return the CRDT state of a key."""
        return self._call("CRDT.INFO", key)

    def crdt_status(self) -> Any:
        """Return the replication backlog and lag of each other member."""
        return self._call("CRDT.STATUS", shape=readable)

    def crdt_token(self) -> T:
        """Return a token that covers all writes that the serving node has."""
        return self._call("CRDT.TOKEN")

    def crdt_wait(self, token: Word, timeout: int) -> bool:
        """Wait up to ``timeout`` milliseconds for the writes that ``token`` covers. Return whether they arrived."""
        return self._call("CRDT.WAIT", token, timeout, shape=bool)
