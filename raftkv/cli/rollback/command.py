"""The options and the output of ``raftkv rollback``."""

from __future__ import annotations

import json
import os
import sys
from collections import Counter
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftkv.admin.endpoint import Endpoint
from raftkv.cli.options import Database
from raftkv.cli.storage.diff import line
from raftkv.errors import RaftKVError

if TYPE_CHECKING:
    from raftkv.cli.rollback.branch import RollbackBranch
    from raftkv.offline.diff import Difference

_ALL_WARNING: Final = (
    "warning: --all also moves counters back, including fencing tokens, and can bring back locks that were released. "
    "Stop the clients that rely on them first."
)


class OnConflict(StrEnum):
    """The values of ``--on-conflict``."""

    FAIL = "fail"
    SKIP = "skip"
    OVERWRITE = "overwrite"


_STRATEGIES: Final = {OnConflict.FAIL: [], OnConflict.SKIP: ["OURS"], OnConflict.OVERWRITE: ["THEIRS"]}


class _Report:
    """Prints the differences as they arrive, and then the outcome."""

    def __init__(self, limit: int, *, as_json: bool) -> None:
        self._limit, self._as_json = limit, as_json
        self.counts = Counter(added=0, changed=0, removed=0)
        self.merged = Counter[str]()

    def add(self, difference: Difference) -> None:
        """Count one key, and show it unless the limit is reached."""
        self.counts[difference.change] += 1
        if not self._limit or self.counts.total() <= self._limit:
            print(json.dumps(difference.fields()) if self._as_json else line(difference))

    def finish(
        self, index: int | None, time_ms: int | None, branch: RollbackBranch | None, *, is_applied: bool
    ) -> None:
        """Print the outcome. ``branch`` is None unless it is kept."""
        from raftkv.offline.backup import format_timestamp

        if self._as_json:
            kept = None if branch is None else {"name": branch.name, "database": branch.number}
            outcome = {"applied": is_applied, "conflicts": self.merged["conflicts"], "branch": kept}
            print(json.dumps({"index": index, "time_ms": time_ms, **self.counts, **outcome}))
            return
        total = self.counts.total()
        if 0 < self._limit < total:
            print(f"... and {total - self._limit:,} more; --show 0 lists all")
        point = f"entry {index}" + (f" ({format_timestamp(time_ms)})" if time_ms else "")
        option = f"--to-index {index}"
        if index is None:
            point, option = format_timestamp(time_ms or 0), f"--to-time {time_ms}"
        counts = ", ".join(f"{count:,} {name}" for name, count in self.counts.items())
        if not total:
            print(f"Nothing to roll back: the keys are as they were at {point}.")
        elif is_applied:
            conflicts = f"; {self.merged['conflicts']:,} of them had a conflict" if self.merged["conflicts"] else ""
            print(f"Rolled back to {point}: {counts}{conflicts}.")
        else:
            print(f"Preview of a rollback to {point}: {counts}.")
            print(f"Nothing was changed. To roll back, run this with {option} --apply.")


