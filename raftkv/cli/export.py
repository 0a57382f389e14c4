"""``raftkv export``: its options; the work is done in :mod:`raftkv.cli.moving.exporter`."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Final

import typer

from raftkv.cli.connection import Connection
from raftkv.cli.import_file import EXIT_FAILED, RedisPassword
from raftkv.cli.options import Password, User
from raftkv.config_values import split_address
from raftkv.errors import RaftKVError

SILENCE_S: Final = 120.0


def export(
    to: Annotated[
        str, typer.Argument(metavar="FILE|URL", help="An RDB file to write, or redis://USER:PASSWORD@HOST:PORT.")
    ],
    source: Annotated[
        str, typer.Option("--from", metavar="HOST:PORT", help="Any node of the cluster.")
    ] = "127.0.0.1:7379",
    password: Password = "",
    user: User = "",
    redis_password: RedisPassword = "",
    database: Annotated[
        list[str] | None,
        typer.Option(
            "--database",
            metavar="N[:M]",
            help="To a Redis: only this database, into its database M; may be given several times.",
        ),
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Answer with JSON.")] = False,
) -> None:
    """Export the data of this moment to an RDB file or a running Redis. Keys of the same name are replaced."""
    from raftkv.cli.moving import exporter
    from raftkv.cli.moving.remote import Remote
    from raftkv.offline.importing import parse_databases

    if "://" not in to and (database or to == "-"):
        raise typer.BadParameter("a file needs a name, and gets all databases: --database is for a running Redis")
    try:
        chosen = parse_databases(database or ())
        remote = Remote(to, redis_password) if "://" in to else None
        with _connected(source, user, password) as node:
            if remote is None:
                report = exporter.to_file(node, Path(to))
            else:
                report = exporter.to_redis(node, remote, remote.databases(chosen))
    except (RaftKVError, OSError, ValueError) as error:
        print(f"raftkv export: {error.message if isinstance(error, RaftKVError) else error}", file=sys.stderr)
        raise typer.Exit(EXIT_FAILED) from None
    unit = "bytes" if remote is None else "keys"
    print(json.dumps(report) if as_json else f"exported {report[unit]:,} {unit} to {report['to']}")


@contextmanager
def _connected(address: str, user: str, password: str) -> Iterator[Connection]:
    try:
        node = Connection(*split_address(address), timeout_s=SILENCE_S)
    except OSError as error:
        raise RaftKVError(f"cannot connect to {address}: {error}; --from names a node") from None
    with node:
        node.greet(user=user, password=password)
        yield node
