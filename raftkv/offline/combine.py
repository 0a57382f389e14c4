"""Joins one source for each shard into a sharded backup, at points that fit together."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import zip_longest
from typing import Final

from persistence.directory import IDENTITY
from persistence.files import Files, join
from persistence.storage import is_directory, relative, resolve
from raftkv.errors import RaftKVError
from raftkv.offline import backup
from raftkv.offline.backup import format_timestamp, translate_errors
from raftkv.offline.cuts import Timeline, latest_consistent
from raftkv.offline.manifest import (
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
from raftkv.offline.points import RestoredState, from_archive_observed, load_point, split_source
from raftkv.offline.restore_shard import load_source

LOOKBACK_MS: Final = 60_000
"""How far the point of an archive may be lowered."""


class UnfitSourcesError(RaftKVError):
    """The sources lose slots, or cut transactions in half."""

    def __init__(self, problem: str, remedy: str) -> None:
        super().__init__(f"{problem}. {remedy}")
        self.problem = problem


def combine(
    folder: str,
    sources: Sequence[str],
    files: Files,
    warn: Callable[[str], None],
    *,
    accept_lost: bool = False,
    accept_partial: bool = False,
    numbers: Sequence[int] = (),
) -> Manifest:
    """Return a manifest for ``folder`` that refers to existing sources. Raises RaftKVError.

    If ``numbers`` gives the shard of each source, starting with 0, those that did not exist at its point are left out.
    """
    candidates = _load_candidates(folder, sources, files, warn, numbers)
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
    if not accept_partial and (partial := [str(item) for item in found if item.transactions]):
        raise UnfitSourcesError(
            f"the sources hold parts of transactions that cannot be finished: {'; '.join(partial)}",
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
    return manifest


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


def _load_candidates(
    folder: str, sources: Sequence[str], files: Files, warn: Callable[[str], None], numbers: Sequence[int]
) -> list[Candidate]:
    """Describe sources for a manifest in ``folder``. Raises RaftKVError.

    Archives whose point is not an index go back to the latest consistent cut, if there is one within LOOKBACK_MS.
    """
    found: list[tuple[str, Candidate, Timeline]] = []
    live = {0}
    for source, expected in zip_longest(sources, numbers):
        if numbers and expected not in live:
            continue
        path, point, timeline = _load(source, files)
        if expected == 0:
            if point.machine.shards.number is None:
                raise RaftKVError("the cluster is not sharded at that point; pass --peers instead of --shard")
            live = {shard.number for shard in point.machine.shards.directory.live_shards}
        if point.note:
            warn(point.note)
        if (item := _candidate(folder, path, point, files, warn)) is not None:
            found.append((path, item, timeline))
    # A shard's other sources are fallbacks.
    newest = {item.part.number: timeline for _, item, timeline in sorted(found, key=lambda row: row[1].part.index)}
    cut = latest_consistent(newest) or {}
    candidates: list[Candidate | None] = []
    for path, item, timeline in found:
        number, index = item.part.number, item.part.index
        if (stretch := cut.get(number)) is None or timeline is not newest[number] or stretch.position == index:
            candidates.append(item)
            continue
        warn(
            f"shard {number} goes back from entry {index} to {stretch.position} ({format_timestamp(stretch.stamp_ms)}), "
            "so that no transaction or move is cut in half"
        )
        candidates.append(_candidate(folder, path, load_point(f"{path}@{stretch.position}", files), files, warn))
    return [item for item in candidates if item is not None]


def _load(source: str, files: Files) -> tuple[str, RestoredState, Timeline]:
    """Return the path of a source, its state, and the points that it may go back to."""
    path, target = split_source(source, files)
    timeline = Timeline()
    if _is_archive(path, files) and target.index is None:
        return path, from_archive_observed(path, target, LOOKBACK_MS, timeline.observe, files), timeline
    point = load_point(source, files)
    timeline.observe(point.machine, point.index, 0)
    return path, point, timeline


def _is_archive(path: str, files: Files) -> bool:
    with translate_errors(path):
        return is_directory(path, files) and not {IDENTITY, MANIFEST} & set(files.listdir(path))


def _candidate(
    folder: str, path: str, point: RestoredState, files: Files, warn: Callable[[str], None]
) -> Candidate | None:
    name = relative(path, folder)
    if _is_archive(path, files):
        if point.machine.shards.number is None:
            warn(f"{path} is left out: its group was not a shard at entry {point.index}")
            return None
        name += f"@{point.index}"
    return candidate(name, point.cluster_id, point.index, point.term, point.machine)
