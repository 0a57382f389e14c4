"""Blocking pops with keys in several slots, for a client that sends them in its own sessions.

A shard can put an element back only if its own session has stored the reply. So the client is redirected to the shard of
the first key that exists, where the pop is an ordinary one (:mod:`.first_key`).

The client says whether an attempt is its first. If so, no other can have popped, and a nil or a redirect needs no log
entry. A retry only asks the session for an earlier reply. Without one, it is redirected, and the client starts anew.
"""

from __future__ import annotations

from functools import partial

from raftkv.commands.registry import Argv
from raftkv.machine.batch import SessionRequest
from raftkv.protocol.replies import NIL_ARRAY, Reply
from raftkv.server.client_state import ResolvedCommand, resolve
from raftkv.server.commands.common import while_blocked
from raftkv.server.connections import PENDING, Connection, has_hooks, run_blocking
from raftkv.server.proxy.first_key import NOT_LOCKED, find_first_key, lock_for_pop


def may_skip_log(connection: Connection, run: SessionRequest) -> bool:
    """Return whether an attempt that does nothing needs no entry. A client that only polls must still keep its session."""
    node = connection.node
    if not connection.client.is_first_attempt or (session := node.machine.sessions.by_id.get(run.session)) is None:
        return False
    return node.clock.wall_ms() < session.used_ms + session.ttl_ms // 4


async def pop_in_session(
    connection: Connection, resolved: ResolvedCommand, run: SessionRequest, wait_ms: int | None
) -> Reply:
    """Wait for up to ``wait_ms``, where 0 means forever and None not at all, and pop once. Return a reply or PENDING."""
    node, client, argv, blocking = connection.node, connection.client, resolved.argv, resolved.command.blocking
    assert blocking is not None
    lock, is_empty = NOT_LOCKED, False
    key, slot_of = blocking.keys(argv)[0], node.machine.keyspace.placement[client.db]
    if client.is_first_attempt:
        found = await while_blocked(connection.context, _wait(connection, argv, wait_ms))
        key, is_empty = key if found is None else found, found is None
        if not is_empty and node.shards.owner(slot_of(key)) == node.shards.number:
            runs_hooks = has_hooks(node, blocking.keys(argv))
            locking = lock_for_pop(node, client.user, client.db, argv, key, runs_hooks=runs_hooks)
            lock = await while_blocked(connection.context, locking)

    def nothing_popped() -> Reply:
        return NIL_ARRAY if is_empty else node.redirector.moved(connection, slot_of(key))

    if lock is NOT_LOCKED and may_skip_log(connection, run):
        return nothing_popped()

    def on_reply(reply: Reply, is_nil: bool) -> Reply:
        lock.release(not isinstance(reply, Exception))
        return nothing_popped() if is_nil else reply

    narrowed = resolve(blocking.for_key(argv, key))
    assert isinstance(narrowed, ResolvedCommand)
    client.blocked, connection.pop_lock = not connection.is_half_closed, lock.name
    run_blocking(connection, narrowed, 0, run, on_reply=on_reply)
    connection.pop_lock = b""
    return PENDING


async def _wait(connection: Connection, argv: Argv, wait_ms: int | None) -> bytes | None:
    node, client = connection.node, connection.client
    find = partial(find_first_key, node, client.user, client.db, argv)
    if (key := await find()) is not None or wait_ms is None:
        return key
    is_ready = await node.shards.wait_until_ready(
        client.db, argv, wait_ms / 1000 if wait_ms else None, 0, client.branch
    )
    return await find() if is_ready else None
