"""Joins one source for each shard into a sharded backup, at points that fit together."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import zip_longest
from typing import Final, NamedTuple

from persistence.files import Files, join
from persistence.storage import Storage, is_directory, relative, resolve
from raftkv.errors import RaftKVError
from raftkv.offline import backup
from raftkv.offline.backup import format_timestamp, translate_errors
from raftkv.offline.cuts import Trace, latest_consistent
from raftkv.offline.eventual_archive import EventualArchive
from raftkv.offline.manifest import (
    FORMAT_VERSION,
    MANIFEST,
    Candidate,
    Manifest,
    OwnershipError,
    assemble,
    backup_candidate,
    candidate,
    format_slots,
    inconsistencies,
    slots_of,
)
from raftkv.offline.points import RestoredState, RestoreTarget, from_archive, is_archive, load_point, split_source
from raftkv.offline.restorable import restorable
from raftkv.offline.restore_shard import load_source

LOOKBACK_MS: Final = 60_000
"""How far the point of an archive may be lowered."""


class UnfitSourcesError(RaftKVError):
    """The sources lose slots, or cut transactions in half."""

    def __init__(self, problem: str, remedy: str) -> None:
        super().__init__(f"{problem}. {remedy}")
        self.problem = problem


class Combination(NamedTuple):
    """A manifest, and how it came about."""

    manifest: Manifest
    stamps: dict[int, int]
    """The time of each shard's last entry."""
    lowered: dict[int, int]
    """For each shard that went back to fit the others, the time up to which it lacks no write."""
    warnings: list[str]


def combine(
    folder: str,
    sources: Sequence[str],
    files: Files,
    *,
    accept_lost: bool = False,
    accept_partial: bool = False,
    numbers: Sequence[int] = (),
) -> Combination:
    """Return a manifest for ``folder`` that refers to existing sources. Raises RaftKVError.

    If ``numbers`` gives the shard of each source, starting with 0, those that did not exist at its point are left out.
    """
    loaded = _Sources(folder, sources, files, numbers, 0)
    if loaded.has_archive and not _fit(loaded.candidates):  # only then are the files before the newest bases needed
        loaded = _Sources(folder, sources, files, numbers, LOOKBACK_MS)
    candidates, warn = loaded.candidates, loaded.warnings.append
    try:
        manifest, lost = assemble(candidates, accept_lost=accept_lost)
    except OwnershipError as error:
        raise UnfitSourcesError(
            error.message,
            "Give a source for every shard, from a time when these slots had not yet left their old shard or had "
            "reached the new one, or add an older backup of their old shard; --accept-lost-slots restores them without "
            "keys",
        ) from None
    found = inconsistencies(candidates)
    if not accept_partial and (halves := [str(item) for item in found if item.transactions]):
        raise UnfitSourcesError(
            f"the sources hold parts of transactions that cannot be finished: {'; '.join(halves)}",
            "Give sources from one time, such as ARCHIVE@TIME for each shard; --accept-partial-transactions restores "
            "them as they are",
        )
    for conflict in found:
        warn(f"{conflict}; transactions across shards since then may be restored in part")
    if lost:
        warn(f"the slots {format_slots(lost)} will be empty: no source holds them")
    for part in (item for shard in manifest.shards for item in shard.older if item.slots):
        warn(
            f"the slots {format_slots(slots_of(part))} come from {part.source}; their later writes are lost, including their parts of transactions"
        )
    return Combination(manifest, loaded.stamps, loaded.lowered, list(dict.fromkeys(loaded.warnings)))


def _fit(candidates: Sequence[Candidate]) -> bool:
    manifest, lost = assemble(candidates, accept_lost=True)
    return not (lost or inconsistencies(candidates) or any(part.older for part in manifest.shards))


def with_eventual_time(manifest: Manifest, sources: Sequence[str], storage: Storage) -> Manifest:
    """Add the time that the sources ask for. An entry cannot stand for it, because eventual writes make none."""
    archives = [found for source in sources if is_archive((found := split_source(source, storage))[0], storage)]
    ends: list[int] = []
    for path, _ in archives:
        with translate_errors(path):
            ends += filter(None, [EventualArchive(path, storage).last_ms])
    if not ends or any(target.index is not None for _, target in archives):
        return manifest
    time_ms = max(target.stamp_ms or 0 for _, target in archives) or min(ends)
    return Manifest(FORMAT_VERSION, manifest.shards, time_ms)


