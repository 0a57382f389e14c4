"""The work of ``raftkv backup`` on a sharded cluster, whose backup is a directory with a manifest."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Any, Final

import msgspec

from raftkv.admin.endpoint import Endpoint
from raftkv.admin.shard_hold import ShardHold, naming_shard, shard_endpoints
from raftkv.errors import RaftKVError
from raftkv.offline import backup as files
from raftkv.offline.combine import load_candidates
from raftkv.offline.manifest import (
    MANIFEST,
    Manifest,
    OwnershipError,
    Part,
    assemble,
    backup_candidate,
    candidate,
    format_slots,
    inconsistencies,
    read_manifest,
    slots_of,
    write_manifest,
)
from raftkv.offline.restore_shard import load_source

ATTEMPTS: Final = 3
"""A slot can move or a transaction commit despite the hold, as after a change of leader. The backup is then repeated."""

_STALE_REMEDY: Final = "leave out --stale, or run RAFT.SNAPSHOT on the leader of each shard while nothing spans shards"


class InconsistentError(RaftKVError):
    """The sources do not form a consistent cut."""


@contextmanager
def _new_directory(folder: Path) -> Iterator[None]:
    """Create a directory, and remove it again if the block fails."""
    with files.translate_errors(str(folder)):
        if folder.exists():
            raise RaftKVError(f"{folder} exists; nothing was written. Choose another name, or remove it")
        folder.mkdir(0o700)
    try:
        yield
    except BaseException:
        shutil.rmtree(folder, ignore_errors=True)
        raise


def take(endpoint: Endpoint, folder: Path, save: Callable[[Endpoint, Path], object], *, hold: bool) -> Manifest:
    """Back up every shard with ``save``, and write the manifest. Raises RaftKVError or OSError."""
    attempt = 1
    while True:
        try:
            with _new_directory(folder):
                return _take_once(shard_endpoints(endpoint), folder, save, hold=hold)
        except (OwnershipError, InconsistentError) as error:
            if attempt == ATTEMPTS or not hold:
                remedy = "try again" if hold else _STALE_REMEDY
                raise RaftKVError(f"{error.message}. Nothing was written; {remedy}") from None
        attempt += 1


def _take_once(
    shards: dict[int, Endpoint], folder: Path, save: Callable[[Endpoint, Path], object], *, hold: bool
) -> Manifest:
    names = {number: f"shard-{number}.backup" for number in shards}

    def copy(number: int) -> None:
        with naming_shard(number):
            save(shards[number], folder / names[number])

    # Transactions wait until their shards have started a snapshot, so all start at once.
    with ShardHold(shards) if hold else nullcontext() as held, ThreadPoolExecutor(len(shards)) as threads:
        if held is not None:
            held.pause_transactions()  # after a refusal, the snapshots may still fit together
        list(threads.map(copy, shards))
    candidates = [backup_candidate(folder, name) for name in names.values()]
    manifest, _ = assemble(candidates)
    if found := inconsistencies(candidates):
        raise InconsistentError(f"the shards' snapshots do not fit together: {found[0]}")
    write_manifest(folder, manifest)
    return manifest


def combine(
    folder: Path, sources: Sequence[str], warn: Callable[[str], None], *, accept_lost: bool, accept_partial: bool
) -> Manifest:
    """Write a manifest that refers to existing sources, at least one for each shard. Raises RaftKVError."""
    with _new_directory(folder):
        candidates = load_candidates(folder, sources, warn)
        try:
            manifest, lost = assemble(candidates, accept_lost=accept_lost)
        except OwnershipError as error:
            raise RaftKVError(
                f"{error.message}. Give a source for every shard, from a time when these slots had not yet left their "
                "old shard or had reached the new one, or add an older backup of their old shard; "
                "--accept-lost-slots restores them without keys"
            ) from None
        found = inconsistencies(candidates)
        if not accept_partial and (partial := [str(item) for item in found if item.transactions]):
            raise RaftKVError(
                f"the sources hold parts of transactions that cannot be finished: {'; '.join(partial)}. Give sources "
                "from one time, such as ARCHIVE@TIME for each shard; --accept-partial-transactions restores them as "
                "they are"
            )
        for conflict in found:
            warn(f"{conflict}; transactions across shards since then may be restored in part")
        if lost:
            warn(f"the slots {format_slots(lost)} will be empty: no source holds them")
        for part in (item for shard in manifest.shards for item in shard.older if item.slots):
            warn(
                f"the slots {format_slots(slots_of(part))} come from {part.source}; their later writes are lost, including their parts of transactions"
            )
        write_manifest(folder, manifest)
    return manifest


def _sources(manifest: Manifest) -> list[Part]:
    return [part for shard in manifest.shards for part in (shard, *shard.older)]


def inspect(folder: Path, *, verify: bool) -> Manifest:
    """Read a manifest and, with ``verify``, all its sources. Raises RaftKVError."""
    manifest = read_manifest(folder / MANIFEST)
    if verify:
        candidates = []
        for part in _sources(manifest):
            if (folder / part.source).is_file():
                files.verify(str(folder / part.source))
                candidates.append(backup_candidate(folder, part.source))
            else:
                machine = load_source(folder, part).machine
                candidates.append(candidate(part.source, part.cluster_id, part.index, part.term, machine))
        if assemble(candidates, accept_lost=True)[0].shards != manifest.shards:
            raise RaftKVError(f"{folder / MANIFEST} does not match its sources: one of them was replaced")
    return manifest


def fields(manifest: Manifest) -> dict[str, Any]:
    """Return a manifest as a dict for JSON output."""
    return dict(msgspec.to_builtins(manifest))


def describe(manifest: Manifest) -> str:
    """Format a manifest as human-readable text."""
    return "\n".join(
        f"shard {part.number}: {sum(last + 1 - first for first, last in part.slots):,} slots, cluster {part.cluster_id} "
        f"up to entry {part.index}, in {part.source}"
        + "".join(f"; {len(slots_of(item)):,} of them from {item.source}" for item in part.older)
        for part in manifest.shards
    )
