"""Creates a named database at its first SELECT, under the setting ``create_databases``.

Shard 0 first reserves a number for the name (:mod:`raftkv.machine.settings`). The name takes effect only once every
shard has added that database. Both steps can be repeated, so the next SELECT finishes an interrupted creation.
"""

from __future__ import annotations

from raftkv.commands.registry import TABLE
from raftkv.errors import BusyError, CommandError
from raftkv.machine.settings import NAMED, RESERVED
from raftkv.protocol.replies import OK, Reply
from raftkv.server.client_state import completed
from raftkv.server.context import Node, ServerContext, database_names
from raftkv.util.setting_types import DATABASE_NAME

__all__ = ["database_names", "is_unknown_name", "select_new"]


def is_unknown_name(node: Node, word: bytes) -> bool:
    """Return whether a SELECT of ``word`` needs :func:`select_new`."""
    name = word.decode(errors="replace")
    may_be_name = name[:1].isalpha() and (node.settings.create_databases or name in node.settings.databases)
    return may_be_name and name not in database_names(node)


async def select_new(context: ServerContext, name: str) -> Reply:
    """Select a database whose name this node does not know yet. Raises RaftKVError."""
    node, client = context.node, context.client
    client.deselected = "SELECT of a new database has failed"  # pipelined commands must not run in the previous one
    if not DATABASE_NAME.match(name):
        raise CommandError("the name of a database has up to 64 of A-Z a-z 0-9 _ -, and begins with a letter")
    if name in node.settings.databases:
        raise CommandError(
            f"'{name}={node.settings.databases[name]}' in the setting databases contradicts a database that was created "
            "on first use; remove it from the setting. INFO server lists the names"
        )
    if refusal := node.shards.data_refusal():
        raise CommandError(refusal)
    await completed(node.replicator.read_barrier)
    if name not in database_names(node):
        if client.rights is not None and not any(client.rights.may_run(one) for one in TABLE.values() if one.write):
            raise CommandError(f"there is no database '{name}', and a read-only user cannot create it", code="NOPERM")
        await _create(node, name)
    client.db, client.deselected = node.machine.settings.databases[name], ""
    return OK


async def _create(node: Node, name: str) -> None:
    lowest = max(node.settings.database_count, node.machine.database_count)
    number = await _share(node, RESERVED + name, str(lowest))
    await _share(node, NAMED + name, number)


async def _share(node: Node, setting: str, value: str) -> str:
    """Change a setting on all shards, and return the value that it has got."""
    if not await node.catalog.configure({setting: value}):
        raise CommandError("create_databases needs cluster version 11 on every shard; finish the upgrade")
    if node.catalog.enabled:
        await node.catalog.publish(users=False)
    await completed(node.replicator.read_barrier)
    if not (logged := node.machine.settings.get(setting, "")):
        raise BusyError("the new database has not reached this node yet; try again")
    return logged
