"""``raftkv ctl``: run a command written in the syntax of ``bolt-ctl``, the command-line tool of the Bolt key-value
store. The commands are defined in :mod:`raftkv.cli.shell.verbs`.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from typing import Annotated, Final

import typer

from raftkv.admin.connection import Connection, ReplyError
from raftkv.admin.endpoint import Endpoint
from raftkv.cli.cluster import users
from raftkv.cli.failures import fail
from raftkv.cli.options import Database, OutputFormat
from raftkv.cli.shell import verbs
from raftkv.errors import RaftKVError, UnknownOutcomeError
from raftkv.protocol.typed import Map, Status, Value

EPILOG: Final = "\n\n".join(f"{', '.join(names.split())} {syntax}" for names, syntax in verbs.SYNTAX.items())
_COMMANDS: Final = {"put": "SET", "whoami": "ACL WHOAMI", "metrics": "RAFT.METRICS"}
"""Verbs that are aliases of a single server command."""
_USER_VERBS: Final[dict[str, Callable[..., None]]] = {
    "useradd": users.add_user,
    "userdel": users.delete_user,
    "passwd": users.set_password,
}
_TABLE_VERBS: Final = frozenset({"stats", "cluster", "users"})
_NODE_COLUMNS: Final = frozenset({b"node", b"role", b"self", b"client_address", b"peer_address", b"connected"})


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
    from raftkv.cli.shell.render import render

    call = verbs.parse(words, database)
    connection = endpoint.connect()
    try:
        with connection:
            connection.handshake(resp3=True)
            _select(connection, call.database)
            try:
                reply = _execute(connection, call)
            except OSError as error:
                raise UnknownOutcomeError(f"{error}; the command may have taken effect") from None
    except (RaftKVError, OSError) as error:
        fail("ctl", f"{endpoint.address}: {error}")
    chosen = style or (OutputFormat.TABLE if call.verb in _TABLE_VERBS else OutputFormat.RAW)
    sys.stdout.buffer.write(render(reply, chosen.value))


def _select(connection: Connection, database: str) -> None:
    try:
        connection.handshake(database=database)
    except ReplyError as error:
        if error.code != "ERR":
            raise
        raise RaftKVError(
            f"there is no database '{database}': use 0 to 15, or one that the nodes' `databases` setting adds or names"
        ) from None


def _execute(connection: Connection, call: verbs.Call) -> Value:
    match call.verb:
        case verb if verb in _USER_VERBS:
            _USER_VERBS[verb](connection, *call.arguments)
            return Status("OK")
        case "users":
            found = users.list_users(connection)
            return [Map(tuple((name.encode(), value.encode()) for name, value in item.items())) for item in found]
        case "stats":
            from raftkv.client.bolt import STATS, stats_of

            return Map(tuple((name.encode(), count) for name, count in stats_of(connection.request(*STATS)).items()))
        case "cluster":
            nodes = connection.request("RAFT.NODES")
            assert isinstance(nodes, list)
            rows = [node.pairs for node in nodes if isinstance(node, Map)]
            return [Map(tuple(pair for pair in row if pair[0] in _NODE_COLUMNS)) for row in rows]
    return connection.request(*_COMMANDS.get(call.verb, call.verb).split(), *map(os.fsencode, call.arguments))
