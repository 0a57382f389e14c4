"""Hands a client's WATCH, EXEC and commands with keys in several slots to the node's transaction coordinator."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from hashlib import sha256
from itertools import compress
from typing import Final

from raftkv.access.permissions import SCRIPTS
from raftkv.access.scripts import mark_proxied
from raftkv.commands.cluster_wide import needs_transaction
from raftkv.commands.registry import Argv
from raftkv.commands.slots import reads_all_shards, writes_all_shards, writes_prefix
from raftkv.commands.sorting import reads_other_slots
from raftkv.errors import CommandError, RaftKVError
from raftkv.fast import split_replies
from raftkv.machine.batch import SessionRequest, WatchedKey
from raftkv.machine.shards.transaction_orders import Once
from raftkv.machine.transactions import DISCARDED
from raftkv.protocol.replies import OK, Raw, Reply
from raftkv.rules import versioned
from raftkv.serialization import encode_msgpack
from raftkv.server.client_state import SOCKET_BYTES, Client, ResolvedCommand, slot_of_result
from raftkv.server.connections.admission import take_transaction
from raftkv.server.connections.connection import Connection
from raftkv.server.connections.host import ConnectionHost
from raftkv.server.connections.keys import slots_in
from raftkv.server.connections.routing import moved_to
from raftkv.server.connections.transactions import check_repeatable, merge_replies, spans_eventual_database
from raftkv.server.shards import Caller, Pop, Transaction, Watch

_LOGGED: Final = frozenset({"SELECT", "PUBLISH", "SPUBLISH"})
"""The server commands that run with a transaction's data commands."""


@versioned
def can_reach_any_key(_version: int) -> bool:
    """Return whether the coordinator can run a script that leaves its slots."""
    return True


def spans_slots(node: ConnectionHost, database: int, queue: Sequence[ResolvedCommand]) -> bool:
    """Return whether commands may use the keys of several slots."""
    placed = node.machine.keyspace.placement.prefixes_in(database)
    if can_reach_any_key(node.machine.cluster_version) and any(
        item.argv[0].upper() in SCRIPTS or reads_other_slots(item.command, item.argv, placed) for item in queue
    ):
        return True
    if any(item.command.scope == "data" and writes_all_shards(item.command) for item in queue):
        return True
    if any(writes_prefix(item.command, item.argv) or reads_all_shards(item.command) for item in queue):
        return True
    return len(slots_in((item.argv for item in queue), node.machine.keyspace.placement[database])) > 1


def transact(
    node: ConnectionHost,
    user: str,
    database: int,
    proto: int,
    commands: Sequence[Argv],
    *,
    branch: int = 0,
    is_multi: bool = False,
    watches: tuple[Watch, ...] = (),
    session: SessionRequest | None = None,
    once: Once | None = None,
    outcome_timeout_s: float = 0.0,
    has_left_slots: bool = False,
    pop: Pop | None = None,
) -> asyncio.Future[bytes]:
    """Run authorized commands atomically, and return the encoded reply. A disconnect does not interrupt them."""
    return node.shards.transact(
        transaction_of(node, user, database, proto, branch)._replace(
            commands=[*map(mark_proxied, commands)],
            is_multi=is_multi,
            watches=watches,
            session=session,
            once=once,
            outcome_timeout_s=outcome_timeout_s,
            has_left_slots=has_left_slots,
            pop=pop,
        )
    )


def transaction_of(node: ConnectionHost, user: str, database: int, proto: int, branch: int) -> Transaction:
    """Return a user's transaction, still without commands."""
    return Transaction(
        database,
        [],
        3 if proto == 3 else 2,
        branch=branch,
        caller=caller_of(node, user),
        timeout_s=node.settings.request_timeout_ms / 1000,
        script_limit_s=node.settings.script_time_limit_s,
    )


