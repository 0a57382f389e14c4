"""Follows the slot of a command that suspends its connection: WATCH, EXEC or RAFT.ONCE."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from raftkv.commands.registry import Argv
from raftkv.errors import RaftKVError
from raftkv.fast.plain import WRITE
from raftkv.machine.batch import WATCH, Group
from raftkv.replicator import Applied
from raftkv.server.client_state import PendingGroup, is_stored
from raftkv.server.connections.connection import Connection
from raftkv.server.connections.redirector import Verdicts


def submit_group(connection: Connection, group: Group, commands: list[Argv], done: Applied) -> None:
    """Submit a group of commands for one slot. ``done`` receives its result, or the redirect."""

    def start(finished: Applied) -> None:
        connection.dispatcher.send(
            WRITE, PendingGroup(group, commands, connection.client.proto, finished, connection.client)
        )

    watched = [item.key for item in group.watches]
    SlotFollower(
        connection, start, done, [] if group.kind == WATCH else commands, watched, in_session=group.run is not None
    ).run()


class SlotFollower:
    """Runs one command until it is not refused for its slot, or is redirected."""

    __slots__ = ("_commands", "_connection", "_deadline", "_done", "_in_session", "_start", "_watched")

    def __init__(
        self,
        connection: Connection,
        start: Callable[[Applied], None],
        done: Applied,
        commands: Sequence[Argv],
        watched: Sequence[bytes] = (),
        *,
        in_session: bool = False,
    ) -> None:
        """``start`` submits the command, and ``done`` receives its final result. A command ``in_session`` is not
        started again if its session has stored the refusal.
        """
        self._connection = connection
        self._start = start
        self._done = done
        self._commands, self._watched = commands, watched
        self._in_session = in_session
        self._deadline = 0.0

    def run(self) -> None:
        self._start(self._finished)

    def _finished(self, result: object, error: RaftKVError | None) -> None:
        redirector = self._connection.node.redirector
        if (slot := redirector.refused_slot(result if error is None else error)) is None:
            self._done(result, error)
            return
        self._deadline = self._deadline or redirector.deadline()
        redirector.resolve(
            self._connection,
            (slot,),
            self._deadline,
            partial(self._decided, slot, is_stored(error or result)),
            self._commands,
            self._watched,
        )

    def _decided(self, slot: int, stored: bool, verdicts: Verdicts) -> None:
        connection, error = self._connection, verdicts[slot]
        if self._in_session:
            error = connection.node.redirector.for_session(connection, slot, error, stored=stored)
        if error is not None:
            self._done(None, error)
        elif not connection.client.closing:
            self.run()
