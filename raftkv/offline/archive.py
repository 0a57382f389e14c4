"""List, verify and prune archives. Wraps :mod:`persistence.points` with plain values and RaftKVError."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from persistence import markers
from persistence.archive import run_starts
from persistence.files import Files, OsFiles, join, read_file
from persistence.points import Coverage, prune, restore_ranges, verify_files
from persistence.storage import Storage
from raftkv.errors import RaftKVError
from raftkv.offline.backup import open_backup, translate_errors
from raftkv.offline.eventual_archive import FOLDER, EventualArchive
from raftkv.offline.histories import choose_cluster
from raftkv.offline.points import from_archive, parse_index, parse_time
from raftkv.offline.repository import GROUP, PASSED_TEST, PassedTest, is_damaged
from raftkv.offline.restorable import StoredCluster, archive_times, describe_times, restorable, stored_clusters
from raftkv.offline.state import shard_state_of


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
        with translate_errors(source):
            self.eventual = [EventualArchive(found.path, storage) for found, _ in self.archives]
        self.copies = [copy for archive in self.eventual for copy in archive.copies]
        self.has_eventual = any(archive.copies or archive.damaged for archive in self.eventual)

    def summary(self) -> list[str]:
        """Return a line with the restorable times of each history."""
        if self.clusters:
            return [*map(str, self.clusters)]
        ((found, _),) = self.archives
        line = f"{found.path}  holds {found}"
        if self.has_eventual:
            line += f"; with eventual databases, {describe_times(archive_times(found, self._storage))}"
        return [line]

    def verify(self) -> list[dict[str, str]]:
        """Read every file that a restore could use, and return what is damaged or missing."""
        problems = [problem for cluster in self.clusters for problem in cluster.problems()]
        for cluster in self.clusters:
            with translate_errors(cluster.path):
                problems += [*_damaged_reports(cluster), *_lost_shards(cluster)]
        for found, _ in self.archives:
            if not found.runs and not found.gaps and not self.clusters:
                raise RaftKVError(
                    f"{found.path} contains no archived entries: it is not an archive, or nothing was archived yet"
                )
            with translate_errors(found.path):
                problems += _losses(found, self._storage)
                problems += verify_files(found, self._storage)
        problems += [problem for archive in self.eventual for problem in archive.problems()]
        for copy in self.copies:
            with translate_errors(copy.files.path):
                problems += [*_losses(copy.files, self._storage), *verify_files(copy.files, self._storage)]
        return [{"path": path, "reason": reason} for path, reason in problems]


def _lost_start(found: Coverage) -> Iterator[tuple[str, str]]:
    """Notice that the oldest file is gone. Retention would have deleted all up to one of the archive's own bases."""
    for run in [run for run in found.runs if run.entries][:1]:
        first, last = run.entries[0].first, run.entries[0].last
        is_cut = any(base.index < last and base.path.startswith(run.path) for base in run.bases)
        if first > 1 and not is_cut and all(gap.last != first - 1 for gap in found.gaps):
            yield found.path, f"the files before entry {first} are missing"


def _losses(found: Coverage, storage: Storage) -> Iterator[tuple[str, str]]:
    """Yield what an archive lacks, except at its start if a pruning has yet to finish there."""
    names = {path: storage.names(path) for path in {found.path, *(run.path for run in found.runs)}}
    pruned = max(map(markers.pruning_index, names.values()))
    first = next((run.first for run in found.runs if run.first and run.entries), pruned)
    yield from ((found.path, str(gap)) for gap in found.gaps if gap.last > min(first, pruned))
    start = next((run.entries[0].first - 1 for run in found.runs if run.entries), 0)
    never_had_base = any(marked.after == start for marked in run_starts(names[found.path]))
    if start > pruned and not never_had_base:
        yield from _lost_start(found)
    for name in markers.lost_files(found.path, names[found.path], storage):
        if name != FOLDER and not markers.obsolete_markers([name + markers.RECEIPT_SUFFIX], max(start, pruned)):
            yield join(found.path, name), "the base snapshot is missing"
    for name in names[found.path]:
        is_term_end = name.startswith("end-") and name.endswith(".json")
        if is_term_end and read_file(path := join(found.path, name), storage) != markers.CONTENT:
            yield path, "it is damaged; keep the file, and replace its content with the line {}"


def _damaged_reports(cluster: StoredCluster) -> Iterator[tuple[str, str]]:
    for group in cluster.groups:
        if is_damaged(path := join(join(cluster.prefix, group.name), PASSED_TEST), PassedTest, cluster.storage):
            yield path, "it is damaged; delete it, or wait for the next restore test"


def _lost_shards(cluster: StoredCluster) -> Iterator[tuple[str, str]]:
    """Notice a shard without an archive. Shard 0 lists them in its newest base, or else in its entries."""
    head, archives = cluster.coverages[cluster.groups[0]], cluster.archives
    if cluster.groups[0].shard is None or head not in archives or not head.ranges:
        return
    shards = None
    try:
        for base in head.ranges[-1].run.bases[-1:]:
            with open_backup(base.path, cluster.storage) as backup:
                shards = shard_state_of(backup).shards
        if shards is None or shards.number is None:
            shards = from_archive(head.path, files=cluster.storage).machine.shards
    except RaftKVError as error:
        yield head.path, f"the list of shards cannot be read: {error.message}"
        return
    stored = {group.shard for group, found in cluster.coverages.items() if found in archives}
    for number in sorted({shard.number for shard in shards.directory.live_shards} - stored):
        yield cluster.prefix, f"the archive of shard {number} of {cluster.groups[0].name} is missing, or its {GROUP}"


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
            deleted = prune(path, files, from_index=index)
            from_ms = restorable(path, files).first_ms if deleted else 0
        else:
            deleted = prune(path, files, from_ms=(from_ms := parse_time(keep_from)))
        storage = files if isinstance(files, Storage) else Storage(local=files)
        return deleted + EventualArchive(path, storage).prune(from_ms, verify=True)
