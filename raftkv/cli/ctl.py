"""``raftkv ctl``: execute one of the bolt-ctl style verbs defined in :mod:`raftkv.cli.verbs`."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from typing import Annotated, Final

import typer

from raftkv.cli import users, verbs
from raftkv.cli.connection import Connection, ReplyError
from raftkv.cli.endpoint import Endpoint
from raftkv.cli.options import Database, OutputFormat
from raftkv.cli.resp import Map, Status, Value
from raftkv.errors import RaftKVError, UnknownOutcomeError

EPILOG: Final = "\n\n".join(f"{', '.join(names.split())} {syntax}" for names, syntax in verbs.SYNTAX.items())
_COMMANDS: Final = {"put": "SET", "whoami": "ACL WHOAMI", "metrics": "RAFT.METRICS"}
"""Verbs that are aliases of a single server command."""
_OF_USERS: Final[dict[str, Callable[..., None]]] = {
    "useradd": users.add_user,
    "userdel": users.delete_user,
    "passwd": users.set_password,
}
_TABLES: Final = frozenset({"stats", "cluster", "users"})
_OF_A_NODE: Final = frozenset({b"node", b"role", b"self", b"client_address", b"peer_address", b"connected"})


def ctl(
    endpoint: Endpoint,
    words: Annotated[
        list[str], typer.Argument(metavar="WORDS", help="A verb and its arguments: see below.", show_default=False)
    ],
    database: Database = "0",
    style: Annotated[
        OutputFormat | None, typer.Option("--format", help="Default: table for stats, cluster and users, else raw.")
    ] = None,
) -> None:
    """Run an everyday operation with bolt-ctl syntax: put, get, useradd, stats, cluster...

    Options go before the verb. Exit code 1 if the node returns an error or is unreachable, 2 for invalid arguments.
    """
    from raftkv.cli.render import render

    call = verbs.read(words, database)
    connection = endpoint.connect()
    try:
        with connection:
            connection.greet(resp3=True)
            _select(connection, call.database)
            try:
                reply = _carry_out(connection, call)
            except OSError as error:
                raise UnknownOutcomeError(f"{error}; the command may have taken effect") from None
    except (RaftKVError, OSError) as error:
        print(f"raftkv ctl: {endpoint.address}: {error}", file=sys.stderr)
        raise typer.Exit(1) from None
    chosen = style or (OutputFormat.TABLE if call.verb in _TABLES else OutputFormat.RAW)
    sys.stdout.buffer.write(render(reply, chosen.value))


def _select(connection: Connection, database: str) -> None:
    try:
        connection.greet(database=database)
    except ReplyError as error:
        if error.code != "ERR":
            raise
        raise RaftKVError(
            f"there is no database '{database}': give 0 to 15, or a name from the nodes' setting databases"
        ) from None


def _carry_out(connection: Connection, call: verbs.Call) -> Value:
    match call.verb:
        case verb if verb in _OF_USERS:
            _OF_USERS[verb](connection, *call.arguments)
            return Status("OK")
        case "users":
            found = users.list_users(connection)
            return [Map(tuple((name.encode(), value.encode()) for name, value in one.items())) for one in found]
        case "stats":
            from raftkv.client.bolt import STATS, stats_of

            return Map(tuple((name.encode(), count) for name, count in stats_of(connection.ask(*STATS)).items()))
        case "cluster":
            nodes = connection.ask("RAFT.NODES")
            assert isinstance(nodes, list)
            rows = [one.pairs for one in nodes if isinstance(one, Map)]
            return [Map(tuple(pair for pair in row if pair[0] in _OF_A_NODE)) for row in rows]
    return connection.ask(*_COMMANDS.get(call.verb, call.verb).split(), *map(os.fsencode, call.arguments))
