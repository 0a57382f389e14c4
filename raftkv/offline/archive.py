"""List, verify and prune archives. Wraps :mod:`persistence.points` with plain values and RaftKVError."""

from __future__ import annotations

from typing import Any

from persistence.archive import runs
from persistence.files import Files, OsFiles
from persistence.points import prune, ranges, verify
from raftkv.errors import RaftKVError
from raftkv.offline.backup import told
from raftkv.offline.points import parse_index, parse_time


def listing(path: str, files: Files | None = None) -> list[dict[str, Any]]:
    """Return one row per restorable run, oldest first. Raises RaftKVError."""
    files = files or OsFiles()
    rows = []
    with told(path):
        for one in ranges(path, files):
            names = [*(base.path for base in one.run.bases), *(file.path for file in one.run.entries)]
            rows.append({
                "run": one.run.number, "cluster_id": one.cluster_id, "first": one.first, "last": one.last,
                "first_stamp_ms": one.first_stamp_ms, "last_stamp_ms": one.last_stamp_ms,
                "bases": [base.index for base in one.run.bases], "files": len(names),
                "bytes": sum(_size(files, name) for name in names),
            })  # fmt: skip
    return rows


def _size(files: Files, path: str) -> int:
    file = files.open_read(path)
    try:
        return file.size()
    finally:
        file.close()


def verified(path: str, files: Files | None = None) -> list[dict[str, str]]:
    """Verify an archive and return the problems found. Raises RaftKVError if the archive cannot be read."""
    files = files or OsFiles()
    with told(path):
        if not runs(path, files):
            raise RaftKVError(f"{path} holds no run: it is not an archive, or nothing was archived yet")
        return [{"path": name, "reason": reason} for name, reason in verify(path, files)]


def pruned(path: str, keep_from: str, files: Files | None = None) -> list[str]:
    """Delete the files not needed to restore points from ``keep_from`` (a time or an index) on.

    Return the deleted paths. Raises RaftKVError.
    """
    files = files or OsFiles()
    with told(path):
        index = parse_index(keep_from)
        if index is not None:
            last = max((one.last for one in ranges(path, files)), default=0)
            if index > last:  # probably a time written as digits, which would delete nearly everything
                raise RaftKVError(
                    f"{path} ends with entry {last}, and --keep-from {keep_from} is an index after it. Nothing was deleted; write a time "
                    "as 2026-11-21T14:03:07Z"
                )
            return prune(path, files, from_index=index)
        return prune(path, files, from_ms=parse_time(keep_from))
