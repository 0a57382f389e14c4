"""The keyspace: the numbered databases (:mod:`raftkv.store.database`), and the state that spans them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from operator import attrgetter
from typing import Any, Final

from raftkv.errors import CommandError
from raftkv.store.database import Database, KeyspaceContext
from raftkv.store.database_use import DatabaseUse
from raftkv.store.jobs import JobLimits
from raftkv.store.key_filter import Claim, KeyCallback, KeyFilter, shortest_prefixes
from raftkv.store.library import Library
from raftkv.store.value_types.expiring_hashes import EXPIRING_HASH
from raftkv.store.value_types.registry import value_type_of
from raftkv.util.databases import DATABASES, DATABASES_MAX
from raftkv.versions import DATABASE_CLAIMS, V1

__all__ = ["DATABASES", "DATABASES_MAX", "EVERY_KEY", "Database", "Keyspace", "type_name"]

EVERY_KEY: Final[Mapping[int, Iterable[bytes]]] = dict.fromkeys(range(DATABASES_MAX), (b"",))
"""The prefixes with which :meth:`Keyspace.filter_keys` selects all keys."""

_EXPIRES: Final = attrgetter("_by_deadline")


def type_name(value: Any) -> str:
    """Return the name that TYPE reports for ``value``, which may be an instance of a subclass of a value type."""
    return value_type_of(value).name


class Keyspace(KeyspaceContext):
    """The databases, their key filters, and the library of scripts and functions."""

    __slots__ = (
        "_claims",
        "_stand_ins",
        "cluster_version",
        "copy_meter",
        "databases",
        "extensions",
        "job_limits",
        "library",
        "on_all_changed",
        "on_grown",
        "rebalancing",
        "use",
        "users",
        "write_gate",
    )

    def __init__(self, database_count: int = DATABASES) -> None:
        super().__init__()
        self.rebalancing = False
        """Whether keys may be on their way between shards."""
        self.databases = [Database(self) for _ in range(database_count)]
        self.cluster_version = V1
        """That of the state machine, for callbacks and reads, which have no log entry to take it from."""
        self.use = DatabaseUse(self.databases, self.on_rollback)
        self.library = Library()
        self.users: Mapping[str, Any] = {}
        """The ACL users (:mod:`raftkv.machine.users`), whose rights limit their hooks."""
        self.extensions: dict[bytes, Any] = {}
        """The extensions in use, by name (:mod:`raftkv.store.extensions`)."""
        self.job_limits: JobLimits | None = None
        """The logged limits of background jobs, or None if memory is not limited."""
        self.write_gate: Any = None
        """What commands must pass through in order to write (:mod:`raftkv.commands.write_gate`), if anything."""
        self.copy_meter: Any = None
        """What charges writes for the shared data that they may copy (:mod:`raftkv.branches.copies`), if anything."""
        self.on_all_changed: Callable[[int], None] = lambda _database: None
        """Call this with the number of a database that has just become a copy, or is about to be discarded. Neither
        reports each key.
        """
        self.on_grown: Callable[[], None] = lambda: None
        """Called after :meth:`grow` has added databases, which have no callbacks or key filters yet."""
        self._stand_ins: list[Database] = []
        """Empty databases for :meth:`with_views`, which must be the same objects at each call."""
        self._claims: list[dict[object, Claim]] = [{} for _ in range(database_count)]

    def __getitem__(self, index: int) -> Database:
        if not 0 <= index < len(self.databases):
            msg = "DB index is out of range"
            raise CommandError(msg)
        return self.databases[index]

    def placed_number(self, database: object, /) -> int:
        for number in self.placement.databases:
            if number < len(self.databases) and self.databases[number] is database:
                return number
        return -1

    def grow(self, count: int) -> None:
        """Add empty databases until there are ``count``. Databases are never removed."""
        if added := range(len(self.databases), min(count, DATABASES_MAX)):
            self.databases += [Database(self) for _ in added]
            self._claims += [{} for _ in added]
            self.track_use()
            self.on_grown()

    def with_views(self, views: Mapping[int, Database]) -> Sequence[Database]:
        """Return the databases, with the eventual ones in ``views`` in their places.

        Those are stored apart from the log, so they can exist before the entry that adds their number is applied.
        """
        if not views:
            return self.databases
        missing = max(max(views) + 1 - len(self.databases), 0)
        self._stand_ins += [Database(self) for _ in range(len(self._stand_ins), missing)]
        found = self.databases + self._stand_ins[:missing]
        for number, view in views.items():
            found[number] = view
        return found

    def set_cluster_version(self, version: int) -> None:
        """Follow the state machine to a new cluster version."""
        self.cluster_version = version
        self.track_use()

    def track_use(self) -> None:
        """Update :attr:`use`, after databases have changed their numbers or stopped being branches."""
        if self.cluster_version in DATABASE_CLAIMS:
            self.use.track()

    def save_catalog(self, database: int) -> None:
        """Call this before the scripts, the functions or the indexes of a database are redefined."""
        if self.savepoint is not None:
            self.on_rollback(self.library.restore, *self.library.state())
            self.databases[database].save_indexes()

    def filter_keys(
        self, owner: object, prefixes: Mapping[int, Iterable[bytes]], changed: KeyCallback | None = None
    ) -> None:
        """Select keys by ``prefixes``, given by database number, in place of those that ``owner`` selected before.

        Writes to these keys take the general path, and ``changed`` is called for each change, whatever its cause. It may
        be called more than once and before the change is complete, and must not change the keyspace.
        """
        for number, claims in enumerate(self._claims):
            claim = Claim(shortest_prefixes(prefixes.get(number, ())), changed)
            if claims.get(owner, Claim((), changed)) == claim:
                continue
            if claim.prefixes:
                claims[owner] = claim
            else:
                del claims[owner]
            self.databases[number].key_filter = KeyFilter(number, [*claims.values()]) if claims else None

    def expiring(self) -> list[Database]:
        """Return the databases in which some key or hash field has a TTL."""
        if self.snapshot_version >= EXPIRING_HASH.snapshot_version:
            return [database for database in self._allocated() if database._by_deadline or database._expiring_hashes]
        return [*filter(_EXPIRES, self._allocated())]

    def _allocated(self) -> list[Database]:
        """Return the databases that may hold keys, in order, so that unused ones add nothing to the cost of an entry."""
        if self.allocated is None:
            self.allocated = [database for database in self.databases if database.is_allocated]
        return self.allocated

    def overdue(self) -> list[Database]:
        """Return the databases that hold expired keys or hash fields."""
        if self.snapshot_version >= EXPIRING_HASH.snapshot_version:
            return [
                database
                for database in self.expiring()
                if database._by_deadline.due(self.now_ms, 1) or database._by_field_deadline.due(self.now_ms, 1)
            ]
        found = []
        for database in (
            self.allocated or self._allocated()
        ):  # runs for every entry, and is faster than a comprehension or a filter
            if database._by_deadline and database._by_deadline.due(self.now_ms, 1):
                found.append(database)  # noqa: PERF401 -- see above
        return found

    def swap(self, a: int, b: int) -> None:
        """Swap the contents of two databases (SWAPDB).

        Clients watch a key in a database *number*, so callbacks and key filters are not swapped. The callbacks of both
        databases are notified of every key in either database.
        """
        one, two = self[a], self[b]
        for database in (one, two):
            database.get_or_stub(b"")  # raises for an eventual database's placeholder, before anything changes
        if one is two:
            return
        self.on_rollback(self._exchange, a, b)
        self._exchange(a, b)
        self.track_use()
        changed = [] if one.watched is None and two.watched is None else one.keys_to_report() + two.keys_to_report()
        for database, other in ((one, two), (two, one)):
            database.mark_all()
            if database.key_filter is not None:
                database.key_filter.report_all(map(other.bucket, other.used_slots()))
            if database.watched is not None:
                for key in changed:
                    database.watched(key)

    def _exchange(self, a: int, b: int) -> None:
        one, two = self.databases[a], self.databases[b]
        self.databases[a], self.databases[b] = two, one
        self.allocated = None
        one.watched, two.watched = two.watched, one.watched
        one.awaited, two.awaited = two.awaited, one.awaited
        one.key_filter, two.key_filter = two.key_filter, one.key_filter

    def release(self, units: int) -> bool:
        """Free about ``units`` times 64 keys of a discarded keyspace. Return False once everything has been freed."""
        for database in self.databases:
            units -= database.release(units)
            if units <= 0:
                return True
        return False
