"""Adds and drops secondary indexes, and fills a new index with the documents that already exist.

From cluster version 8 on, the command that defines an index does not fill it. Each node does that in short steps
between log entries, while writes update the index directly. Whatever is replicated must not depend on that progress, so
a logged command that needs the entries finishes the build first, within the limits of :mod:`raftkv.store.jobs`.

The same builds take over the index updates of expiry and slot moves, which can change many documents in one entry.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import chain, islice
from typing import TYPE_CHECKING, Any, Final

from raftkv.indexes.definitions import AnyDefinition, Collections
from raftkv.indexes.search_definition import SearchDefinition
from raftkv.store.cold import read_through
from raftkv.store.dump_format import FULL_SEARCH_VERSION, SEARCH_VERSION
from raftkv.store.value_types.json import JSON
from raftkv.store.value_types.registry import known_type_of

if TYPE_CHECKING:
    from raftkv.indexes.collection import Collection, Restore
    from raftkv.store.keyspace import Database, Keyspace

SAMPLE_KEYS: Final = 256
SAMPLE_BYTES: Final = 256 * 1024
"""The most keys, and bytes of their entries, from which :func:`estimated_bytes` extrapolates. Both affect how the log
replays.
"""
_BUILD_BYTES_PER_KEY: Final = 4096
_RESTORE_STEP_KEYS: Final = 64
"""How many keys a step of a restore counts as."""
_STEP_KEYS: Final = 512
"""The size of a step during apply. It changes at most about 2 MiB of entries."""

restorers: Final[list[Callable[[int, Collection], Restore | None]]] = []
"""Asked for a cache of each newly defined collection, with its database number. A node has one while it recovers."""


def add_index(keyspace: Keyspace, database: Database, definition: AnyDefinition) -> bool:
    """Define an index, without building it. Return False if it already exists. Raises CommandError."""
    collections = database.collections or Collections()
    added = collections.add(definition)
    database.collections = collections
    _after_defining(keyspace, database, definition)
    return added


def redefine_index(keyspace: Keyspace, database: Database, definition: SearchDefinition) -> None:
    """Replace the definition of a search index, which must exist, without building it. Raises CommandError."""
    assert database.collections is not None
    database.collections.redefine(definition)
    _after_defining(keyspace, database, definition)


def _after_defining(keyspace: Keyspace, database: Database, definition: AnyDefinition) -> None:
    keyspace.mark_used(JSON)
    if isinstance(definition, SearchDefinition):
        needed = FULL_SEARCH_VERSION if definition.needs_version_10 else SEARCH_VERSION
        keyspace.snapshot_version = max(keyspace.snapshot_version, needed)
    for collection in unfinished(database):
        build = collection.build
        assert build is not None
        for restorer in restorers if build.slots is None else ():
            build.restore = build.restore or restorer(keyspace.databases.index(database), collection)
        if not database.size and build.restore is None:
            advance_build(database, collection)
    limit_builds(keyspace)


def limit_builds(keyspace: Keyspace) -> None:
    """Set how far writes may fill each unfinished index. The pending ones share the room that the leader has logged."""
    limits = keyspace.job_limits
    builds = [(item.build, item, number) for number, item in all_indexes(keyspace) if item.build is not None]
    for build, collection, number in builds:
        if build.is_paused:
            build.bytes_max = collection.memory
            if build.restore is not None and build.restore.changed is not None:
                build.restore = None  # it would hold memory that is not counted
        elif limits is not None and is_pending(keyspace, number, collection):
            build.bytes_max = limits.pending_bytes_max / len(builds)
        else:
            build.bytes_max = math.inf


def drop_search_indexes(database: Database, names: Iterable[bytes] | None = None) -> None:
    """Drop the named search indexes, which must exist, or else all of them."""
    if (collections := database.collections) is not None:
        for name in [*collections.search_indexes] if names is None else names:
            collections.remove_search_index(name)
        if not collections.all:
            database.collections = None


def unfinished(database: Database) -> list[Collection]:
    """Return the collections that this node is still building."""
    collections = database.collections
    return [] if collections is None else [item for item in collections.all if item.build is not None]


def advance_build(database: Database, collection: Collection, keys_max: int = sys.maxsize) -> None:
    """Continue a build, if there is one, with up to ``keys_max`` keys of the database, or fewer if their documents are
    long. Cold values stay cold.
    """
    while (build := collection.build) is not None and build.restore is not None:
        build.restore.advance(database, collection)
        keys_max -= _RESTORE_STEP_KEYS
        if keys_max <= 0:
            return
    if build is None:
        return
    if build.slots is None:
        build.slots = [*database.used_slots()]
    if build.outdated:
        keys_max -= _update_last(database, collection, build.outdated, keys_max)
    if not build.outdated:
        while build.slots and len(build.keys) < keys_max:
            build.keys += database.bucket(build.slots.pop())
        while build.deferred and len(build.keys) < keys_max:
            build.keys.append(build.deferred.popitem()[0])
        build.examined += _update_last(database, collection, build.keys, keys_max)
    if not (build.slots or build.keys or build.deferred or build.outdated):
        collection.build = None


def _update_last(database: Database, collection: Collection, queue: list[bytes], keys_max: int) -> int:
    """Update up to ``keys_max`` keys from the end of ``queue``, remove them from it, and return their number."""
    start = max(0, len(queue) - keys_max)
    keys = queue[start:]
    done, before = len(keys), collection.document_bytes
    for key, value in documents(database, collection, keys):
        collection.update_key(key, value)
        if abs(collection.document_bytes - before) > keys_max * _BUILD_BYTES_PER_KEY:
            done = keys.index(key) + 1
            break
    del queue[start : start + done]  # only now, because reading a cold value can fail
    return done


@contextmanager
def deferred_indexing(database: Database, *, takes_step: bool = True) -> Iterator[None]:
    """Leave the index updates of the block to the background builds. With ``takes_step``, the indexes that were
    complete take one step at once, so that a small change makes no query wait.
    """
    collections = database.collections
    if collections is None:
        yield
        return
    complete = [collection for collection in collections.all if collection.build is None]
    for collection in collections.all:
        _keep_pace(database, collection)
    collections.defers = True
    try:
        yield
    finally:
        collections.defers = False
    for collection in complete if takes_step else ():
        advance_build(database, collection, max(1, _STEP_KEYS // len(complete)))
    for collection in collections.all:
        if collection.build is not None:
            collection.build.deferred_at_bytes = collection.document_bytes


def _keep_pace(database: Database, collection: Collection) -> None:
    """Remove as many outdated entries as writes have added, so that no write rate makes them pile up."""
    build = collection.build
    while build is not None and build.outdated and collection.document_bytes > build.deferred_at_bytes:
        _update_last(database, collection, build.outdated, 1)


def all_indexes(keyspace: Keyspace) -> list[tuple[int, Collection]]:
    """Return the collections of all databases, each after its database number."""
    if keyspace.snapshot_version < JSON.snapshot_version:  # none was ever defined; the leader asks for every entry
        return []
    return [
        (number, collection)
        for number, database in enumerate(keyspace.databases)
        if database.collections is not None
        for collection in database.collections.all
    ]


def is_pending(keyspace: Keyspace, number: int, collection: Collection) -> bool:
    """Return whether memory is limited, and the leader has yet to log that a collection of database ``number`` fits."""
    limits = keyspace.job_limits
    return limits is not None and (number, collection.fingerprint) not in limits.admitted


def finish_pending(keyspace: Keyspace) -> bool:
    """Complete all pending indexes, or return False as soon as they exceed their logged limit.

    An index without outdated entries only grows as it is built. So the result says whether the complete indexes fit,
    and is the same on every replica, whatever its progress.
    """
    assert keyspace.job_limits is not None
    pending = [(keyspace[number], item) for number, item in all_indexes(keyspace) if is_pending(keyspace, number, item)]
    for database, collection in pending:
        if collection.build is not None:
            _update_last(database, collection, collection.build.outdated, sys.maxsize)
    room = keyspace.job_limits.pending_bytes_max - sum([collection.memory for _, collection in pending])
    for database, collection in pending:
        while room >= 0 and collection.build is not None:
            before = collection.memory
            advance_build(database, collection, min(_STEP_KEYS, 1 + room // _BUILD_BYTES_PER_KEY))
            room -= collection.memory - before
    return room >= 0


def finish_builds(database: Database) -> None:
    """Complete all indexes of a database."""
    for collection in unfinished(database):
        advance_build(database, collection)


def documents(database: Database, collection: Collection, keys: Iterable[bytes]) -> Iterator[tuple[bytes, Any]]:
    """Return those of ``keys`` that have a prefix of the collection, each with its document, even if that has expired,
    or with None. No other value is read.
    """
    name, prefixes = JSON.name if collection.on_json else "hash", collection.prefixes
    stored = ((key, database.stored(key)) for key in keys if key.startswith(prefixes))
    return read_through(
        (key, value if (kind := known_type_of(value)) is not None and kind.name == name else None)
        for key, value in stored
    )


def document_bytes(database: Database, keys: list[bytes]) -> int:
    """Return a size of the indexes whose change through a write to ``keys`` is the same on every replica.

    Unfinished builds take these keys first, because a write would otherwise be charged for what its key held before.
    """
    if database.collections is None:
        return 0
    for collection in unfinished(database):
        for key, value in documents(database, collection, keys):
            collection.update_key(key, value)
    return sum([collection.document_bytes for collection in database.collections.all])


def estimated_bytes(database: Database) -> int:
    """Estimate the size of the complete indexes from the first keys of the database, alike on every replica."""
    if database.collections is None or not database.size:
        return 0
    sample = [*islice(chain.from_iterable(map(database.bucket, database.used_slots())), SAMPLE_KEYS)]
    return sum([_extrapolated_bytes(database, collection.emptied(), sample) for collection in database.collections.all])


def _extrapolated_bytes(database: Database, scratch: Collection, sample: list[bytes]) -> int:
    for key, value in documents(database, scratch, sample):
        before = scratch.document_bytes
        scratch.update_key(key, value)
        if scratch.document_bytes > SAMPLE_BYTES:
            # This document counts only once: it may be an outlier, and too high an estimate evicts keys.
            return scratch.document_bytes - before + before * (database.size - 1) // max(1, sample.index(key))
    return scratch.document_bytes * database.size // len(sample)
