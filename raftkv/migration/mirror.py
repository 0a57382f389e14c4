"""An in-memory mirror of a Redis server, fed by its replication stream, that emits commands to keep a cluster in sync.

The stream cannot simply be forwarded. It assumes a replica that has no other data and never expires keys itself, and
neither is true of a cluster: FLUSHDB would delete keys that did not come from Redis, and a PERSIST that reaches the
cluster late could find that its key has already expired there. So each command first runs on the mirror, where nothing
expires, and its effect is forwarded in one of two forms:

* the command itself, if it touches only the keys that it names and none of them or their fields is about to expire;
* otherwise, a full rewrite of the changed keys as they are at the end of the batch.

A rewrite is idempotent and independent of the cluster's state, so it also resolves writes with an unknown outcome.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final, TypeAlias

from raftkv.commands.args import INT64_MAX, printable_arg
from raftkv.commands.registry import Argv, Command, lookup
from raftkv.commands.traits import Growth, never
from raftkv.errors import CommandError, RaftKVError
from raftkv.migration.aof import AofCommands
from raftkv.migration.aof_loader import AofLoader
from raftkv.migration.file_source import check_database
from raftkv.migration.left_out import dependent_key, is_left_out, key_name
from raftkv.migration.search_indexes import SearchIndexes, is_index_command, removal
from raftkv.migration.time_series import across_slots, by_slot, linked_keys
from raftkv.store.expiring_hash import ExpiringHash
from raftkv.store.keyspace import DATABASES, Database
from raftkv.store.rdb.modules.search import IndexDefinition
from raftkv.store.rdb.reader import Library, Skipped, UnsupportedError
from raftkv.store.rdb.rebuild import Piece, commands, key_pieces
from raftkv.store.slots import key_slot
from raftkv.store.value_types.vectors import VECTOR_SET

KeyRef: TypeAlias = tuple[int, bytes]
"""A (target database, key) pair, (LIBRARIES, function library name) or (INDEXES, search index name)."""
Step: TypeAlias = tuple[int, Argv]
"""A (target database, command) pair."""

LIBRARIES: Final = -1
INDEXES: Final = -2
_LINKING: Final = frozenset({"TS.CREATERULE", "RENAME", "RENAMENX"})
"""The commands that can give a compaction rule new keys."""


def is_key(ref: KeyRef) -> bool:
    """Return whether ``ref`` names a key, rather than something that every master of a Redis Cluster has."""
    return ref[0] not in {LIBRARIES, INDEXES}


def _may_touch_other_keys(command: Command) -> bool:
    """Return whether the command may touch keys that it does not name, or keys in another database."""
    return command.growth is Growth.SCRIPT or command.cross_database is not never or command.reads_any_key is not never


def _field_deadlines(database: Database, keys: list[bytes]) -> list[int]:
    """Return the earliest field deadline of each of the keys that has one."""
    if not database.field_expires_count:
        return []
    return [value.first_ms for value in map(database.stored, keys) if type(value) is ExpiringHash]


def _deletes_expired_fields(database: Database, argv: Argv, now_ms: int) -> bool:
    """Return whether ``argv`` is the HDEL with which Redis propagates the expiry of hash fields."""
    if argv[0].upper() != b"HDEL" or type(value := database.stored(argv[1])) is not ExpiringHash:
        return False
    return all(value.deadlines.get(name, INT64_MAX) <= now_ms for name in argv[2:])


def _name_of(event: Piece | Library | AofCommands) -> str:
    if isinstance(event, AofCommands):
        return printable_arg(b" ".join(event.commands[0]))
    return printable_arg(event.key if isinstance(event, Piece) else event.text.partition(b"\n")[0])


@dataclass(slots=True)
class MirrorBatch:
    """The updates to send to the raftkv cluster for a stretch of the Redis replication stream.

    They consist of commands to forward, and of keys whose whole value must be written again.
    """

    soon_ms: int
    """Keys that expire before this time may be gone from the cluster by the time the batch arrives."""
    steps: list[Step] = field(default_factory=list)
    valid_until_ms: int = INT64_MAX
    """The earliest expiry among the keys of the commands in ``steps``. They are correct only if they run before this
    time.
    """
    rewrites: set[KeyRef] = field(default_factory=set)
    """The keys to rewrite in full after the commands in ``steps`` have run."""
    changed: set[KeyRef] = field(default_factory=set)
    destinations: dict[KeyRef, set[KeyRef]] = field(default_factory=dict)
    """The series that the commands in ``steps`` change through the compaction rules of a key."""
    writes: int = 0
    """The number of commands that changed data, not counting Redis's deletions of expired keys."""


