"""Removal of expired keys and hash fields while entries are applied.

An expired key is invisible at once. The time of the key's actual removal still shows in ``DBSIZE``, ``RANDOMKEY``,
``WATCH`` and digests, so the rules and numbers here are part of what a log entry means: changing them takes a new
cluster version.

An entry removes keys twice:

* before the entry's commands run, a bounded number of keys, so that mass expiry delays no request for long. The leader
  proposes entries back to back while a backlog remains (:mod:`raftkv.server.writes.ticking`);
* after the commands have run, one expired key for each deadline that the commands added. So the number of keys with a
  deadline cannot grow while there is a backlog, whatever the write rate and however the keys were written.

Hash fields follow the same two rules, with a budget of their own. A key that a transaction has locked stays as it
is, because that transaction will run as of an earlier time. So does one that a branch shares, while the RAM
cannot hold the copy that its removal needs.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, TypeAlias

from raftkv.commands.registry import GrowthMeter
from raftkv.rules import versioned
from raftkv.store.index_builds import deferred_indexing
from raftkv.store.keyspace import Database, Keyspace
from raftkv.store.sizes import freeing_work

WORK_PER_ENTRY: Final = 512
"""The expiry budget of one entry, shared by all databases. Removing a small key is one unit of work."""
FIELDS_PER_ENTRY: Final = 256
"""The number of expired hash fields that one entry removes, shared by all databases."""

OnExpired: TypeAlias = Callable[[int, list[bytes]], None]
"""Called with the number of a database, and the keys that expiry has just removed from it."""


class Expiry:
    """Removes expired keys while a log entry is applied.

    If any key has expired, call :meth:`before` before running the entry's commands. If :attr:`has_backlog` is then
    true, expired keys remain: also call :meth:`after` once the commands have run. Both methods return the number of
    keys removed.
    """

    def __init__(self, on_expired: OnExpired, growth: GrowthMeter) -> None:
        self._on_expired, self._growth = on_expired, growth
        self.has_backlog = False
        self.is_stalled = False
        """Whether the last call of :meth:`before` could remove nothing."""
        self._deadlines = self._field_deadlines = 0
        """How many keys and hash fields had a deadline before the commands."""

    @versioned
    def before(self, keyspace: Keyspace, _version: int) -> int:
        """Remove a bounded number of expired keys before a log entry's commands run, and return how many were
        removed.
        """
        self.has_backlog = False
        due = keyspace.overdue()
        if not due:
            return 0
        keyspace.cause = b"expired"
        work = WORK_PER_ENTRY // len(due)
        removed = fields = 0
        for database in due:
            with deferred_indexing(database):
                removed += self._remove(keyspace, database, _affordable(database, database.removable_keys(work), work))
        for database in due:
            with deferred_indexing(database):
                fields += self._remove_fields(keyspace, database, FIELDS_PER_ENTRY // len(due))
        self.is_stalled = not (removed or fields)
        if keyspace.overdue():
            self.has_backlog = True
            self._deadlines, self._field_deadlines = _deadlines(keyspace), _field_deadlines(keyspace)
        return removed

    def after(self, keyspace: Keyspace) -> int:
        """Remove more expired keys after a log entry's commands have run, and return how many were removed.

        If the commands raised the number of keys with a TTL by N, up to N expired keys are removed. The same goes
        for hash fields, which the result does not count.
        """
        added, removed = _deadlines(keyspace) - self._deadlines, 0
        fields = _field_deadlines(keyspace) - self._field_deadlines
        keyspace.cause = b"expired"
        for database in keyspace.overdue():
            with deferred_indexing(database):
                if removed < added:
                    removed += self._remove(keyspace, database, database.removable_keys(added - removed))
                if fields > 0:
                    fields -= self._remove_fields(keyspace, database, fields)
        return removed

    def _remove(self, keyspace: Keyspace, database: Database, keys: list[bytes]) -> int:
        if keyspace.copy_meter is not None:
            keys = keyspace.copy_meter.expirable(self._growth, database, keys, fields=False)
        removed = database.expire_all(keys)
        self._on_expired(keyspace.databases.index(database), keys)
        return removed

    def _remove_fields(self, keyspace: Keyspace, database: Database, limit: int) -> int:
        """Remove up to ``limit`` expired fields, starting with the hash that has the oldest. Return their number."""
        removed, meter = 0, keyspace.copy_meter
        for key in database.removable_hashes(limit):
            if removed < limit and (meter is None or meter.expirable(self._growth, database, [key], fields=True)):
                removed += database.expire_fields(key, limit - removed)
        return removed


def _deadlines(keyspace: Keyspace) -> int:
    return sum(database.expires_count for database in keyspace.databases)


def _field_deadlines(keyspace: Keyspace) -> int:
    return sum(database.field_expires_count for database in keyspace.databases)


def _affordable(database: Database, keys: list[bytes], work: int) -> list[bytes]:
    """Return as many of the expired keys as can be deleted within a budget of about ``work``. Deleting a small key costs 1,
    and a large value costs more.

    At least one key is returned if any has expired, however large it is.
    """
    for count, value in enumerate(map(database.stored, keys), 1):
        work -= freeing_work(value)
        if work <= 0:
            return keys[:count]
    return keys