async def run_cluster_wide(
    connection: Connection, resolved: ResolvedCommand, session: SessionRequest | None = None
) -> Reply:
    """Run a command that changes every shard: on shard 0 (:mod:`raftkv.server.catalog`), unless it changes keys too."""
    node, client = connection.node, connection.client
    if needs_transaction(resolved.command, resolved.argv):
        commands, branch = [resolved.argv], client.branch if resolved.command.uses_database else 0
        return Raw(await transact(node, client.user, client.db, client.proto, commands, branch=branch, session=session))
    is_strict = not connection.redirects or client.whole_keyspace or session is not None  # so it is no cluster client
    return await node.catalog.run(client.db, resolved.authorized, is_strict=is_strict, session=session)


def as_redirect(node: ConnectionHost, reply: Reply) -> Reply:
    """Turn the refusal that a session has stored into MOVED, which lets the client start anew."""
    if (slot := slot_of_result(reply)) is None:
        return reply
    node.metrics.commands_moved += 1
    return moved_to(slot, node.shards.client_address(node.shards.owner(slot)) or "?:0")


async def watch_across_slots(connection: Connection, resolved: ResolvedCommand) -> Reply:
    """Handle WATCH for keys in any slots."""
    node, client = connection.node, connection.client
    found = await node.shards.watch(client.db, resolved.argv[1:], caller_of(node, client.user))
    for shard, watched in found:
        if (name := (watched.database, watched.key)) not in client.watches:
            client.watches[name], client.watch_shards[name] = watched.index, shard
    return OK


def exec_across_slots(
    connection: Connection, *, session: SessionRequest | None = None, once: Once | None = None
) -> Reply:
    """End the open transaction, and return an awaitable of the reply to EXEC, or with ``once`` to RAFT.ONCE."""
    node, client = connection.node, connection.client
    watches = watches_of(node, client)
    queue = take_transaction(node, client)
    if spans_eventual_database(connection, queue):
        raise CommandError(
            f"{DISCARDED}SELECT cannot switch to an eventual database in a transaction", code="EXECABORT"
        )
    is_logged = [item.command.scope == "data" or item.command.name in _LOGGED for item in queue]
    if session is not None:
        check_repeatable(queue, is_logged)
    commands, database = [item.authorized for item in compress(queue, is_logged)], client.db
    monitors, sent = node.account.monitors, [item.argv for item in queue]
    if monitors.clients:
        monitors.submitted(client, sent)
    pending = transact(
        node,
        client.user,
        database,
        client.proto,
        commands,
        branch=client.branch,
        is_multi=True,
        watches=watches,
        session=session,
        once=once,
    )

    async def finish() -> Reply:
        reply = Raw(await pending)
        if len(reply) > SOCKET_BYTES:
            node.clients.spool.protect(connection)
        if monitors.clients:
            monitors.finished(client, sent, database)
        if not reply.startswith(b"*") or reply.startswith(b"*-"):
            return reply
        node.account.record_transaction(client, database, commands)
        node.account.count_errors_in_transaction(reply)
        if once is not None or all(item.command.scope == "data" for item in queue):
            return reply
        parts = split_replies(reply[reply.index(b"\n") + 1 :], [1] * len(commands)) if commands else []
        return merge_replies(connection, queue, is_logged, map(Raw, parts or ()))

    return finish()


def watches_of(node: ConnectionHost, client: Client) -> tuple[Watch, ...]:
    """Return a client's watched keys with their shards."""
    own, shards = node.shards.number, client.watch_shards
    return tuple(Watch(shards.get(name, own), WatchedKey(*name, index)) for name, index in client.watches.items())


# ---------------------------------------------------------------- users
def caller_of(node: ConnectionHost, user: str) -> Caller | None:
    """Return what lets a shard check this node's copy of a user, if that may be out of date."""
    return None if node.access.up_to_date else Caller(user, _digest_of(node, user))


def check_caller(node: ConnectionHost, caller: Caller) -> None:
    """Raise RaftKVError unless this node has the same copy of a user as the coordinator's."""
    if caller.digest != _digest_of(node, caller.user):
        raise RaftKVError(
            "this user has changed since the client's node lost its leader; nothing was done; use another node",
            code="NOPERM",
        )


def _digest_of(node: ConnectionHost, user: str) -> bytes:
    return sha256(encode_msgpack(node.access.effective_user(user))).digest()