def omissions_of(folder: str, manifest: Manifest, storage: Storage) -> list[str]:
    """Return why the sources of a manifest are incomplete, from their headers and listings. Raises RaftKVError."""
    found, time_ms = list[str](), manifest.eventual_ms
    for part in manifest.shards:
        path, target = split_source(resolve(folder, part.source), storage)
        with translate_errors(path):
            if target.index is None and not is_directory(path, storage):
                found += backup.info(path, storage).origin.omissions
            elif (
                target.index is not None
                and time_ms
                and not EventualArchive(path, storage).restrict([(time_ms, time_ms)])
            ):
                found.append(f"{path} may lack writes to eventual databases up to {format_timestamp(time_ms)}")
    return found


def verify_sources(folder: str, manifest: Manifest, files: Files) -> None:
    """Read all sources of the manifest in ``folder``, and check that it was made from them. Raises RaftKVError."""
    candidates = []
    for part in (part for shard in manifest.shards for part in (shard, *shard.older)):
        path = resolve(folder, part.source)
        with translate_errors(path):
            is_file = files.exists(path) and not is_directory(path, files)
        if is_file:
            backup.verify(path, files)
            with backup.open_backup(path, files) as opened:
                candidates.append(backup_candidate(part.source, opened.origin, opened))
        else:
            machine = load_source(folder, part, files).machine
            candidates.append(candidate(part.source, part.cluster_id, part.index, part.term, machine))
    if assemble(candidates, accept_lost=True)[0].shards != manifest.shards:
        raise RaftKVError(f"{join(folder, MANIFEST)} does not match its sources: one of them was replaced")


class _Sources:
    """Describes sources for a manifest in ``folder``. Raises RaftKVError.

    Archives whose point is not an index go back to the latest consistent cut, if their replay has passed one within
    LOOKBACK_MS. It starts from a base that is ``lookback_ms`` before the point.
    """

    def __init__(
        self, folder: str, sources: Sequence[str], files: Files, numbers: Sequence[int], lookback_ms: int
    ) -> None:
        self._folder, self._files, self._lookback_ms = folder, files, lookback_ms
        self.has_archive = False
        self.warnings: list[str] = []
        self.lowered: dict[int, int] = {}
        self.candidates: list[Candidate] = []
        found = list(self._load_all(sources, numbers))
        # A shard's other sources are fallbacks.
        newest = {item.part.number: trace for _, item, trace in sorted(found, key=lambda row: row[1].position)}
        cut = latest_consistent(newest) or {number: trace.stretches[-1] for number, trace in newest.items()}
        self.stamps = {number: stretch.stamp_ms for number, stretch in cut.items()}
        for path, item, trace in found:
            number, index, stretch = item.part.number, item.part.index, cut[item.part.number]
            if trace is not newest[number] or stretch.position == index:
                self.candidates.append(item)
                continue
            self.lowered[number] = stretch.next_ms - 1
            self.warnings.append(
                f"shard {number} goes back from entry {index} to {stretch.position} ({format_timestamp(stretch.stamp_ms)}), "
                "so that no transaction or move is cut in half"
            )
            earlier = self._candidate(path, load_point(f"{path}@{stretch.position}", files, newest_run=True))
            if earlier is not None:
                self.candidates.append(earlier)

    def _load_all(self, sources: Sequence[str], numbers: Sequence[int]) -> Iterator[tuple[str, Candidate, Trace]]:
        live = {0}
        for source, expected in zip_longest(sources, numbers):
            if numbers and expected not in live:
                continue
            path, point, trace = self._load(source)
            if expected == 0:
                if point.machine.shards.number is None:
                    raise RaftKVError("the cluster is not sharded at that point; pass --peers instead of --shard")
                live = {shard.number for shard in point.machine.shards.directory.live_shards}
            if (item := self._candidate(path, point)) is not None:
                yield path, item, trace
            del point  # or two shards would be in memory at once

    def _load(self, source: str) -> tuple[str, RestoredState, Trace]:
        """Return the path of a source, its state, and the points that it may go back to."""
        files, trace = self._files, Trace()
        path, target = split_source(source, files)
        if target.index is not None or not is_archive(path, files):
            point = load_point(source, files)
            trace.observe(point.machine, point.index, 0)
            return path, point, trace
        self.has_archive = True
        if target.stamp_ms is None:
            with translate_errors(path):
                target = RestoreTarget(stamp_ms=restorable(path, files).find()[-1].last_stamp_ms)
        observe = partial(trace.observe, since_ms=(target.stamp_ms or 0) - LOOKBACK_MS)
        return path, from_archive(path, target, files, observe=observe, lookback_ms=self._lookback_ms), trace

    def _candidate(self, path: str, point: RestoredState) -> Candidate | None:
        self.warnings += point.warnings
        name = relative(path, self._folder)
        if is_archive(path, self._files):
            if point.machine.shards.number is None:
                self.warnings.append(f"{path} is left out: its group was not a shard at entry {point.index}")
                return None
            name += f"@{point.index}"
        return candidate(name, point.cluster_id, point.index, point.term, point.machine)
