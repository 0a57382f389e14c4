"""List, verify and prune archives. Wraps :mod:`persistence.points` with plain values and RaftKVError."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from typing import Any

from persistence.archive import runs
from persistence.files import Files, OsFiles
from persistence.points import prune, restore_ranges, verify
from persistence.storage import Storage
from raftkv.errors import RaftKVError
from raftkv.offline.backup import translate_errors
from raftkv.offline.points import parse_index, parse_time
from raftkv.offline.recovery_point import choose_cluster, stored_clusters


def archives_in(source: str, storage: Storage) -> list[str]:
    """Return the archive of each group in a repository, or else ``source`` itself. Raises RaftKVError."""
    if not (clusters := stored_clusters(source, storage)):
        return [source]
    if not (found := dict.fromkeys(path for cluster in clusters for path in cluster.logs(storage))):
        raise RaftKVError(f"{source} contains no archived entries; see raftkv backup ls")
    return list(found)


def prune_newest(source: str, keep_from: str, storage: Storage, warn: Callable[[str], None]) -> list[str]:
    """Prune the archives of the newest cluster in a repository, or else ``source`` itself. Raises RaftKVError."""
    clusters = stored_clusters(source, storage)
    paths = choose_cluster(clusters, None, "", storage, warn).logs(storage) if clusters else [source]
    if len(paths) > 1 and parse_index(keep_from) is not None:
        raise RaftKVError("each shard has its own indexes; write --keep-from as a time such as 2026-11-21T14:03:07Z")
    return [deleted for path in paths for deleted in prune_archive(path, keep_from, storage)]


def list_runs(path: str, files: Files | None = None) -> list[dict[str, Any]]:
    """Describe each restorable run (a gapless sequence of log entries, with its base backups) in an archive, oldest
    first.

    Raises RaftKVError.
    """
    files = files or OsFiles()
    rows = []
    with translate_errors(path):
        for restore_range in restore_ranges(path, files):
            names = [
                *(base.path for base in restore_range.run.bases),
                *(file.path for file in restore_range.run.entries),
            ]
            rows.append(
                {
                    "run": restore_range.run.number,
                    "cluster_id": restore_range.cluster_id,
                    "first": restore_range.first,
                    "last": restore_range.last,
                    "first_stamp_ms": restore_range.first_stamp_ms,
                    "last_stamp_ms": restore_range.last_stamp_ms,
                    "bases": [base.index for base in restore_range.run.bases],
                    "files": len(names),
                    "bytes": sum(_size(files, name) for name in names),
                }
            )
    return rows


def _size(files: Files, path: str) -> int:
    if isinstance(files, Storage):
        return files.stored_bytes(path)
    with closing(files.open_read(path)) as file:
        return file.size()


def verify_archive(path: str, files: Files | None = None) -> list[dict[str, str]]:
    """Verify an archive and return the problems found. Raises RaftKVError if the archive cannot be read."""
    files = files or OsFiles()
    with translate_errors(path):
        if not runs(path, files):
            raise RaftKVError(f"{path} contains no archived entries: it is not an archive, or nothing was archived yet")
        return [{"path": name, "reason": reason} for name, reason in verify(path, files)]


def prune_archive(path: str, keep_from: str, files: Files | None = None) -> list[str]:
    """Delete the archive files that are needed only to restore states older than ``keep_from``, a time or a log index.

    Return the deleted paths. Raises RaftKVError.
    """
    files = files or OsFiles()
    with translate_errors(path):
        index = parse_index(keep_from)
        if index is not None:
            last = max((restore_range.last for restore_range in restore_ranges(path, files)), default=0)
            if index > last:  # probably a time written as digits, which would delete nearly everything
                raise RaftKVError(
                    f"{path} ends with entry {last}, and --keep-from {keep_from} is beyond that entry. Nothing was deleted; write a time "
                    "as 2026-11-21T14:03:07Z"
                )
            return prune(path, files, from_index=index)
        return prune(path, files, from_ms=parse_time(keep_from))
