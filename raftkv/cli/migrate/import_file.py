"""The ``raftkv import`` command and its options, implemented in :mod:`raftkv.migration.live.importer` and its package."""

from __future__ import annotations

import json
import sys
from contextlib import nullcontext
from typing import Annotated

import typer

from raftkv.admin.endpoint import Endpoint
from raftkv.cli.failures import exit_on_error

RedisPassword = Annotated[
    str,
    typer.Option(
        "--redis-pass",
        envvar="REDIS_URL_PASSWORD",
        help="Password of the Redis server, if its URL has none.",
        show_default=False,
    ),
]
Follow = Annotated[
    bool, typer.Option("--follow", help="After copying a running Redis, keep importing its changes until Ctrl-C.")
]
StateDatabase = Annotated[
    int | None,
    typer.Option(
        "--state-database",
        metavar="N",
        min=0,
        max=15,
        help="With --follow: the database for the importer's own keys. By default, the highest unused one.",
    ),
]


def import_file(
    endpoint: Endpoint,
    file: Annotated[
        str,
        typer.Argument(
            metavar="FILE|URL",
            help="An RDB file; an append-only file; a Redis 7 AOF directory or its manifest; - for standard input; or "
            "a running Redis: redis://USER:PASSWORD@HOST:PORT, or rediss:// for TLS. Any node of a Redis Cluster "
            "imports the whole cluster.",
        ),
    ],
    skip_unsupported: Annotated[
        bool,
        typer.Option("--skip-unsupported", help="Skip and list data that raftkv does not support."),
    ] = False,
    database: Annotated[
        list[str] | None,
        typer.Option(
            "--database",
            metavar="N[:M]",
            help="Import only this database, into database M; may be repeated.",
        ),
    ] = None,
    follow: Follow = False,
    state_database: StateDatabase = None,
    redis_password: RedisPassword = "",
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON.")] = False,
) -> None:
    """Import from Redis up to 8.8 or Valkey up to 9.1: a running server, RDB files or append-only files.

    Existing keys of the same name are replaced, and all others stay. The whole file is validated before anything is
    sent. Exit code 1 if something could not be imported.
    """
    from raftkv.migration.file_source import parse_databases
    from raftkv.migration.live import importer
    from raftkv.migration.live.follow import Follower
    from raftkv.migration.live.rdb_fetch import fetch_rdb_files
    from raftkv.migration.live.remote import Remote

    if follow and "://" not in file:
        raise typer.BadParameter("--follow requires a running Redis: redis://HOST:PORT")
    with exit_on_error("import", OSError, ValueError):
        chosen = parse_databases(database or ())
        remote = Remote(file, redis_password) if "://" in file else None
        if remote is not None:
            chosen = remote.databases(chosen)
            endpoint.check()
            with importer.Sender(endpoint.address, endpoint.user, endpoint.password) as sender:
                sender.check_reachable()  # fail before Redis does the work of a full sync
                if follow:
                    sys.exit(
                        Follower(
                            remote,
                            endpoint,
                            sender,
                            chosen,
                            skip_unsupported=skip_unsupported,
                            as_json=as_json,
                            state_database=state_database,
                        ).run()
                    )
        with nullcontext(file) if remote is None else fetch_rdb_files(remote) as source:
            report = importer.run(source, endpoint, skip_unsupported=skip_unsupported, databases=chosen)
    print(json.dumps(report) if as_json else "\n".join(importer.lines(report)))
