"""Runs blocking commands (BLPOP and the like) outside transactions."""

from __future__ import annotations

import select

from raftkv.commands.registry import Argv, Command
from raftkv.errors import CommandError, ForwardedError, RaftKVError
from raftkv.machine.batch import Run
from raftkv.protocol.replies import Raw, Reply
from raftkv.server.connections.turns import Turns
from raftkv.server.waits import Answer, Wish


def patience_ms(command: Command, argv: Argv) -> int | None:
    """Return the command's timeout, where 0 means forever.

    Return None if the command does not block, or if its arguments are invalid (its handler then reports the error).
    """
    if command.blocking is None:
        return None
    try:
        command.check_arity(argv)
        return command.blocking.timeout_ms(argv)
    except CommandError:
        return None


def wait(connection: Turns, command: Command, argv: Argv, patience_ms: int, run: Run | None = None) -> None:
    """Run a blocking command, and pause the connection until the command has been replied to."""
    client, node = connection.client, connection.node
    connection.pause()
    client.waits_with = argv
    had_hung_up = _has_hung_up(connection)
    client.seat.last_command = command.full_name

    def done(answer: Answer | None, error: RaftKVError | None) -> bool:
        try:
            if client.closing or (client.blocked and _has_hung_up(connection)):
                return False
            client.blocked, client.waits_with = False, None
            value = error if answer is None else _reply(answer[client.proto - 2])
            # Time spent blocked does not count as execution time.
            connection.finish(command, argv, node.clock.monotonic(), value)
        except Exception as failure:  # noqa: BLE001 -- the reply was not sent, so the element goes back
            connection.abandon("reply", failure)
            return False
        connection.resume()
        return True

    def waits() -> None:
        if had_hung_up or connection.has_ended:  # the client may be gone, so it must not stay blocked
            node.waiters.unblock(client.id, lambda _result, _error: None)
        else:
            client.blocked = True

    node.waiters.wait(client.id, Wish(argv, client.db, patience_ms, done, waits, run))


def _has_hung_up(connection: Turns) -> bool:
    """Return whether the peer has closed the connection, even if the event loop has not noticed yet."""
    if connection.transport.is_closing():
        return True
    poll = select.poll()
    poll.register(connection.transport.get_extra_info("socket").fileno(), select.POLLRDHUP)
    return bool(poll.poll(0))


def _reply(answer: bytes) -> Reply:
    """Wrap an encoded reply. An error is decoded so that it is counted in the error statistics."""
    if not answer.startswith(b"-"):
        return Raw(answer)
    code, _, message = answer[1:-2].decode(errors="replace").partition(" ")
    return ForwardedError(code, message, definite=True)
