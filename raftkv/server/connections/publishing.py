"""Runs a pipeline of PUBLISH commands without dispatching each one.

PUBLISH changes nothing that admission or routing depend on. So once one is admitted, the next needs only its ACL check.
The last is dispatched as usual, and in a sharded cluster waits until the messages of all have arrived.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable

from raftkv.commands.registry import Argv
from raftkv.protocol.replies import Reply
from raftkv.server.client_state import ResolvedCommand
from raftkv.server.connections.admission import admit_following
from raftkv.server.connections.connection import Connection
from raftkv.server.connections.state import RUNNING


def publish_leading(connection: Connection, first: ResolvedCommand, commands: list[Argv], start: int) -> int:
    """Run the commands from ``first``, which is ``commands[start]``, for as long as a permitted PUBLISH follows. Return
    their number.
    """
    client, context, account = connection.client, connection.context, connection.node.account
    if not connection.fast_path or connection.replies or connection.node.routing.slow_path_only:
        return 0
    command, name = first.command, first.argv[0]
    names, at = (name,), start
    while at + 1 < len(commands) and connection.state is RUNNING:
        argv, following = commands[at], commands[at + 1]
        if following[0] != name or len(following) != command.arity:
            break
        # The rules look only at the channel.
        needs_check = client.rights is not None and following[1] != argv[1]
        if needs_check and not admit_following(connection.node, client, command, following):
            break
        at += 1
        started = account.monotonic()
        try:
            receivers = command.function(context, argv)
        except Exception as error:  # noqa: BLE001 -- ends this connection only
            connection.dispatcher.finish(ResolvedCommand(command, argv), started, connection.command_failed(error))
            break
        if not account.record_unseen(names, 0, started):
            account.record_command(ResolvedCommand(command, argv), started, receivers, client)
        connection.output.write(b":%d\r\n" % receivers)
    return at - start


def publish(connection: Connection, resolved: ResolvedCommand) -> Reply | Awaitable[Reply]:
    """Handle a PUBLISH that no other follows."""
    receivers: Reply = connection.context.run(resolved.command, resolved.argv)
    if not (connection.node.relay.is_due and connection.context.may_block):
        return receivers
    received = asyncio.Event()
    connection.node.relay.when_received(received.set)

    async def reply() -> Reply:
        await received.wait()
        return receivers

    return reply()
