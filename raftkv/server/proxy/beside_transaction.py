"""Runs the commands between MULTI and EXEC that need other shards but no keys, such as INFO and SCRIPT LOAD.

A node too runs its server commands only after a transaction's data commands. Those for the script cache come first, because
EVALSHA may need them.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from raftkv.errors import RaftKVError
from raftkv.fast import split_replies
from raftkv.machine.results import REPLY_TOO_LARGE
from raftkv.protocol.replies import Raw, Reply
from raftkv.protocol.sizes import payload_bytes
from raftkv.server.client_state import Client, ResolvedCommand
from raftkv.server.commands.connection import leave_transaction
from raftkv.server.connections import Connection, authorize
from raftkv.server.proxy.context import Sender
from raftkv.server.proxy.info import has_keyspace, with_all_keys
from raftkv.server.proxy.router import Router
from raftkv.server.proxy.spanning import spanning_handler
from raftkv.store.slots import key_slot


def runs_beside(client: Client, item: ResolvedCommand) -> bool:
    """Return whether a queued command is one of those."""
    name = item.command.full_name
    if item.command.scope == "data":
        return name in {"SCRIPT LOAD", "SCRIPT EXISTS"} and not client.eventual
    return spanning_handler(name, eventual=False) is not None or (name == "INFO" and client.standalone)


async def exec_with_rest(router: Router, connection: Connection, sender: Sender, start: Callable[[], Reply]) -> Reply:
    """Return the reply to EXEC. ``start`` ends the open transaction, which then has only the other commands."""
    client, queue = connection.client, connection.client.transaction or []
    beside: dict[int, Reply] = {at: None for at, item in enumerate(queue) if runs_beside(client, item)}
    for at in (at for at in beside if queue[at].command.scope == "data"):
        await router.scripts.share(item.argv for item in queue[:at])
        beside[at] = await _run(router, connection, sender, queue[at])
    client.transaction = rest = [item for at, item in enumerate(queue) if at not in beside]
    if not client.eventual:
        await router.scripts.share(item.argv for item in rest)
    try:
        receivers = {} if client.eventual else await _count_receivers(router, sender, rest)
    except RaftKVError:
        leave_transaction(client)
        raise
    reply = await pending if isinstance(pending := start(), Awaitable) else pending
    if (beside or receivers) and isinstance(reply, Raw) and reply.startswith(b"*%d\r\n" % len(rest)):
        reply = [*map(Raw, split_replies(reply[reply.index(b"\n") + 1 :], [1] * len(rest)) or ())]
    if receivers and isinstance(reply, list):
        reply = [receivers.get(at, own) for at, own in enumerate(reply)]
    room = connection.output.max_reply_bytes
    for at, own in beside.items() if isinstance(reply, list) else ():
        found = own if queue[at].command.scope == "data" else await _run(router, connection, sender, queue[at])
        reply.insert(at, found if room >= 0 else Raw(REPLY_TOO_LARGE))  # sending them will disconnect the client
        room -= payload_bytes(found)
    return reply


async def _count_receivers(router: Router, sender: Sender, queue: list[ResolvedCommand]) -> dict[int, int]:
    """Return the reply to each SPUBLISH, by position. Only a channel's own shard knows its subscribers."""
    channels = {at: item.argv[1] for at, item in enumerate(queue) if item.command.name == "SPUBLISH"}
    counts: dict[bytes, int] = {}
    for channel in dict.fromkeys(channels.values()):
        own, argv = sender.but(unrestricted=True, proto=2), [b"PUBSUB", b"SHARDNUMSUB", channel]
        _, counts[channel] = await router.call(own, argv, key_slot(channel), writes=False)
    return {at: counts[channel] for at, channel in channels.items()}


async def _run(router: Router, connection: Connection, sender: Sender, item: ResolvedCommand) -> Reply:
    command, argv = item.command, item.argv
    if command.name in {"WAIT", "WAITAOF"} and argv[-1].isdigit():  # a transaction does not block
        argv = [*argv[:-1], b"1"]
    try:
        authorize(connection.node, connection.client, item)  # the permissions may have changed
        if (handler := spanning_handler(command.full_name, eventual=False)) is not None:
            return await handler(router, sender, argv)
        if command.scope == "data":
            return Raw((await router.ask(router.healthy_shard(), sender, [argv], writes=False, patient=True))[0])
        info = connection.context.run(command, argv)
        return await with_all_keys(router, sender, info) if has_keyspace(info) else info
    except RaftKVError as error:
        return error.with_traceback(None)
