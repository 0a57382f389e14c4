"""Runs blocking commands (BLPOP and the like) outside transactions."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial

from raftkv.errors import CommandError, RaftKVError
from raftkv.machine.batch import SessionRequest
from raftkv.platform.sockets import HangUp, hang_up_of
from raftkv.protocol.replies import Raw, Reply
from raftkv.server.blocking import BlockedRequest, EncodedReply, Recipient
from raftkv.server.client_state import SOCKET_BYTES, Client, ResolvedCommand, error_of
from raftkv.server.connections.connection import Connection
from raftkv.server.connections.redirector import Verdicts
from raftkv.versions import POP_BATCHES


def blocking_timeout_ms(client: Client, resolved: ResolvedCommand) -> int | None:
    """Return the command's timeout, where 0 means forever.

    Return None if the command does not block, if the database is eventual, or if the arguments are invalid (the
    command's handler then reports the error).
    """
    blocking = resolved.command.blocking
    if blocking is None or client.eventual:
        return None
    try:
        return blocking.timeout_ms(resolved.argv)
    except CommandError:
        return None


def run_blocking(
    connection: Connection,
    resolved: ResolvedCommand,
    timeout_ms: int,
    run: SessionRequest | None = None,
    give_up_at: float = math.inf,
    on_reply: Callable[[Reply, bool], Reply] | None = None,
) -> None:
    """Run a blocking command, and suspend the connection until the command has been replied to.

    A command with a timeout that locks keep refusing ends with TRYAGAIN at ``give_up_at``, which its first refusal sets.
    ``on_reply`` gets the reply or the error and whether it is nil, and returns what to send.
    """
    client, node, argv = connection.client, connection.node, resolved.argv
    connection.suspend()
    client.blocked_command = argv
    had_hung_up, started = has_hung_up(connection), node.clock.monotonic()
    client.socket_state.last_command = resolved.command.full_name
    is_awaiting, recipient = False, connection.pop_recipient
    # A session stores the refusal of a pop, so the turn must last until the proxy has sent the pop anew.
    turns = None if run is None or connection.redirects else node.shards.control.turns
    if turns is not None:
        turns.on_resent(client.address)

    def on_late() -> None:
        nonlocal is_awaiting
        is_awaiting = not has_hung_up(connection)

    def done(reply: EncodedReply | None, error: RaftKVError | None) -> bool:
        nonlocal give_up_at
        try:
            if close_if_disconnected(connection, was_awaiting=client.blocked or is_awaiting):
                return False
            client.blocked, client.blocked_command = False, None
            may_batch = recipient is Recipient.CLIENT and not request.has_waited  # a batch has no receipts
            connection.pops_at_once = may_batch and node.machine.cluster_version in POP_BATCHES
            value = error if reply is None else _reply(reply[client.proto - 2])
            if on_reply is not None:
                value = on_reply(value, reply is not None and reply[1].startswith(b"_"))
            if (slot := node.redirector.refused_slot(value)) is not None:
                take_turn = None if turns is None else partial(turns.take, resender=client.address)
                deadline = node.redirector.deadline()
                if timeout_ms:
                    give_up_at = min(give_up_at, deadline + timeout_ms / 1000 - (node.clock.monotonic() - started))
                    deadline = min(deadline, give_up_at)
                node.redirector.resolve(connection, (slot,), deadline, partial(decided, slot), [argv], (), take_turn)
                return True
            if reply is not None and len(reply[0]) > SOCKET_BYTES:
                node.clients.spool.protect(connection)
            # Time spent blocked does not count as execution time.
            connection.dispatcher.finish(resolved, node.clock.monotonic(), value)
        except Exception as failure:  # noqa: BLE001 -- the reply was not sent, so the element goes back
            connection.abandon("reply", failure)
            return False
        if connection.output.is_evicted:  # instead of being sent the reply
            return False
        connection.resume()
        return True

    def decided(slot: int, verdicts: Verdicts) -> None:
        error = verdicts[slot]
        if run is not None:
            error = node.redirector.for_session(connection, slot, error)
        if error is not None:
            connection.dispatcher.finish(resolved, node.clock.monotonic(), error)
            connection.resume()
        elif not client.closing:
            waited_ms = int(1000 * (node.clock.monotonic() - started))
            run_blocking(connection, resolved, timeout_ms and max(1, timeout_ms - waited_ms), None, give_up_at)

    def on_blocked() -> None:
        if not (had_hung_up or connection.is_half_closed):
            client.blocked = True
        elif run is None:  # the client may be gone, so it must not stay blocked
            node.blocked_clients.unblock(client.id, lambda _result, _error: None)
        else:  # unblocking would leave nil in the session, and the client's retry would get it before its timeout
            connection.close()

    client.on_close(node.blocked_clients, lambda closed: node.blocked_clients.release(closed.id))
    request = BlockedRequest(
        argv, client.db, timeout_ms, done, on_blocked, run, on_late, recipient, connection.pop_lock
    )
    request.has_lost_database = lambda: bool(client.deselected)
    node.blocked_clients.block(client.id, request)


def close_if_disconnected(connection: Connection, *, was_awaiting: bool) -> bool:
    """Return whether a popped element must be put back instead of being sent, and if so close the connection.

    A client that hangs up right after its commands may still read (``printf ... | nc``). One that resets the connection
    has gone, and so has one that hangs up after it ``was_awaiting`` a reply that is blocked or late.
    """
    if connection.client.closing:
        return True
    is_gone = _hang_up(connection) >= (HangUp.FINISHED if was_awaiting else HangUp.GONE)
    if is_gone:
        connection.close()
    return is_gone


def has_hung_up(connection: Connection) -> bool:
    """Return whether the peer has closed the connection, even if the event loop has not noticed yet."""
    return bool(_hang_up(connection))


def _hang_up(connection: Connection) -> HangUp:
    if connection.transport.is_closing():
        return HangUp.GONE
    raw = connection.transport.get_extra_info("socket")
    return HangUp.NONE if raw is None else hang_up_of(raw)  # a connection of the HTTP API has no socket


def _reply(reply: bytes) -> Reply:
    """Wrap an encoded reply. An error is decoded so that it is counted in the error statistics."""
    raw = Raw(reply)
    return error_of(raw) or raw
