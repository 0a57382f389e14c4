"""RAFT.ONCE: an EXEC with an idempotency key (see :mod:`raftkv.machine.idempotency`).

The transaction's commands were queued after MULTI, and each was checked when it was queued.
"""

from __future__ import annotations

from raftkv.errors import CommandError
from raftkv.machine.batch import SessionRequest
from raftkv.machine.idempotency import digests_of, idempotent_group
from raftkv.machine.shards.transaction_orders import Once
from raftkv.protocol.replies import Reply
from raftkv.server.client_state import Client, ResolvedCommand
from raftkv.server.commands.connection import leave_transaction
from raftkv.server.connections.across_slots import exec_across_slots
from raftkv.server.connections.admission import take_transaction
from raftkv.server.connections.connection import PENDING, Connection
from raftkv.server.connections.single_slot import submit_group
from raftkv.server.connections.transactions import run_reply


def exec_once(connection: Connection, resolved: ResolvedCommand, run: SessionRequest | None = None) -> Reply:
    """Handle ``RAFT.ONCE name fingerprint``: execute the MULTI queue as EXEC does, but at most once for the idempotency
    key ``name``. A retry gets the cached replies.
    """
    client, node = connection.client, connection.node
    _check_queue(client)
    _, name, fingerprint = resolved.argv
    commands = [item.authorized for item in take_transaction(node, client)]

    def show_to_monitors(result: Reply) -> Reply:
        if node.account.monitors.clients:
            node.account.monitors.broadcast(client, commands)
        return result if run is None else run_reply(connection, result)

    group = idempotent_group(
        client.user.encode(errors="surrogateescape"),
        name,
        fingerprint,
        commands,
        database=client.db,
        proto=client.proto,
        window_ms=node.settings.idempotency_window_s * 1000,
        capacity=node.settings.idempotency_max_bytes,
    )
    submit_group(connection, group._replace(run=run), commands, connection.defer_reply(resolved, show_to_monitors))
    return PENDING


def exec_once_across_slots(connection: Connection, resolved: ResolvedCommand, slot: int) -> Reply:
    """Like :func:`exec_once`, for keys in any slots. The result is kept with ``slot``, so a retry must name the same."""
    client, settings = connection.client, connection.node.settings
    _check_queue(client)
    _, name, fingerprint = resolved.argv
    digests = digests_of(client.user.encode(errors="surrogateescape"), name, fingerprint, client.db, client.proto)
    once = Once(*digests, settings.idempotency_window_s * 1000, settings.idempotency_max_bytes, slot)
    return exec_across_slots(connection, once=once)


def _check_queue(client: Client) -> None:
    """If RAFT.ONCE cannot run the open transaction, discard it and raise CommandError."""
    queue = client.transaction
    if queue is None:
        raise CommandError("RAFT.ONCE without MULTI")
    if client.transaction_failed:
        error = CommandError("Transaction discarded because of previous errors.", code="EXECABORT")
    elif client.eventual:
        error = CommandError(
            "an idempotency key needs consensus, and this database is eventual; use a linearizable database"
        )
    elif client.watches or client.tracking is not None:
        error = CommandError("RAFT.ONCE may return cached replies, so it cannot be used with WATCH or CLIENT TRACKING")
    elif any(item.command.scope != "data" or item.command.group == "scripting" for item in queue):
        error = CommandError("the transaction of RAFT.ONCE may hold data commands only, and no scripts")
    else:
        return
    leave_transaction(client)
    raise error