class Mirror:
    """An in-memory copy of one Redis master's data, which turns its replication stream into commands for the cluster.

    ``databases`` maps each source database to import to a distinct target. None imports all databases. The cluster
    has ``database_count`` of them.
    """

    def __init__(
        self,
        databases: Mapping[int, int] | None,
        now_ms: int,
        database_count: int = DATABASES,
        *,
        sharded: bool = False,
    ) -> None:
        self.sharded = sharded
        self._wants_all, self._database_count = databases is None, database_count
        self._targets = databases or {number: number for number in range(database_count)}
        self._sources = {target: source for source, target in self._targets.items()}
        self._changed: set[KeyRef] = set()
        self.clear(now_ms)

    def clear(self, now_ms: int) -> None:
        """Discard all data before a new full copy is loaded."""
        self._loader = AofLoader(now_ms, self._database_count)
        self._indexes = SearchIndexes()
        self.had_vector_sets = False
        self._left_out: set[KeyRef] = set()
        """The keys that hold placeholders."""
        self._keyspace = self._loader.keyspace
        for source, target in self._targets.items():
            self._database(source).watched = partial(self._mark_changed, target)

    def imports(self, source: int) -> bool:
        """Return whether a database of Redis is among those to import."""
        return source in self._targets

    def _mark_changed(self, target: int, key: bytes) -> None:
        self._changed.add((target, key))

    def _database(self, source: int) -> Database:
        databases = self._keyspace.databases
        if source >= len(databases):
            if self._wants_all:
                check_database(source, self._database_count)
            databases += [Database(self._keyspace) for _ in range(source + 1 - len(databases))]
        return databases[source]

    # ------------------------------------------------------------ from Redis
    def load_index(self, definition: IndexDefinition) -> list[Skipped]:
        """Load a search index from the initial RDB copy, and return what was skipped of it."""
        return self._indexes.load(definition).skipped if 0 in self._targets else []

    def load(self, event: Piece | Library | Skipped | AofCommands) -> None:
        """Load anything else from the initial RDB copy. Raises RaftKVError."""
        if not isinstance(event, Library) and event.database is not None:
            self._database(event.database)
        self._changed.clear()
        self._loader.apply(event)
        self.had_vector_sets |= isinstance(event, Piece) and event.value_type is VECTOR_SET and bool(self._changed)
        if isinstance(event, Skipped):
            self._left_out |= self._changed
        elif self._loader.failed:
            raise RaftKVError(f"raftkv cannot load '{_name_of(event)}' from Redis: remove it there and try again")

    def run(
        self, source: int, argv: Argv, now_ms: int, batch: MirrorBatch, *, skip_unsupported: bool = False
    ) -> list[Skipped]:
        """Run a replicated command on the in-memory copy, and add what the cluster must do to ``batch``.

        Return the command's effects that were skipped as unsupported. ``now_ms`` is the time on the Redis server.
        A command that fails raises UnsupportedError, unless ``skip_unsupported`` is set.
        """
        skipped = self._run_on_indexes(argv, batch)
        if is_index_command(argv):
            return skipped
        wrote = ran = False
        self._database(source)
        try:
            for item in self._loader.translate(source, argv, now_ms):
                if isinstance(item, Skipped):
                    skipped.append(item)
                    continue
                for part in by_slot(item) if self.sharded else (item,):
                    wrote |= self._run(source, part, now_ms, batch, skipped)
                    ran = True
        except CommandError as error:
            if not skip_unsupported:
                raise UnsupportedError(
                    f"Redis ran '{printable_arg(b' '.join(argv[:2]))}', and raftkv replies: {error}; "
                    "--skip-unsupported skips such commands and lists them"
                ) from None
            skipped.append(Skipped(printable_arg(argv[0]), key_name(b"".join(argv[1:2]))))
            for item in self._loader.instead_of(source, argv):
                self._run(source, item, now_ms, batch, skipped)
        self._loader.trim()
        is_dropped = not ran and self._loader.has_placeholders and source in self._targets
        batch.writes += wrote or is_dropped or bool(skipped)
        return skipped

    def _run_on_indexes(self, argv: Argv, batch: MirrorBatch) -> list[Skipped]:
        if 0 not in self._targets or (change := self._indexes.run(argv)) is None:
            return []
        batch.changed |= {(INDEXES, name) for name in change.names}
        batch.steps += [(self._targets[0], args) for args in change.commands]
        batch.writes += is_index_command(argv)
        return change.skipped

    def _track_placeholders(self, skipped: list[Skipped]) -> bool:
        """Note which of the changed keys are left out now, and report new ones. Return whether any is or was."""
        before = self._changed & self._left_out
        after = {ref for ref in self._changed if is_left_out(self._database(self._sources[ref[0]]), ref[1])}
        self._left_out -= before
        self._left_out |= after
        self._changed -= before & after  # the user may have copied such a key by other means
        new = {key for _, key in after} - self._loader.reported
        self._loader.reported |= new
        skipped += map(dependent_key, sorted(new))
        return bool(before or after)

    def _run(self, source: int, argv: Argv, now_ms: int, batch: MirrorBatch, skipped: list[Skipped]) -> bool:
        """Run one translated command, and return whether it changed data other than by deleting expired keys.

        Raises CommandError.
        """
        database, libraries = self._database(source), self._keyspace.library.functions
        changed = self._changed
        changed.clear()
        command = lookup(argv)
        keys = command.keys_of(argv)
        absent = [key for key in keys if key not in database]
        if command.group == "timeseries" and source in self._targets:
            keys = [*keys, *self._destinations(source, keys, batch)]
        deadlines = [database.expiries.get(key, INT64_MAX) for key in keys]
        field_deadlines, is_expiry = _field_deadlines(database, keys), _deletes_expired_fields(database, argv, now_ms)
        skipped += self._loader.run(source, argv, now_ms)
        if self.sharded and command.name in _LINKING and source in self._targets:
            skipped += across_slots(linked_keys(database, argv[2:3]))
        moved_placeholder = self._loader.has_placeholders and self._track_placeholders(skipped)
        if self._keyspace.library.functions is not libraries:
            changed.update(
                (LIBRARIES, name) for name, _ in libraries.items() ^ self._keyspace.library.functions.items()
            )
        if not changed:
            return False
        batch.changed |= changed
        self.had_vector_sets |= command.name == "VADD"
        wrote = not (is_expiry or (command.name in {"DEL", "UNLINK"} and max(deadlines) <= now_ms))
        named = {(self._targets.get(source), key) for key in keys}
        after = [database.expiries.get(key, INT64_MAX) for key in keys]
        until_ms = min(deadlines + after + field_deadlines + _field_deadlines(database, keys), default=0)
        must_rewrite = moved_placeholder or _may_touch_other_keys(command) or until_ms <= batch.soon_ms
        if must_rewrite or not self._can_forward(named, absent, batch):
            batch.rewrites |= changed
            return wrote
        # If a key did not exist in Redis, delete it first, in case the raftkv cluster has a key of that name. Add
        # absolute expiries, because Redis before 7 sends relative ones.
        steps = [[b"DEL", *absent], argv] if absent else [argv]
        for key, old, new in zip(keys, deadlines, after, strict=True):
            if new not in (old, INT64_MAX) and b"%d" % new != argv[-1]:
                steps.append([b"PEXPIREAT", key, b"%d" % new])
        batch.steps += [(self._targets[source], args) for args in steps]
        batch.valid_until_ms = min(batch.valid_until_ms, until_ms)
        return wrote

    def _destinations(self, source: int, keys: list[bytes], batch: MirrorBatch) -> list[bytes]:
        """Return the series that a forwarded command on ``keys`` also changes in the cluster, through their rules."""
        target, found = self._targets[source], []
        for key, destination in linked_keys(self._database(source), keys):
            if destination not in keys and not (self.sharded and key_slot(key) != key_slot(destination)):
                batch.destinations.setdefault((target, key), set()).add((target, destination))
                found.append(destination)
        return found

    def _can_forward(self, named: set[tuple[int | None, bytes]], absent: list[bytes], batch: MirrorBatch) -> bool:
        """Return whether the command that just ran on the in-memory copy of Redis can be forwarded to the cluster as it
        is. That requires the command to find the same data in the cluster as it found in the copy.
        """
        changed = self._changed
        return changed <= named and batch.rewrites.isdisjoint(named) and {key for _, key in changed}.issuperset(absent)

    # ------------------------------------------------------------ to the cluster
    def __contains__(self, ref: KeyRef) -> bool:
        target, key = ref
        if target == LIBRARIES:
            return key in self._keyspace.library.functions
        if target == INDEXES:
            return key in self._indexes
        return key in self._database(self._sources[target]) and ref not in self._left_out

    def __iter__(self) -> Iterator[KeyRef]:
        yield from ((LIBRARIES, name) for name in self._keyspace.library.functions)
        yield from ((INDEXES, name) for name in self._indexes)
        for source, target in self._targets.items():
            database = self._database(source)
            refs = ((target, key) for slot in database.used_slots() for key in database.bucket(slot))
            yield from (ref for ref in refs if ref not in self._left_out)

    @property
    def size(self) -> int:
        """The number of keys in the selected databases."""
        return sum(self._database(source).size for source in self._targets) - len(self._left_out)

    def rewrite_commands(self, refs: Iterable[KeyRef]) -> Iterator[Step]:
        """Yield commands that overwrite the given keys, libraries and indexes with their state in the mirror."""
        refs = sorted(refs)
        # Delete all libraries before loading any, because a function may have moved between libraries.
        yield from ((LIBRARIES, [b"FUNCTION", b"DELETE", name]) for target, name in refs if target == LIBRARIES)
        # Likewise, the name of a dropped index may have become an alias.
        yield from ((self._targets[0], args) for target, name in refs if target == INDEXES for args in removal(name))
        for target, key in refs:
            if target == INDEXES:
                if key in self._indexes:
                    yield from ((self._targets[0], args) for args in self._indexes.definition(key).commands)
                continue
            if target == LIBRARIES:
                if (text := self._keyspace.library.functions.get(key)) is not None:
                    yield target, [b"FUNCTION", b"LOAD", text]
                continue
            database = self._database(self._sources[target])
            value = database.get(key)
            if value is None or (target, key) in self._left_out:
                yield target, [b"DEL", key]
                continue
            at_ms = database.expiries.get(key)
            at_ms = None if at_ms is None else max(1, at_ms)
            for piece in key_pieces(target, key, value, at_ms):
                yield from ((target, args) for args in commands(piece))


