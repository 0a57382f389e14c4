"""RAFT.KEYSPACE ALL: a connection on the client port runs its commands as the proxy would, and may use sessions.

The Python client needs both at once, because its sessions belong to the shard that it talks to. That shard decides the
transaction of a session request, and redirects one that has none of its keys.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from functools import partial
from typing import Final

from raftkv.commands.registry import Argv
from raftkv.errors import CommandError, RaftKVError
from raftkv.fast import parse, scan
from raftkv.fast.plain import WRITE
from raftkv.machine.batch import TXN, Group
from raftkv.machine.packed import pack
from raftkv.protocol.replies import NIL_ARRAY, Raw, Reply
from raftkv.server.client_state import LINEARIZABLE, Client, PendingGroup, ResolvedCommand, resolve
from raftkv.server.commands.common import while_blocked
from raftkv.server.commands.connection import leave_transaction
from raftkv.server.connections import (
    Connection,
    Special,
    admit,
    allows_fast_path,
    as_redirect,
    blocking_timeout_ms,
    caller_of,
    ends_transaction,
    exec_across_slots,
    exec_once_across_slots,
    is_cluster_wide,
    parse_run,
    transact,
    watch_across_slots,
)
from raftkv.server.proxy.beside_transaction import exec_with_rest
from raftkv.server.proxy.blocking_across_slots import BlockedAcrossSlots
from raftkv.server.proxy.context import Sender, login_of, sender_of
from raftkv.server.proxy.first_key import is_plain_pop
from raftkv.server.proxy.in_order import run_parsed
from raftkv.server.proxy.router import Router, keys_in
from raftkv.server.proxy.session_pops import may_skip_log, pop_in_session
from raftkv.server.proxy.spanning import eventual_handler, spanning_handler
from raftkv.server.proxy.transactions import check_portable, check_queued, first_slot_in

_NO_REPLIES: Final = b"*0\r\n"


def handler_of(router: Router, client: Client, resolved: ResolvedCommand) -> Special | None:
    """Return the handler of an admitted command, or None if it runs as on any connection."""
    inner = resolved.wrapped if isinstance(resolved.wrapped, ResolvedCommand) else resolved
    command, run = inner.command, None
    if router.is_eventual(client.db):
        slots = {*map(router.placement_in(client.db)[client.db], keys_in(command, inner.argv))}
        handler = None if client.transaction is not None else eventual_handler(router, client.db, command, slots)
        return handler and (lambda connection, _resolved: handler(router, _sender(connection), inner.argv))
    if client.transaction is not None:
        run = _exec if ends_transaction(resolved) and not client.transaction_failed else None
    elif command.name == "RAFT.PIPELINE":
        run = _run_pipeline
    elif command.scope == "data" and not is_cluster_wide(router.node, client, command):
        run = _run if inner is resolved else _run_in_session
    elif spanning_handler(resolved.command.full_name, eventual=False) is not None:
        run = _ask_shards
    elif resolved.command.name == "WATCH":
        return watch_across_slots
    return run and partial(run, router)


def _sender(connection: Connection) -> Sender:
    client = connection.client
    sender = sender_of(client, LINEARIZABLE if client.watches else client.consistency)
    return sender if connection.node.access.up_to_date else sender.but(login=login_of(client))


def _ask_shards(router: Router, connection: Connection, resolved: ResolvedCommand) -> Reply:
    handler = spanning_handler(resolved.command.full_name, eventual=False)
    assert handler is not None
    return handler(router, _sender(connection), resolved.argv)


def _check_not_tracking(client: Client) -> None:
    if client.tracking is not None:
        raise CommandError("CLIENT TRACKING covers one shard on this port; use the proxy port, or RAFT.KEYSPACE SHARD")


# ---------------------------------------------------------------- commands
async def _run(router: Router, connection: Connection, resolved: ResolvedCommand) -> Reply:
    _check_not_tracking(connection.client)
    sender, timeout_ms = _sender(connection), blocking_timeout_ms(connection.client, resolved)
    if timeout_ms is None:
        return Raw((await asyncio.shield(router.spawn(run_parsed(router, sender, [resolved.authorized]))))[0])
    command = BlockedAcrossSlots(router, sender, resolved, timeout_ms)
    if connection.is_half_closed:
        command.unblock()
    running = router.spawn(command.run())

    async def put_back() -> None:
        await command.undo(await running)

    async def reply() -> Reply:
        encoded = await asyncio.shield(running)
        command.give_receipt()
        return Raw(encoded)

    try:
        return await while_blocked(connection.context, reply())
    except asyncio.CancelledError:  # the client has disconnected
        command.abandon()
        router.spawn(put_back())
        raise


async def _run_in_session(router: Router, connection: Connection, resolved: ResolvedCommand) -> Reply:
    """Run a command once. A blocking one waits first, and finds nothing if another client is faster: the session stores
    whatever its only attempt returns. If an earlier attempt may have run, empty keys too need the session's log entry.
    That is a transaction without commands, which takes no lock.
    """
    node, client = connection.node, connection.client
    session, inner = parse_run(resolved.argv), resolved.unwrap()
    timeout_ms = blocking_timeout_ms(client, inner)
    wait_ms = None if timeout_ms == 1 or connection.is_half_closed else timeout_ms  # the shortest asks for no wait
    if timeout_ms is not None and client.is_first_attempt is not None and is_plain_pop(inner.command, inner.argv):
        return await pop_in_session(connection, inner, session, wait_ms)
    if wait_ms is not None:
        ready = node.shards.wait_until_ready(
            client.db, inner.argv, wait_ms / 1000 if wait_ms else None, 0, client.branch
        )
        await while_blocked(connection.context, ready)
    await router.scripts.share([inner.authorized])
    is_empty = timeout_ms is not None and await _are_keys_empty(connection, inner)
    if is_empty and may_skip_log(connection, session):
        return NIL_ARRAY
    commands = [] if is_empty else [inner.authorized]
    reply = await transact(
        node, client.user, client.db, client.proto, commands, branch=client.branch, is_multi=is_empty, session=session
    )
    return NIL_ARRAY if timeout_ms is not None and reply == _NO_REPLIES else as_redirect(router.node, Raw(reply))


async def _are_keys_empty(connection: Connection, resolved: ResolvedCommand) -> bool:
    node, client = connection.node, connection.client
    try:
        return (await node.shards.probe(client.db, resolved.argv, caller_of(node, client.user))).is_empty
    except RaftKVError:
        return False  # a transaction waits for the shard


# ---------------------------------------------------------------- transactions
async def _exec(router: Router, connection: Connection, resolved: ResolvedCommand) -> Reply:
    start = partial(_start_transaction, connection, resolved)
    if resolved.command.name == "RAFT.ONCE":
        return as_redirect(router.node, await start())
    return as_redirect(router.node, await exec_with_rest(router, connection, _sender(connection), start))


def _start_transaction(connection: Connection, resolved: ResolvedCommand) -> Awaitable[Reply]:
    client = connection.client
    queue = client.transaction or []
    try:
        session = None if resolved.wrapped is None else parse_run(resolved.argv)
        _check_not_tracking(client)
        check_portable(queue)
        for item in queue:
            check_queued(item.command, eventual=False)
        if resolved.command.name == "RAFT.ONCE":
            pending = exec_once_across_slots(connection, resolved, first_slot_in(queue, connection.slot_of) or 0)
        else:
            pending = exec_across_slots(connection, session=session)
    finally:
        leave_transaction(client)
    assert isinstance(pending, Awaitable)
    return pending


async def _run_pipeline(router: Router, connection: Connection, resolved: ResolvedCommand) -> Reply:
    """Handle RAFT.PIPELINE. Unlike MULTI, it needs no permission, and no work for each command."""
    node, client, started = connection.node, connection.client, connection.node.clock.monotonic()
    _check_not_tracking(client)
    session, raw = None if resolved.wrapped is None else parse_run(resolved.argv), resolved.argv[-1]
    commands, count, writes = _admit_pipeline(connection, raw)
    if writes and session is None:
        raise CommandError("RAFT.PIPELINE can write only inside RAFT.SESSION RUN")
    await router.scripts.share(commands)
    reply = Raw(
        await transact(
            node, client.user, client.db, client.proto, commands, branch=client.branch, is_multi=True, session=session
        )
    )
    if reply.startswith(b"*"):
        node.account.record_requests([PendingGroup(Group(TXN, client.db, count, raw), None, 2, client=client)], started)
        node.account.count_errors_in_transaction(reply)
    return as_redirect(router.node, reply)


def _admit_pipeline(connection: Connection, raw: bytes) -> tuple[list[Argv], int, bool]:
    """Return the commands as they are to run, their number, and whether any writes. Raises RaftKVError."""
    node, client, routing = connection.node, connection.client, connection.node.routing
    bulk, placed = connection.parser.limits.bulk, node.machine.keyspace.placement.prefixes_in(client.db)
    is_fast = allows_fast_path(node, client) and not routing.slow_path_only
    found = scan(raw, bulk, client.socket_state.permit, routing.table) if is_fast else None
    if found is not None and (packed := pack(raw, found[0], client.proto, placed)) is not None:
        return [packed], found[0], found[1] == WRITE
    sent, end = parse(raw, 0, len(raw), len(raw), bulk)
    if not sent or end < len(raw) or any(argv[0].upper() not in routing.batchable for argv in sent):
        raise CommandError("RAFT.PIPELINE takes data commands that do not block, in canonical RESP")
    commands, writes = [], False
    for item in map(resolve, sent):
        if not isinstance(item, ResolvedCommand):
            raise item
        admit(node, client, item)
        commands.append(item.authorized)
        writes |= item.command.write
    packed = pack(raw, len(sent), client.proto, placed)
    return [packed] if packed else commands, len(sent), writes
