"""The state machine before search indexes, values on disk, and blocked commands that time can serve."""

from __future__ import annotations

from itertools import chain

from raftkv.commands.registry import Argv, Blocking, Context
from raftkv.errors import BadValue, CommandError
from raftkv.indexes.definitions import Definition
from raftkv.legacy import amends, replaces
from raftkv.machine import full_digest, growth
from raftkv.machine.blocked_clients import BlockedClients, BlockedCommand
from raftkv.machine.catalog import Catalog, Copy
from raftkv.rules import Rule
from raftkv.store.digest import scan
from raftkv.store.index_builds import document_bytes, finish_builds
from raftkv.store.keyspace import Database, Keyspace


@amends(Catalog._copy)
def _copy(newer: Rule, catalog: Catalog, context: Context, order: Copy) -> None:
    indexes = order.indexes or []
    if not all(isinstance(item, Definition) for item in chain(*indexes)):
        raise CommandError("search indexes need cluster version 8 on every shard; upgrade the nodes of this shard")
    newer(catalog, context, order)
    for database in context.keyspace.databases[: len(indexes)]:  # built within the entry that defined them
        finish_builds(database)


@replaces(growth._index_bytes)
def _index_bytes(_context: Context, database: Database, keys: list[bytes]) -> int:
    finish_builds(database)  # an older entry can follow a newer one, and counts the real size
    return document_bytes(database, keys)


@replaces(BlockedClients._command_for)
def _command_for(
    _clients: BlockedClients, _context: Context, key: bytes, blocked: BlockedCommand, blocking: Blocking, _value: object
) -> Argv:
    """A stream read ran again after every change of a key, and only on that key."""
    return blocking.for_key(blocked.argv, key)


@replaces(full_digest._digest_of_keys)
def _digest_of_keys(keyspace: Keyspace, bad: list[BadValue], _version: int) -> bytes:
    return scan(keyspace, bad, by_value_digests=False)
