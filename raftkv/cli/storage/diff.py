"""``raftkv diff``: compare two states, each a backup, a snapshot, a stopped node's data or a point in an archive."""

from __future__ import annotations

import json
import os
import sys
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftkv.cli.failures import exit_on_error
from raftkv.cli.storage.transfers import Identity, open_storage

if TYPE_CHECKING:
    from raftkv.offline.diff import DiffCounts, Difference, KeySummary
    from raftkv.offline.points import RestoredState

EXIT_DIFFERENT: Final = 1
EXIT_ERROR: Final = 2
_MARKS: Final = {"added": "+", "removed": "-", "changed": "~"}
_SOURCE_HELP: Final = (
    "A backup, a snapshot file, a stopped node's data directory, an archive, or ARCHIVE@INDEX, ARCHIVE@TIME."
)


def diff(
    a: Annotated[str, typer.Argument(metavar="A", help=_SOURCE_HELP, show_default=False)],
    b: Annotated[
        str, typer.Argument(metavar="B", help="The source to compare with; accepts the same forms.", show_default=False)
    ],
    keys_only: Annotated[bool, typer.Option("--keys-only", help="Leave out types, sizes and values.")] = False,
    match: Annotated[
        str, typer.Option("--match", metavar="PATTERN", help="Only keys that match this pattern, as in KEYS.")
    ] = "*",
    identity: Identity = None,
    as_json: Annotated[
        bool, typer.Option("--json", help="One line of JSON per difference; the last line has the counts.")
    ] = False,
) -> None:
    """List the keys that were added (+), removed (-) or changed (~) from A to B, by database.

    Exit code 0 if the two are equal, 1 if they differ, 2 if either cannot be loaded.
    """
    from raftkv.offline.diff import DiffCounts, differences
    from raftkv.offline.points import load_point

    counts = DiffCounts()
    with exit_on_error("diff", code=EXIT_ERROR):
        storage = open_storage(identity)
        old, new = load_point(a, storage), load_point(b, storage)
        for state in (old, new):
            print(_describe_point(state), file=sys.stderr)
        # A source that does not hold an eventual database says nothing about its keys.
        skipped = [item for item in old.missing_databases + new.missing_databases if old.eventual or new.eventual]
        if skipped:
            numbers = ",".join(map(str, skipped))
            print(f"not compared: eventual databases ({numbers}), which only one side holds", file=sys.stderr)
        for found in differences(old.databases, new.databases, counts, os.fsencode(match), skipped):
            print(_as_json(found, keys_only=keys_only) if as_json else line(found, keys_only=keys_only))
    print(json.dumps(_sums(counts)) if as_json else summary(counts))
    raise typer.Exit(EXIT_DIFFERENT if counts.differ else 0)


def _describe_point(point: RestoredState) -> str:
    from raftkv.offline.backup import format_timestamp

    cluster = f", cluster {point.cluster_id}" if point.cluster_id else ""
    note = "".join(f"\n  {warning}" for warning in point.warnings)
    return f"{point.source}: entry {point.index}, {format_timestamp(point.machine.stamp_ms)}{cluster}{note}"


def _as_json(found: Difference, *, keys_only: bool) -> str:
    fields = found.fields()
    return json.dumps({name: fields[name] for name in ("database", "key", "change")} if keys_only else fields)


def _sums(counts: DiffCounts) -> dict[str, dict[str, int]]:
    return {
        name: {str(database): count for database, count in getattr(counts, name).items()}
        for name in ("added", "removed", "changed", "equal")
    }


def line(found: Difference, *, keys_only: bool = False) -> str:
    """Format a difference as a single line, such as ``~ 0 key  string of 1 bytes "a" -> "b"``."""
    text = _line(found, keys_only=keys_only)
    return "".join(item if item.isprintable() else item.encode("unicode_escape").decode() for item in text)


def _line(found: Difference, *, keys_only: bool) -> str:
    head = f"{_MARKS[found.change]} {found.database} {found.name}"
    if keys_only:
        return head
    old, new = found.before, found.after
    if old is None or new is None:
        side = old or new
        assert side is not None  # the key exists on at least one side
        return f"{head}  {_type_and_size(side)} {side.value}{_expiry(side)}"
    what = f"{_type_and_size(old)} {old.value} -> {_type_and_size(new) + ' ' if _type_and_size(old) != _type_and_size(new) else ''}{new.value}"
    if (old.kind, old.elements, old.bytes, old.value) == (new.kind, new.elements, new.bytes, new.value):
        what = (
            f"{_type_and_size(old)}"
            if old.expire_at_ms != new.expire_at_ms
            else f"{_type_and_size(old)} {old.value}, differs after this prefix"
        )
    if old.expire_at_ms != new.expire_at_ms:
        what += f", expires {_when(old)} -> {_when(new)}"
    return f"{head}  {what}"


def _type_and_size(side: KeySummary) -> str:
    return f"{side.kind} of {side.bytes:,} bytes" if side.kind == "string" else f"{side.kind} of {side.elements:,}"


def _expiry(side: KeySummary) -> str:
    return "" if side.expire_at_ms is None else f", expires {_when(side)}"


def _when(side: KeySummary) -> str:
    from raftkv.offline.backup import format_timestamp

    return "never" if side.expire_at_ms is None else format_timestamp(side.expire_at_ms)


def summary(counts: DiffCounts) -> str:
    """Return one line of counts per non-empty database, plus a total."""
    names = ("added", "removed", "changed", "equal")
    databases = sorted({number for name in names for number in getattr(counts, name)})
    lines = [
        f"db{number}: " + ", ".join(f"{getattr(counts, name).get(number, 0):,} {name}" for name in names)
        for number in databases
    ]
    if len(databases) != 1:
        lines.append("all: " + ", ".join(f"{sum(getattr(counts, name).values()):,} {name}" for name in names))
    return "\n".join(lines)
