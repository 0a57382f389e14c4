"""Lists what a cluster holds besides keys and functions. An RDB file has no place for any of it."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator
from typing import Any, Final

from raftkv.admin.connection import Connection
from raftkv.admin.endpoint import Endpoint
from raftkv.errors import NoLeaderError
from raftkv.protocol.typed import ErrorText
from raftkv.store.keyspace import DATABASES, DATABASES_MAX
from raftkv.store.rdb.reader import Skipped

_REPLY_TIMEOUT_S: Final = 60.0
_OF_CLUSTER: Final = {"plugin": "PLUGIN.LIST", "user": "ACL USERS"}
_OF_DATABASE: Final = {
    "schema": "SCHEMA.LIST",
    "hook": "HOOK.LIST",
    "history of a prefix": "HISTORY.INFO",
    "search index": "FT._LIST",
    "JSON index": "JSON.INDEX LIST",
}
BRANCH: Final = "link of a branch to its parent"
UNKNOWN: Final = "kind that may exist but could not be listed"
_NOT_AVAILABLE: Final = ("unknown command", "cluster version", "eventual", "sharded")
"""Parts of the errors of features that cannot be in use."""


def count_databases(node: Endpoint) -> int:
    """Return the number of databases of a cluster. Raises RaftKVError or OSError."""
    with node.connect(_REPLY_TIMEOUT_S) as connection:
        return _count_databases(connection)


def _count_databases(connection: Connection) -> int:
    # A user who may import need not have the right to CONFIG GET.
    def is_missing(number: int) -> bool:
        return isinstance(connection.call("SELECT", number), ErrorText)

    count = (
        bisect_left(range(DATABASES_MAX), True, DATABASES, key=is_missing) if not is_missing(DATABASES) else DATABASES
    )
    connection.call("SELECT", 0)
    return count


def list_definitions(node: Endpoint) -> list[Skipped]:
    """Return the definitions of a cluster. Those that belong to no database have none. Raises RaftKVError or OSError."""
    with node.connect(_REPLY_TIMEOUT_S) as connection:
        found = [item for kind, command in _OF_CLUSTER.items() for item in _list(connection, kind, command, None)]
        for number in range(_count_databases(connection)):
            if isinstance(reply := connection.call("SELECT", number), ErrorText) and number:
                found.append(Skipped(UNKNOWN, f"definitions in other databases ({reply})"))
                break
            for kind, command in {**_OF_DATABASE, BRANCH: "BRANCH.LIST"}.items():
                found += _list(connection, kind, command, number)
    return [item for item in dict.fromkeys(found) if item != Skipped("user", "default")]


def _list(connection: Connection, kind: str, command: str, database: int | None) -> Iterator[Skipped]:
    rows: Any = connection.call(*command.split())
    if isinstance(rows, ErrorText):
        if rows.startswith(NoLeaderError.code):  # every further command would wait as long
            raise NoLeaderError(rows.partition(" ")[2])
        if not any(words in rows for words in _NOT_AVAILABLE):
            yield Skipped(UNKNOWN, f"{kind} ({rows})")
        return
    for row in rows:
        first = row[1] if isinstance(row, list) else row
        name = first if isinstance(first, str) else first.decode(errors="backslashreplace")
        number = row[3] if kind == BRANCH else database
        yield Skipped(kind, name if number is None else f"'{name}' in database {number}", database=number)
