"""``raftkv snapshot``: inspect snapshot files. The analysis is in :mod:`raftkv.offline.snapshot`."""

from __future__ import annotations

import json
import sys
from enum import StrEnum
from pathlib import Path
from typing import Annotated, Any

import typer

from raftkv.cli.failures import exit_on_error
from raftkv.cli.storage.wal import EXIT_DAMAGED, EXIT_ERROR, AsJson
from raftkv.cli.tables import table

app = typer.Typer(
    help="Inspect a node's snapshots. Nothing is locked or changed; the node may be running.", no_args_is_help=True
)

SnapshotPath = Annotated[
    Path,
    typer.Argument(metavar="PATH", help="A snapshot, or a directory with snapshots, such as a node's data directory."),
]


class DumpFormat(StrEnum):
    """The values of ``dump --format``."""

    JSON = "json"
    RESP = "resp"


@app.command("ls")
def _ls(path: SnapshotPath, as_json: AsJson = False) -> None:
    """List snapshots, reading only their headers."""
    from raftkv.offline.snapshot import list_snapshots

    with exit_on_error("snapshot", code=EXIT_ERROR):
        _show(list_snapshots(path), as_json=as_json)


@app.command("verify")
def _verify(path: SnapshotPath, as_json: AsJson = False) -> None:
    """Check all checksums, and decompress everything; exit code 1 on damage."""
    from raftkv.offline.snapshot import verify_snapshots

    with exit_on_error("snapshot", code=EXIT_ERROR):
        found = verify_snapshots(path)
    _show(found, as_json=as_json)
    raise typer.Exit(EXIT_DAMAGED if any(item["damage"] for item in found) else 0)


def _show(found: list[dict[str, Any]], *, as_json: bool) -> None:
    if as_json:
        print(json.dumps(found))
        return
    rows = [
        [
            Path(item["file"]).name,
            _number(item["index"]),
            _number(item["term"]),
            _number(item["bytes"]),
            _number(item["content_bytes"]),
            "DAMAGED" if item["damage"] else "" if item["complete"] else "being written or received",
        ]
        for item in found
    ]
    print(table(("file", "index", "term", "bytes", "content", ""), rows, {"index", "term", "bytes", "content"}))
    print("\n".join(f"DAMAGED  {item['damage']}" for item in found if item["damage"]), end="")


def _number(value: int | None) -> str:
    return "" if value is None else f"{value:,}"


@app.command("info")
def _info(path: SnapshotPath, as_json: AsJson = False) -> None:
    """Summarize a snapshot (the newest, if PATH is a directory): members, keys by type, database and prefix, largest
    keys.

    Sizes count only the bytes of keys and values; memory use is higher.
    """
    from raftkv.offline.snapshot import info

    with exit_on_error("snapshot", code=EXIT_ERROR):
        found = info(path)
    print(json.dumps(found) if as_json else "\n".join(_lines(found)))


def _lines(found: dict[str, Any]) -> list[str]:
    from raftkv.offline.entries import quoted

    ratio = found["content_bytes"] / found["bytes"]
    keys = sum(item["keys"] for item in found["types"])
    lines = [
        f"file      {found['file']}",
        f"entry     {found['index']}, term {found['term']} ({found['last_entry']})",
        f"time      {found['time']}",
        f"size      {found['bytes']:,} bytes, {found['content_bytes']:,} before compression ({ratio:.1f} to 1)",
        f"members   {_members(found)}",
        f"clients   {found['sessions']} sessions, {found['watches']} watched keys",
        *([_shard_line(found["shard"])] if "shard" in found else []),
        *(
            f"{name:<9} " + ", ".join(f"{kind.replace('_', ' ')} {count:,}" for kind, count in counts.items())
            for name, counts in found.get("extensions", {}).items()
        ),
        *(f"ALARM     {item['kind']} of {item['node']}: {item['reason']}" for item in found["alarms"]),
        f"keys      {keys:,}, {found['expired']:,} more had expired when it was written",
        "",
        table(
            ("db", "type", "keys", "elements", "bytes", "with expiry"),
            [[str(item["db"]), item["type"], *map(_number, _sums(item))] for item in found["types"]],
            {"keys", "elements", "bytes", "with expiry"},
        ),
        "",
        table(
            ("largest", "db", "type", "elements", "bytes"),
            [
                [quoted(item["key"]), str(item["db"]), item["type"], _number(item["elements"]), _number(item["bytes"])]
                for item in found["largest"]
            ],
            {"elements", "bytes"},
        ),
        "",
        table(
            ("prefix", "keys", "elements", "bytes", "with expiry"),
            [
                [quoted(item["prefix"]) if item["prefix"] else "(none)", *map(_number, _sums(item))]
                for item in found["prefixes"]
            ],
            {"keys", "elements", "bytes", "with expiry"},
        ),
    ]
    return lines if keys else lines[:-6]


def _sums(one: dict[str, Any]) -> tuple[int, int, int, int]:
    return one["keys"], one["elements"], one["bytes"], one["expiring"]


def _members(found: dict[str, Any]) -> str:
    if found["members"] is None:
        return "not recorded: the snapshot was written by an older version"
    voters, learners = found["members"]["voters"], found["members"]["learners"]
    shown = [voter["id"] for voter in voters] + [f"{learner['id']} (learner)" for learner in learners]
    return f"{', '.join(shown) or 'none'}, as of entry {found['configuration_index']}"


@app.command("dump")
def _dump(
    path: SnapshotPath,
    form: Annotated[
        DumpFormat, typer.Option("--format", help="json: one line per key. resp: commands, for `redis-cli --pipe`.")
    ] = DumpFormat.JSON,
) -> None:
    """Write all keys of a snapshot (the newest, if PATH is a directory) to standard output."""
    from raftkv.offline.snapshot import as_json, as_resp, state_of

    with exit_on_error("snapshot", code=EXIT_ERROR):
        keyspace = state_of(path).keyspace
    if form is DumpFormat.JSON:
        for item in as_json(keyspace):
            print(json.dumps(item, ensure_ascii=False))
        return
    for data in as_resp(keyspace):
        sys.stdout.buffer.write(data)
    sys.stdout.buffer.flush()


def _shard_line(shard: dict[str, Any]) -> str:
    slots, move = sum(last + 1 - first for first, last, _ in shard["ranges"]), shard["move"]
    moving = f"; slots {move['first']}-{move['last']} are {move['phase']}, for shard {move['target']}" if move else ""
    return f"shard     {shard['number']}, with {slots:,} slots{moving}"
