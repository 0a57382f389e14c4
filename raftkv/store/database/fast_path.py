"""The complete database, which also runs commands and bulk deletions on the fast path (:mod:`raftkv.fast`)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from raftkv.fast import ColdValue, database_parts, delete_keys, find_cold, run, run_each, run_sessions
from raftkv.store.database.tables import NO_KEYS
from raftkv.store.database.writes import WritableDatabase
from raftkv.store.slots import SLOTS

if TYPE_CHECKING:
    from raftkv.fast.plain import Buffer, SessionTable
    from raftkv.fast.plain_find_cold import KeyRanges


FAST_REPLY_BYTES_MAX: Final = 64 * 1024
"""The reply size at which one :meth:`Database.run` call stops. A command with a longer reply is left to the general
path.
"""

_NO_SLOTS: Final = [NO_KEYS] * SLOTS
"""The shared empty slots that fast-path reads use for a database that has not allocated its own."""


class Database(WritableDatabase):
    """One numbered database. Keys and strings are ``bytes``. Empty containers are deleted, except for streams.

    Call :meth:`touch` after changing a container in place. All other mutators do so themselves.
    """

    __slots__ = ()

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
        """Execute up to ``max_commands`` encoded commands from offset ``at`` with :func:`raftkv.fast.run`.

        Execution stops at the first command that the fast path cannot handle. Returns (next offset, commands executed,
        nil replies, encoded replies). ``slot_states`` replaces those of the keyspace.
        """
        changed_keys: list[bytes] = []
        parts = database_parts(self, changed_keys, slot_states, writes, FAST_REPLY_BYTES_MAX)
        at, done, grown, misses, replies = run(
            data, at, max_commands, proto, *(parts or self._fast_path_args(changed_keys, slot_states, writes=writes))
        )
        if grown or changed_keys:
            self._after_fast_path(grown, changed_keys)
        return at, done, misses, replies

    def run_each(self, rows: list[bytes], proto: int, *, writes: bool) -> tuple[list[Any], int]:
        """Like :meth:`run`, for a list of byte strings (``rows``) that each hold the commands of one client.

        Return the replies by row, as :func:`raftkv.fast.run_each` does, and the number of nil replies.
        """
        changed_keys: list[bytes] = []
        parts = database_parts(self, changed_keys, None, writes, FAST_REPLY_BYTES_MAX)
        replies, grown, misses = run_each(rows, proto, *(parts or self._fast_path_args(changed_keys, writes=writes)))
        if grown or changed_keys:
            self._after_fast_path(grown, changed_keys)
        return replies, misses

    def run_sessions(
        self, groups: list[Any], at: int, sessions: SessionTable, room: int = FAST_REPLY_BYTES_MAX, /
    ) -> list[tuple[bytes, bytes]]:
        """Like :meth:`run`, for session requests. Return their results, as :func:`raftkv.fast.run_sessions` does."""
        changed_keys: list[bytes] = []
        args = self._fast_path_args(changed_keys, writes=True, room=room)
        results, grown = run_sessions(groups, at, sessions, 2, *args)
        if grown or changed_keys:
            self._after_fast_path(grown, changed_keys)
        return results

    def find_cold(
        self, data: Buffer, at: int, ranges: KeyRanges, found: dict[bytes, ColdValue], room: int
    ) -> tuple[int, int, int]:
        """Find the cold values that encoded commands will read, with :func:`raftkv.fast.find_cold`."""
        return find_cold(data, at, self._buckets or _NO_SLOTS, ranges, found, room)

    def delete_all(self, keys: list[bytes]) -> int:
        """Remove many keys. Return the number that existed, including expired ones."""
        before = self.size
        if before:
            changed_keys: list[bytes] = []
            args = self._fast_path_args(changed_keys, writes=True, reports=self.key_filter is not None)
            done, grown = delete_keys(keys, 0, *args)
            self._after_fast_path(grown, changed_keys)
            if self.key_filter is not None:
                self.key_filter.report_all([changed_keys])
            for key in keys[done:]:
                self.delete(key)
        return before - self.size

    def expire_due(self, limit: int) -> int:
        """Remove up to ``limit`` expired keys and return the number removed."""
        return self.expire_all(self.due_keys(limit))

    def expire_all(self, keys: list[bytes]) -> int:
        """Like :meth:`delete_all`, for keys that have expired."""
        self._keyspace.removes_keys = True
        try:
            return self.delete_all(keys)
        finally:
            self._keyspace.removes_keys = False

    def _fast_path_args(
        self,
        changed_keys: list[bytes],
        slot_states: bytearray | None = None,
        *,
        writes: bool,
        reports: bool = False,
        room: int = FAST_REPLY_BYTES_MAX,
    ) -> tuple[Any, ...]:
        """Return the internal structures of this database that the fast path (:mod:`raftkv.fast`) takes as arguments.

        The fast path appends each key that it changes to ``changed_keys``, but only with ``reports`` or if the
        database has a change callback or a JSON index. ``slot_states`` replaces those of the keyspace. A reply above
        ``room`` bytes is left to the general path.
        """
        if writes and not self._buckets:
            self._allocate()
        keyspace = self._keyspace
        reports = reports or self.watched is not None or self.on_change is not None or self.collections is not None
        return (
            self._buckets or _NO_SLOTS,
            self._by_deadline,
            self._dirty if writes else None,
            changed_keys if reports else None,
            keyspace.now_ms,
            room,
            self.eventual,
            self.awaited,
            self.ledger,
            slot_states or keyspace.slot_states,
            self._expiring_hashes,
            None if self.key_filter is None else self.key_filter.prefixes,
            self._base,
            None if (savepoint := keyspace.savepoint) is None else (savepoint, savepoint.keys_of(self)),
            self.placed if keyspace.placement.rules else (),
        )

    def _after_fast_path(self, size_delta: int, changed_keys: list[bytes]) -> None:
        self.size += size_delta
        if self.collections is not None:
            self.collections.update_keys(changed_keys, self._changed_value)
        if self.watched is not None:
            for key in changed_keys:
                self.watched(key)
        if (on_change := self.on_change) is not None:  # it may remove itself
            for key in changed_keys:
                on_change(key)
