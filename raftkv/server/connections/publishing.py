"""Runs a pipeline of PUBLISH commands without dispatching each one.

PUBLISH changes nothing that admission or routing depend on. So once one has run, the next needs only its ACL check.
"""

from __future__ import annotations

from raftkv.commands.registry import Argv
from raftkv.server.client_state import ResolvedCommand
from raftkv.server.connections.admission import admit_following
from raftkv.server.connections.connection import Connection
from raftkv.server.connections.state import RUNNING


def publish_following(connection: Connection, first: ResolvedCommand, commands: list[Argv], start: int) -> int:
    """Run the permitted PUBLISH commands from ``commands[start]`` on, which follow ``first``. Return their number."""
    if not connection.fast_path:
        return 0
    client, context, account = connection.client, connection.context, connection.node.account
    command, name = first.command, first.argv[0]
    names, at = (name,), start
    while at < len(commands) and connection.state is RUNNING:
        argv = commands[at]
        if argv[0] != name or len(argv) != command.arity:
            break
        # The rules look only at the channel.
        needs_check = client.rights is not None and argv[1] != commands[at - 1][1]
        if needs_check and not admit_following(connection.node, client, command, argv):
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
