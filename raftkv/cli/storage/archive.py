"""``raftkv archive``: list the restorable points of a log archive, verify the archive, or prune it."""

from __future__ import annotations

import json
from typing import Annotated, Any, Final

import typer

from raftkv.cli.failures import exit_on_error
from raftkv.cli.storage.transfers import Identity, not_empty, open_storage, warn
from raftkv.cli.tables import table

EXIT_DAMAGED: Final = 1
EXIT_ERROR: Final = 2

app = typer.Typer(help="List, verify or prune a log archive; its node may be running.", no_args_is_help=True)
Directory = Annotated[
    str,
    typer.Argument(
        metavar="DIR",
        callback=not_empty,
        help="An archive (archive_dir). It may be an s3:// address.",
        show_default=False,
    ),
]
AsJson = Annotated[bool, typer.Option("--json", help="JSON instead of a table.")]


@app.command("ls")
def _ls(directory: Directory, identity: Identity = None, as_json: AsJson = False) -> None:
    """List the archive's runs (contiguous ranges of log entries) and their base snapshots.

    Any point within a run can be restored; a point between two runs cannot. For a prefix, the last lines
    give each cluster and timeline, with its first and last restorable time.
    """
    from raftkv.offline.archive import Inventory, list_runs

    with exit_on_error("archive", code=EXIT_ERROR):
        storage = open_storage(identity)
        inventory = Inventory(directory, storage)
        found = [
            (archive, [row | about for row in list_runs(archive, storage)]) for archive, about in inventory.archives
        ]
        summary = inventory.summary()
    for archive, rows in found:
        for gap in archive.gaps:
            warn(f"{archive.path}: {gap}")
        if not as_json:
            _print_runs(rows, "" if archive.path == directory else f", in {archive.path}")
    for path, problem in (problem for eventual in inventory.eventual for problem in eventual.problems()):
        warn(f"{path}: {problem}")
    if as_json:
        print(json.dumps([row for _, rows in found for row in rows]))
    elif inventory.clusters or inventory.has_eventual:
        print("", *inventory.copies, *summary, sep="\n")


def _print_runs(found: list[dict[str, Any]], where: str) -> None:
    from raftkv.offline.backup import format_timestamp

    rows = [
        [
            str(item["run"]),
            f"{item['first']} to {item['last']}",
            format_timestamp(item["first_stamp_ms"]),
            format_timestamp(item["last_stamp_ms"]),
            ", ".join(map(str, item["bases"])) or "none: from entry 1",
            str(item["files"]),
            f"{item['bytes']:,}",
        ]
        for item in found
    ]
    if found:
        print(f"cluster {found[-1]['cluster_id']}{where}")
    print(table(("run", "entries", "from", "to", "bases", "files", "bytes"), rows, {"run", "files", "bytes"}))


@app.command("verify")
def _verify(directory: Directory, identity: Identity = None, as_json: AsJson = False) -> None:
    """Read and check every file. Exit code 1 if a file is damaged, missing or out of place, or there is a gap."""
    from raftkv.offline.archive import Inventory

    with exit_on_error("archive", code=EXIT_ERROR):
        inventory = Inventory(directory, open_storage(identity))
        problems, summary = inventory.verify(), inventory.summary()
    if as_json:
        print(json.dumps(problems))
    else:
        print(*summary, *inventory.copies, sep="\n")
        for problem in problems:
            print(f"{problem['path']}: {problem['reason']}")
        print(
            "verified: every file is intact and the sequence has no gaps"
            if not problems
            else f"{len(problems)} problems"
        )
    if problems:
        raise typer.Exit(EXIT_DAMAGED)


@app.command("prune")
def _prune(
    directory: Directory,
    keep_from: Annotated[
        str,
        typer.Option(
            "--keep-from",
            metavar="TIME|INDEX",
            help="The earliest point that must stay restorable.",
            show_default=False,
        ),
    ],
    identity: Identity = None,
    as_json: AsJson = False,
) -> None:
    """Delete the files not needed to restore TIME or INDEX or a later point.

    The newest base snapshot and the entries after it are always kept. In a prefix, only the newest cluster is pruned.
    """
    from raftkv.offline.archive import prune_newest

    with exit_on_error("archive", code=EXIT_ERROR):
        deleted = prune_newest(directory, keep_from, open_storage(identity), warn)
    print(json.dumps(deleted) if as_json else f"{len(deleted)} files deleted")
