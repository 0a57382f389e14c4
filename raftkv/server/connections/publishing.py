"""Runs a pipeline of PUBLISH commands without dispatching each one.

PUBLISH changes nothing that admission or routing depend on. So once one has run, the next needs only its ACL check.
"""

from __future__ import annotations

from raftkv.commands.registry import Argv
from raftkv.server.client_state import ResolvedCommand
from raftkv.server.connections.reply_sequencer import ReplySequencer
from raftkv.server.connections.state import RUNNING


def publish_following(connection: ReplySequencer, first: ResolvedCommand, commands: list[Argv], start: int) -> int:
    """Run the permitted PUBLISH commands from ``commands[start]`` on, which follow ``first``. Return their number."""
    if not connection.fast_path:
        return 0
    client, context, account = connection.client, connection.context, connection.node.account
    command, name, rights = first.command, first.argv[0], client.rights
    names, at = (name,), start
    while at < len(commands) and connection.state is RUNNING:
        argv = commands[at]
        if argv[0] != name or len(argv) != command.arity or (rights is not None and rights.refusal(command, argv)):
            break
        at += 1
        started = account.monotonic()
        try:
            receivers = command.function(context, argv)
        except Exception as error:  # noqa: BLE001 -- ends this connection only
            connection.finish(ResolvedCommand(command, argv), started, connection.command_failed(error))
            break
        if not account.record_unseen(names, 0, started):
            account.record_command(ResolvedCommand(command, argv), started, receivers, client)
        connection.write(b":%d\r\n" % receivers)
    return at - start
