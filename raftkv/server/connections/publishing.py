"""Runs a pipeline of PUBLISH commands without dispatching each one.

PUBLISH changes nothing that admission or routing depend on. So once one is admitted, the next needs only its ACL check.
If the replies must wait until the messages have arrived, they wait together.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from raftkv.commands.registry import Argv
from raftkv.server.client_state import CHANNEL, ResolvedCommand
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
    command, name, account, relay = first.command, first.argv[0], node.account, node.relay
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
            receivers = relay.publish(client, CHANNEL, argv[1], argv[2])
        except Exception as error:  # noqa: BLE001 -- ends this connection only
            if replies or counts:  # an error reply would overtake those
                connection.abandon("command", error)
            else:
                connection.dispatcher.finish(ResolvedCommand(command, argv), started, connection.command_failed(error))
            break
        if not account.record_unseen(names, 0, started):
            account.record_command(ResolvedCommand(command, argv), started, receivers, client)
        if replies or relay.delays_reply(client):
            counts += b":%d\r\n" % receivers
        else:
            connection.output.write(b":%d\r\n" % receivers)
    if counts:
        replies.kind = _PUBLISHED
        replies.append(request := PendingPipeline(replies, [], 0, b"", None))
        relay.when_reply_may_leave(client, partial(request.complete, [bytes(counts)]))
    return at - start
