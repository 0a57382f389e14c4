"""Chooses the points of the sources that ``raftkv backup combine`` joins into one sharded backup."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from raftkv.offline.backup import format_timestamp
from raftkv.offline.cuts import Timeline, latest_consistent
from raftkv.offline.manifest import Candidate, candidate, is_sharded_backup
from raftkv.offline.points import (
    NEWEST,
    RestoredState,
    from_archive_observed,
    is_data_directory,
    load_point,
    parse_point,
)

LOOKBACK_MS: Final = 60_000
"""How far the point of an archive may be lowered."""


def load_candidates(folder: Path, sources: Sequence[str], warn: Callable[[str], None]) -> list[Candidate]:
    """Describe sources for a manifest in ``folder``. Raises RaftKVError.

    Archives whose point is not an index go back to the latest consistent cut, if there is one within LOOKBACK_MS.
    """
    found: list[tuple[str, Candidate, Timeline]] = []
    for source in sources:
        path, point, timeline = _load(source)
        if point.note:
            warn(point.note)
        if (item := _candidate(folder, path, point, warn)) is not None:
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
        candidates.append(_candidate(folder, path, load_point(f"{path}@{stretch.position}"), warn))
    return [item for item in candidates if item is not None]


def _load(source: str) -> tuple[str, RestoredState, Timeline]:
    """Return the path of a source, its state, and the points that it may go back to."""
    path, target = (source, NEWEST) if Path(source).exists() else parse_point(source)
    timeline = Timeline()
    if _is_archive(path) and target.index is None:
        return path, from_archive_observed(path, target, LOOKBACK_MS, timeline.observe), timeline
    point = load_point(source)
    timeline.observe(point.machine, point.index, 0)
    return path, point, timeline


def _is_archive(path: str) -> bool:
    return Path(path).is_dir() and not is_data_directory(Path(path)) and not is_sharded_backup(Path(path))


def _candidate(folder: Path, path: str, point: RestoredState, warn: Callable[[str], None]) -> Candidate | None:
    name = os.path.relpath(Path(path).resolve(), folder.resolve())
    if _is_archive(path):
        if point.machine.shards.number is None:
            warn(f"{path} is left out: its group was not a shard at entry {point.index}")
            return None
        name += f"@{point.index}"
    return candidate(name, point.cluster_id, point.index, point.term, point.machine)
