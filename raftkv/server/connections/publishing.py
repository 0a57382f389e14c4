"""Runs a pipeline of PUBLISH commands without dispatching each one.

PUBLISH changes nothing that admission or routing depend on. So once one is admitted, the next needs only its ACL check.
In a sharded cluster, the replies wait until the messages have arrived.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from functools import partial
from typing import Final

from raftkv.commands.registry import Argv
from raftkv.protocol.replies import Reply
from raftkv.server.client_state import ResolvedCommand
from raftkv.server.connections.admission import admit_following
from raftkv.server.connections.connection import Connection
from raftkv.server.connections.reply_queue import PendingPipeline
from raftkv.server.connections.state import RUNNING

_PUBLISHED: Final = -2
"""The kind of the replies that wait for their messages. More may follow them, as a client need not wait or even stay."""


def publish_all(connection: Connection, first: ResolvedCommand, commands: list[Argv], start: int) -> int:
    """Run the permitted PUBLISH commands from ``first`` on, which is ``commands[start]``. Return their number, which is 0
    if they must be dispatched.
    """
    client, node, replies = connection.client, connection.node, connection.replies
    if not connection.fast_path or (replies and replies.kind != _PUBLISHED) or node.routing.slow_path_only:
        return 0
    command, name, account = first.command, first.argv[0], node.account
    client.socket_state.last_command = command.full_name
    names, at, counts = (name,), start, bytearray()
    while at < len(commands) and connection.state is RUNNING:
        argv = commands[at]
        if argv[0] != name or len(argv) != command.arity:
            break
        # The rules look only at the channel.
        needs_check = client.rights is not None and at > start and argv[1] != commands[at - 1][1]
        if needs_check and not admit_following(node, client, command, argv):
            break
        at += 1
        started = account.monotonic()
        try:
            receivers = command.function(connection.context, argv)
        except Exception as error:  # noqa: BLE001 -- ends this connection only
            if replies or counts:  # an error reply would overtake those
                connection.abandon("command", error)
            else:
                connection.dispatcher.finish(ResolvedCommand(command, argv), started, connection.command_failed(error))
            break
        if not account.record_unseen(names, 0, started):
            account.record_command(ResolvedCommand(command, argv), started, receivers, client)
        if replies or node.relay.is_due:
            counts += b":%d\r\n" % receivers
        else:
            connection.output.write(b":%d\r\n" % receivers)
    if counts:
        replies.kind = _PUBLISHED
        replies.append(request := PendingPipeline(replies, [], 0, b"", None))
        node.relay.when_received(partial(request.complete, [bytes(counts)]))
    return at - start


def publish(connection: Connection, resolved: ResolvedCommand) -> Reply | Awaitable[Reply]:
    """Handle a PUBLISH that is dispatched."""
    receivers: Reply = connection.context.run(resolved.command, resolved.argv)
    if not connection.node.relay.is_due:
        return receivers
    received = asyncio.Event()
    connection.node.relay.when_received(received.set)

    async def reply() -> Reply:
        await received.wait()
        return receivers

    return reply()
