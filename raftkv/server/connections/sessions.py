"""RAFT.SESSION: requests that execute at most once, however often they are retried."""

from __future__ import annotations

from raftkv.commands.cluster_wide import cluster_wide_handler
from raftkv.errors import CommandError
from raftkv.fast.plain import WRITE
from raftkv.machine.batch import OPEN, Group, SessionRequest
from raftkv.protocol.decoder import ReplyParser
from raftkv.protocol.encoder import encode, encode_command
from raftkv.protocol.replies import Raw, Reply
from raftkv.server.access import session_signature
from raftkv.server.client_state import Client, PendingGroup, ResolvedCommand
from raftkv.server.connections.across_slots import as_redirect, run_cluster_wide
from raftkv.server.connections.admission import is_cluster_wide, parse_run
from raftkv.server.connections.blocking import blocking_timeout_ms, run_blocking
from raftkv.server.connections.connection import PENDING, Connection
from raftkv.server.connections.pipelined_groups import PipelinedGroup
from raftkv.server.connections.transactions import exec_, is_completed_retry
from raftkv.server.context import ServerContext


def session_open(connection: Connection, resolved: ResolvedCommand) -> Reply:
    """RAFT.SESSION OPEN: create a session through the log."""
    ttl_ms = connection.node.settings.session_ttl_s * 1000
    group = Group(OPEN, 0, 0, b"", numbers=(ttl_ms,))
    done = connection.defer_reply(resolved, lambda identity: _signed(connection.client, identity))
    connection.dispatcher.send(WRITE, PendingGroup(group, [], connection.client.proto, done))
    return PENDING


def _signed(client: Client, reply: bytes | Raw) -> bytes:
    identity: bytes = ReplyParser().feed(encode(reply, 2))[0]
    return identity + session_signature(client, identity)


def session_run(connection: Connection, resolved: ResolvedCommand) -> Reply:
    """RAFT.SESSION RUN id sequence acknowledged command [arg ...]: run at most once; a retry gets the first reply."""
    client, node = connection.client, connection.node
    run = parse_run(resolved.argv)
    if isinstance(resolved.wrapped, ResolvedCommand) and resolved.wrapped.command.full_name == "EXEC":
        return exec_(connection, resolved.wrapped, run)
    if client.transaction is not None:
        raise CommandError("RAFT.SESSION RUN inside MULTI accepts only EXEC")
    inner = resolved.unwrap()
    if inner.command.scope != "data" and not inner.command.takes_session:
        raise CommandError(
            f"'{inner.command.full_name.lower()}' is not a data command, so it cannot run in a session; send it directly"
        )
    refusal = node.routing.refusal(inner.command)
    if refusal is not None and not is_completed_retry(connection, run):
        raise refusal
    if inner.command.takes_session:
        return _run_on_node(connection, inner, run)
    if is_cluster_wide(node, client, inner.command):
        return run_cluster_wide(connection, inner, run)
    timeout_ms = blocking_timeout_ms(client, inner)
    if timeout_ms is not None:
        run_blocking(connection, inner, timeout_ms, run)
        return PENDING
    # The dispatcher starts this without suspending the connection, so that several can be in flight.
    group = b"", encode_command(inner.authorized), 1, inner.argv[0], (run.session, run.sequence, run.acknowledged)
    return PipelinedGroup(connection.replies, group, node.clock.monotonic(), resolved)


async def _run_on_node(connection: Connection, resolved: ResolvedCommand, run: SessionRequest) -> Reply:
    context = ServerContext(connection.node, connection.client, session=run)
    return as_redirect(connection.node, await context.run(resolved.command, resolved.argv))


def is_pipelined_session_request(client: Client, resolved: ResolvedCommand) -> bool:
    """Return whether the command is a RAFT.SESSION RUN that may start while earlier writes are in flight."""
    wrapped = resolved.wrapped
    if wrapped is None or client.transaction is not None:
        return False
    if isinstance(wrapped, CommandError):
        return True
    if wrapped.command.takes_session:
        return False
    return blocking_timeout_ms(client, wrapped) is None and cluster_wide_handler(wrapped.command) is None
