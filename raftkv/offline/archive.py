"""List, verify and prune archives. Wraps :mod:`persistence.points` with plain values and RaftKVError."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from persistence.files import Files, OsFiles
from persistence.points import Coverage, prune, restore_ranges, verify_files
from persistence.storage import Storage
from raftkv.errors import RaftKVError
from raftkv.offline.backup import translate_errors
from raftkv.offline.histories import choose_cluster
from raftkv.offline.points import parse_index, parse_time
from raftkv.offline.restorable import StoredCluster, restorable, stored_clusters


class Inventory:
    """The archives in a repository, or the one that ``source`` is. Methods raise RaftKVError."""

    def __init__(self, source: str, storage: Storage) -> None:
        self._storage = storage
        self.clusters = stored_clusters(source, storage)
        self.archives: list[tuple[Coverage, dict[str, Any]]] = [
            (found, history_fields(cluster)) for cluster in self.clusters for found in cluster.archives
        ]
        """Each archive, with the description of its history."""
        if not self.clusters:
            self.archives = [(restorable(source, storage), {})]
        elif not self.archives:
            raise RaftKVError(f"{source} contains no archived entries; see raftkv backup ls")

    def summary(self) -> list[str]:
        """Return a line with the restorable times of each history."""
        return [*map(str, self.clusters)] or [f"{found.path}  holds {found}" for found, _ in self.archives]

    def verify(self) -> list[dict[str, str]]:
        """Read every file that a restore could use, and return what is damaged or missing."""
        problems = [problem for cluster in self.clusters for problem in cluster.problems()]
        for found, _ in self.archives:
            if not found.runs and not found.gaps and not self.clusters:
                raise RaftKVError(
                    f"{found.path} contains no archived entries: it is not an archive, or nothing was archived yet"
                )
            problems += [(found.path, str(gap)) for gap in found.gaps]
            problems += _lost_start(found)
            with translate_errors(found.path):
                problems += verify_files(found, self._storage)
        return [{"path": path, "reason": reason} for path, reason in problems]


def _lost_start(found: Coverage) -> Iterator[tuple[str, str]]:
    """Notice that the oldest file is gone. Retention would have deleted all up to a base."""
    for run in [run for run in found.runs if run.entries][:1]:
        first, last = run.entries[0].first, run.entries[0].last
        if 1 < first <= last <= run.first and all(gap.last != first - 1 for gap in found.gaps):
            yield found.path, f"the files before entry {first} are missing; if pruning was interrupted, repeat it"


def history_fields(cluster: StoredCluster) -> dict[str, Any]:
    """Describe a cluster's timeline for JSON output. Raises RaftKVError."""
    head, (first_ms, last_ms) = cluster.groups[0], cluster.restorable_times() or (None, None)
    return {
        "source": cluster.path,
        "timeline": head.timeline,
        "parent_timeline": head.parent if head.timeline else None,
        "fork_ms": head.fork_ms or None,
        "first_restorable_ms": first_ms,
        "last_restorable_ms": last_ms,
    }


def prune_newest(source: str, keep_from: str, storage: Storage, warn: Callable[[str], None]) -> list[str]:
    """Prune the archives of the newest cluster in a repository, or else ``source`` itself. Raises RaftKVError."""
    clusters = stored_clusters(source, storage)
    paths = [found.path for found in choose_cluster(clusters, None, "", warn).archives] if clusters else [source]
    if len(paths) > 1 and parse_index(keep_from) is not None:
        raise RaftKVError("each shard has its own indexes; write --keep-from as a time such as 2026-11-21T14:03:07Z")
    return [deleted for path in paths for deleted in prune_archive(path, keep_from, storage)]


def list_runs(found: Coverage, storage: Storage) -> list[dict[str, Any]]:
    """Describe each restorable range of an archive, oldest first. Raises RaftKVError."""
    rows = []
    with translate_errors(found.path):
        for held in found.ranges:
            names = [*(base.path for base in held.run.bases), *(file.path for file in held.run.entries)]
            if not held.run.entries and not any(name.startswith(held.run.path) for name in names):
                continue  # a scheduled backup alone
            rows.append(
                {
                    "run": held.run.number,
                    "cluster_id": held.cluster_id,
                    "first": held.first,
                    "last": held.last,
                    "first_stamp_ms": held.first_stamp_ms,
                    "last_stamp_ms": held.last_stamp_ms,
                    "bases": sorted({base.index for base in held.run.bases}),
                    "files": len(names),
                    "bytes": sum(map(storage.stored_bytes, names)),
                    "path": found.path,
                }
            )
    return rows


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