def rollback(
    endpoint: Endpoint,
    to_index: Annotated[
        int | None, typer.Option("--to-index", min=1, help="Return to the end of this log entry.")
    ] = None,
    to_time: Annotated[
        str | None,
        typer.Option("--to-time", metavar="TIME", help="Return to '15m ago', 2026-11-21T14:03:07Z or a Unix time."),
    ] = None,
    prefix: Annotated[str, typer.Option("--prefix", help="Roll back the keys that begin with this.")] = "",
    everything: Annotated[
        bool, typer.Option("--all", help="Roll back the whole database, including locks and fencing counters.")
    ] = False,
    database: Database = "0",
    apply: Annotated[bool, typer.Option("--apply", help="Make the changes, instead of only showing them.")] = False,
    on_conflict: Annotated[
        OnConflict, typer.Option("--on-conflict", help="What to do about keys that are written during the rollback.")
    ] = OnConflict.FAIL,
    partial: Annotated[
        bool, typer.Option("--partial", help="Apply in several steps if one log entry is not enough. Not atomic.")
    ] = False,
    keep_branch: Annotated[
        bool, typer.Option("--keep-branch", help="Keep the branch, to inspect or edit it and merge it yourself.")
    ] = False,
    branch_db: Annotated[
        int | None, typer.Option("--branch-db", min=0, help="Empty database for the branch; default: an unused one.")
    ] = None,
    show: Annotated[int, typer.Option("--show", min=0, help="Number of keys to list; 0: all.")] = 50,
    as_json: Annotated[
        bool, typer.Option("--json", help="One line of JSON per listed key; the last line has the outcome.")
    ] = False,
) -> None:
    """Return keys of a running cluster to an earlier index or time. Without --apply, only show what would change.

    The node replays its log, and the old values are written to a branch, which --apply merges as one new log entry.
    """
    from raftkv.cli.rollback.branch import RollbackBranch
    from raftkv.cli.rollback.times import time_of

    if (to_index is None) == (to_time is None):
        raise typer.BadParameter("specify exactly one of them", param_hint="--to-index, --to-time")
    if bool(prefix) == everything:
        raise typer.BadParameter("specify either a prefix that is not empty, or --all", param_hint="--prefix")
    if everything:
        print(_ALL_WARNING, file=sys.stderr)
    endpoint.check()
    branch, report = RollbackBranch(endpoint, database), _Report(show, as_json=as_json)
    keeps = is_merging = False
    try:
        branch.check_database()
        point = (
            ("INDEX", to_index or 0) if to_time is None else ("TIME", max(time_of(to_time, branch.cluster_time_ms), 1))
        )
        branch.find_shards()
        if branch.shards and to_index is not None:
            raise typer.BadParameter("each shard has its own log indexes; use --to-time", param_hint="--to-index")
        branch.create(branch_db)
        index, time_ms = branch.load(point, os.fsencode(prefix), report.add, apply or keep_branch)
        keeps = keep_branch  # only now, so that a partly loaded branch is always dropped
        if apply and report.counts.total():
            is_merging = True
            branch.merge(_STRATEGIES[on_conflict] + ["PARTIAL"] * partial, report.merged)
    except (RaftKVError, OSError) as error:
        if isinstance(error, BrokenPipeError) and not is_merging:
            raise
        print(f"raftkv rollback: {error}", file=sys.stderr)
        is_unknown = is_merging and not getattr(error, "definite", False)
        print(_consequence(error, report.merged, is_unknown=is_unknown), file=sys.stderr)
        keeps |= is_unknown
        raise typer.Exit(1) from None
    else:
        report.finish(index, time_ms, branch if keeps else None, is_applied=apply)
    finally:
        if branch.number is not None and (keeps or not _drop(branch)):
            name = branch.name
            print(
                f"The branch {name} remains as database {branch.number}. BRANCH.DIFF {name} shows what BRANCH.MERGE "
                f"{name} would do; free it with BRANCH.DROP {name}.",
                file=sys.stderr,
            )


def _drop(branch: RollbackBranch) -> bool:
    """Drop the branch, or say why not and return False."""
    try:
        branch.drop()
    except (RaftKVError, OSError) as error:
        if "no such branch" not in str(error):
            print(f"warning: the branch was not dropped: {error}", file=sys.stderr)
            return False
    return True


def _consequence(error: Exception, merged: Counter[str], *, is_unknown: bool) -> str:
    """Say what a failure has left behind, and what to do."""
    if is_unknown:
        return "The rollback may or may not have been applied."
    done = merged["added"] + merged["changed"] + merged["deleted"]
    state = f"Only {done:,} keys were rolled back." if done else "Nothing was changed."
    if getattr(error, "code", "") == "CONFLICT":
        return f"{state} Stop the writers and try again, or use --on-conflict skip or overwrite."
    if "no database is free" in str(error):
        return f"{state} Choose the database with --branch-db."
    return f"{state} Use a longer prefix, or --partial." if "with PARTIAL" in str(error) else state
