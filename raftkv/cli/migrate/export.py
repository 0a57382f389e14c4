"""The ``raftkv export`` command and its options, implemented in :mod:`raftkv.migration.live.exporter`."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Annotated

import typer

from raftkv.admin.endpoint import Endpoint
from raftkv.cli.failures import exit_on_error
from raftkv.cli.migrate.import_file import RedisPassword


def export(
    endpoint: Endpoint,
    to: Annotated[
        str, typer.Argument(metavar="FILE|URL", help="An RDB file to write, or redis://USER:PASSWORD@HOST:PORT.")
    ],
    redis_password: RedisPassword = "",
    database: Annotated[
        list[str] | None,
        typer.Option(
            "--database",
            metavar="N[:M]",
            help="When exporting to Redis: only this database, into its database M; may be repeated.",
        ),
    ] = None,
    no_modules: Annotated[
        bool,
        typer.Option(
            "--no-modules",
            help="When exporting to a file: let a Redis without modules load it. Any Redis then skips documents, "
            "filters and sketches, as it always does time series and vector sets.",
        ),
    ] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON.")] = False,
) -> None:
    """Export a point-in-time copy of the data to an RDB file or a running Redis. Existing keys are replaced.

    Of a sharded cluster, all shards are exported, each at its own point in time.
    """
    from raftkv.migration.file_source import parse_databases
    from raftkv.migration.live import exporter
    from raftkv.migration.live.importer import format_skipped
    from raftkv.migration.live.remote import Remote

    if "://" not in to and (database or to == "-"):
        raise typer.BadParameter(
            "exporting to a file needs a file name and includes all databases: --database applies only to a running "
            "Redis"
        )
    if "://" in to and no_modules:
        raise typer.BadParameter("--no-modules applies only to a file: a running Redis gets every type that it accepts")
    with exit_on_error("export", OSError, ValueError):
        chosen = parse_databases(database or ())
        remote = Remote(to, redis_password) if "://" in to else None
        endpoint.check()
        if remote is None:
            report = exporter.to_file(endpoint, Path(to), has_modules=not no_modules)
        else:
            report = exporter.to_redis(endpoint, remote, remote.databases(chosen))
    unit = "bytes" if remote is None else "keys"
    hidden = report.get("hidden", {})
    doubtful = {kind: keys for kind, keys in report.get("unloadable", {}).items() if kind not in hidden}
    lines = [
        f"exported {report[unit]:,} {unit} to {report['to']}",
        *format_skipped(report["skipped"]),
        *format_skipped(hidden, "REDIS WILL SKIP"),
        *format_skipped(doubtful, "REDIS MAY REFUSE THE FILE for"),
    ]
    print(json.dumps(report) if as_json else "\n".join(lines))
