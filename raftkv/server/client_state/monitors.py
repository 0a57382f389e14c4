"""MONITOR: streams the commands of this node's clients to monitoring clients."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from raftkv.access.permissions import SCRIPTS
from raftkv.access.scripts import unwrap_script
from raftkv.commands.registry import Argv, lookup
from raftkv.errors import CommandError
from raftkv.machine.nested_groups import as_sent
from raftkv.protocol.quoting import quote
from raftkv.server.client_state.client import Client
from raftkv.server.telemetry import contain, redacted
from raftkv.util.clock import Clock


class Monitors:
    """The clients in MONITOR mode. When there are none, a command costs only a check of :attr:`clients`."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.clients: dict[int, Client] = {}

    def add(self, client: Client) -> None:
        client.is_monitor = True
        self.clients[client.id] = client
        client.on_close(self, self.remove, on_reset=True)

    def remove(self, client: Client) -> None:
        client.is_monitor = False
        self.clients.pop(client.id, None)

    def broadcast(self, client: Client, commands: Iterable[Argv], database: int | None = None) -> None:
        """Show a client's commands to all monitors. ``database`` defaults to the client's current database."""
        for argv in commands:
            for sent in as_sent(unwrap_script(argv)):
                self._show(client.db if database is None else database, client.address, sent)

    def submitted(self, client: Client, commands: Sequence[Argv], database: int | None = None) -> None:
        """Show ``commands`` to MONITOR clients before the commands run, but only if one of the commands is a script.

        The script thus appears in the MONITOR output before the commands that the script calls.
        """
        if _has_script(commands):
            self.broadcast(client, commands, database)

    def finished(self, client: Client, commands: Sequence[Argv], database: int | None = None) -> None:
        """Show finished commands to MONITOR clients. If one of the commands is a script, do nothing, because
        :meth:`submitted` has already shown all the commands.
        """
        if not _has_script(commands):
            self.broadcast(client, commands, database)

    @contain("listener")
    def script_called(self, database: int, argv: Argv) -> None:
        """Show MONITOR clients a command that a script called. Every replica runs the script, so the client that sent
        the script may be connected to another node.
        """
        self._show(database, "lua", argv)

    def _show(self, database: int, source: str, argv: Argv) -> None:
        if not _is_hidden(argv):
            seconds, microseconds = divmod(self._clock.wall_ms() * 1000, 1_000_000)
            head = f"+{seconds}.{microseconds:06d} [{database} {source}]"
            line = " ".join([head, *map(quote, redacted(argv))]).encode() + b"\r\n"
            for client in list(self.clients.values()):
                client.push(line)


def _has_script(commands: Sequence[Argv]) -> bool:
    return any(unwrap_script(argv)[0].upper() in SCRIPTS for argv in commands)


def _is_hidden(argv: Argv) -> bool:
    # Scripts are shown. They have the skip_monitor flag only because Redis feeds them to MONITOR separately.
    if argv[0].upper() in SCRIPTS:
        return False
    try:
        command = lookup(argv)
    except CommandError:
        return False
    return not {"admin", "skip_monitor"}.isdisjoint(command.flags)