class MirrorUnion:
    """The mirrors of all masters of a source, as one data set.

    A slot migration appears as a write in one master's stream and a deletion in another's, in either order, so for a
    while a key may be in two mirrors or in none. The first mirror that has a key or library decides its value.
    """

    def __init__(self, mirrors: Sequence[Mirror] = ()) -> None:
        self.mirrors = mirrors
        self.duplicates: set[KeyRef] = set()
        """Keys that are in several mirrors."""
        if len(mirrors) > 1:
            seen: set[KeyRef] = set()
            for ref in (ref for mirror in mirrors for ref in mirror if is_key(ref)):
                (self.duplicates if ref in seen else seen).add(ref)

    def reconcile(self, source: Mirror, batch: MirrorBatch) -> None:
        """Adjust ``batch``, the updates from one Redis master (``source``), for keys that exist on several masters.

        This happens during slot migration. A forwarded command could then find another master's value in the cluster.
        So while such keys exist, the batch writes the whole value of each changed key instead of forwarding commands.
        """
        others = [mirror for mirror in self.mirrors if mirror is not source]
        shared = {ref for mirror in others for ref in batch.changed if ref in mirror}
        if shared or self.duplicates:  # a command might find another master's value in the cluster
            batch.steps, batch.rewrites = [], batch.changed
            self.duplicates -= batch.changed
            self.duplicates.update(
                ref for ref in shared if is_key(ref) and sum(ref in mirror for mirror in self.mirrors) > 1
            )

    def __contains__(self, ref: KeyRef) -> bool:
        return any(ref in mirror for mirror in self.mirrors)

    @property
    def size(self) -> int:
        """The number of keys in the selected databases, summed over the mirrors."""
        return sum(mirror.size for mirror in self.mirrors)

    def rewrite_commands(self, refs: Iterable[KeyRef]) -> Iterator[Step]:
        """Yield commands that overwrite the given keys and libraries with their state in the first mirror that has
        them.
        """
        rest = set(refs)
        shares = []
        for mirror in self.mirrors[:-1]:
            shares.append({ref for ref in rest if ref in mirror})
            rest -= shares[-1]
        shares.append(rest)
        later = sorted(name for share in shares[1:] for target, name in share if target == LIBRARIES)
        yield from ((LIBRARIES, [b"FUNCTION", b"DELETE", name]) for name in later)  # before any is loaded
        for mirror, share in zip(self.mirrors, shares, strict=True):
            yield from mirror.rewrite_commands(share)
