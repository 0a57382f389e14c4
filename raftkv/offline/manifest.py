"""The manifest of a sharded backup: one source of data for each shard, and the one owner of each slot.

The sources need not be from one instant, so a slot that moved in between can be in two of them or in none. The copy with
the highest epoch is the newest, and wins. A slot that was given away but not yet taken belongs to the target if that has
staged all its keys. A slot without any copy is an error.

A shard may have older sources besides its newest. These *fallbacks* supply the slots of which no newer copy is left.

The manifest also lists the prepared parts that a restore commits (:mod:`raftkv.offline.cuts`), so that a node needs no
other shard's source.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from itertools import groupby
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
from msgspec import UNSET, Struct, UnsetType
from msgspec.structs import replace

from persistence.directory import write_file
from persistence.files import Files, OsFiles, join, read_file
from persistence.storage import is_directory, parent_of
from raftkv.errors import InvariantError, RaftKVError
from raftkv.machine.machine import StateMachine
from raftkv.machine.shards.directory import Natural, ShardNumber, Slot
from raftkv.machine.shards.state import ShardState
from raftkv.offline.backup import BackupHeader, translate_errors
from raftkv.offline.checked_json import CHECKSUM_FIELD, encode_checked, encode_indented, has_valid_checksum
from raftkv.offline.cuts import Conflict, Progress, conflicts, parts_to_commit, progress_of
from raftkv.offline.state import shard_state_of
from raftkv.store.slots import SLOTS

MANIFEST: Final = "manifest.json"
SHARD_FILE: Final = re.compile(r"shard-\d+\.backup", re.ASCII)
FORMAT_VERSION: Final = 4
"""Only a manifest with ``eventual_ms`` or ``commit_times`` needs it."""
_CHECKSUM_VERSION: Final = 3
_RANGES_SHOWN: Final = 5


class Part(Struct, frozen=True):
    """One shard of a manifest."""

    number: ShardNumber
    source: str
    """A backup, a stopped node's directory or ``ARCHIVE@index``, relative to the manifest."""
    cluster_id: str
    index: Natural
    term: Natural
    slots: tuple[tuple[Slot, Slot], ...] = ()
    """The ranges that the shard owns after a restore, as (first, last)."""
    takes_from: tuple[ShardNumber, ...] = ()
    """The shards whose staged keys a restore installs."""
    fallbacks: tuple[Part, ...] | UnsetType = UNSET
    """Older sources of this shard, each with those of the ``slots`` that a restore takes from it."""
    commits: tuple[str, ...] | UnsetType = UNSET
    """The transactions whose prepared parts a restore commits. It aborts the others."""
    commit_times: tuple[tuple[str, tuple[Natural, Natural]], ...] | UnsetType = UNSET
    """When history shows those parts."""

    @property
    def older(self) -> tuple[Part, ...]:
        """The fallbacks, if there are any."""
        return () if isinstance(self.fallbacks, UnsetType) else self.fallbacks


class Manifest(Struct, frozen=True, omit_defaults=True):
    """The content of ``manifest.json``."""

    format: int
    shards: tuple[Part, ...]
    eventual_ms: Natural = 0
    """The time for the eventual databases of sources that are archives, or 0 for that of each one's entry."""


class _Format(Struct):
    format: int


class Candidate(NamedTuple):
    """A source for a manifest. Its part has no slots yet."""

    part: Part
    state: ShardState
    progress: Progress

    @property
    def position(self) -> tuple[int, int, int]:
        """Sorts sources by shard, and those of one shard oldest first."""
        return self.part.number, self.state.directory.recoveries(self.part.number), self.part.index


class OwnershipError(RaftKVError):
    """The sources do not give every slot exactly one owner."""


def candidate(source: str, cluster_id: str, index: int, term: int, machine: StateMachine) -> Candidate:
    """Describe a source. Raises RaftKVError if it is not from a shard."""
    state = machine.shards
    if state.number is None:
        raise RaftKVError(f"{source} is not from a shard, or from before its cluster became one")
    empty = StateMachine.for_replay()  # so that the source's keys can be freed
    empty.shards.restore(state.packed(), empty.keyspace)
    return Candidate(Part(state.number, source, cluster_id, index, term), empty.shards, progress_of(machine))


def backup_candidate(name: str, origin: BackupHeader, content: Iterable[bytes]) -> Candidate:
    """Describe a backup file from the start of its snapshot's content. Raises RaftKVError."""
    try:
        machine = shard_state_of(content)
    except InvariantError as error:
        raise RaftKVError(f"{name}: {error.message}") from error
    return candidate(name, origin.cluster_id, origin.index, origin.term, machine)


def assemble(candidates: Sequence[Candidate], *, accept_lost: bool = False) -> tuple[Manifest, list[int]]:
    """Give each slot one owner. Return the manifest and the slots that no source holds, which go to shard 0 empty.

    Raises OwnershipError if there are such slots, unless ``accept_lost`` is set, and RaftKVError if the sources do not
    belong together.
    """
    ordered = sorted(candidates, key=lambda item: item.position)
    newest = {item.part.number: at for at, item in enumerate(ordered)}
    points = {item.position for item in ordered}
    if len(points) < len(ordered) or 0 not in newest or len({item.state.directory.id for item in ordered}) > 1:
        found = ", ".join(f"{part.source} is shard {part.number} at entry {part.index}" for part, *_ in candidates)
        raise RaftKVError(
            "one source is needed for each shard of one cluster, including shard 0, and further ones must be older; "
            f"{found}"
        )
    claims = [
        (item.epoch, at, item.first, item.last)
        for at, (part, state, _) in enumerate(ordered)
        for item in state.map.ranges()
        if item.shard == part.number
    ]
    takes: list[set[int]] = [set() for _ in ordered]
    for part, state, _ in ordered:
        move = state.outgoing
        if move is not None and move.phase == "given" and (at := newest.get(move.target)) is not None:
            staged = ordered[at].state.incoming.get(part.number)
            if staged is not None and (staged.move, len(staged.parts)) == (move.id, move.parts):
                claims.append((move.epoch, at, move.first, move.last))
                takes[at].add(part.number)
    numbers = [item.part.number for item in ordered]
    holders = _newest_claims(claims, numbers)
    lost = [slot for slot, holder in enumerate(holders) if holder is None]
    if lost and not accept_lost:
        named = sorted({item.state.map.owner(slot) for item in ordered for slot in lost} - newest.keys())
        reason = f"shard {named[0]} has no source" if named else "they moved between the points of two sources"
        raise OwnershipError(f"no source holds the slots {format_slots(lost)}: {reason}")
    owners = [0 if holder is None else numbers[holder] for holder in holders]
    fallbacks = [
        replace(item.part, slots=_runs(slot for slot, holder in enumerate(holders) if holder == at))
        for at, item in enumerate(ordered)
        if at != newest[item.part.number]
    ]
    cut = _cut(candidates)
    parts = [
        replace(
            ordered[at].part,
            slots=_runs(slot for slot, owner in enumerate(owners) if owner == number),
            takes_from=tuple(sorted(takes[at])),
            fallbacks=tuple(part for part in fallbacks if part.number == number) or UNSET,
            commits=tuple(map(str, parts_to_commit(cut, number))) or UNSET,
            commit_times=tuple((str(name), at) for name, at in parts_to_commit(cut, number).items() if at) or UNSET,
        )
        for number, at in newest.items()
    ]
    return Manifest(
        FORMAT_VERSION if any(part.commit_times for part in parts) else _CHECKSUM_VERSION, tuple(parts)
    ), lost


def _cut(candidates: Sequence[Candidate]) -> dict[int, Progress]:
    return {item.part.number: item.progress for item in sorted(candidates, key=lambda item: item.position)}


def inconsistencies(candidates: Sequence[Candidate]) -> list[Conflict]:
    """Return why the newest sources of the shards are not a consistent cut, if they are not."""
    return [*conflicts(_cut(candidates))]


def _newest_claims(claims: list[tuple[int, int, int, int]], numbers: list[int]) -> list[int | None]:
    """Return the source of each slot. A claim is (epoch, source, first, last), and ``numbers`` has each source's shard."""
    holders: list[int | None] = [None] * SLOTS
    epochs = [-1] * SLOTS
    for epoch, source, first, last in sorted(claims):
        for slot in range(first, last + 1):
            if epochs[slot] == epoch and (other := numbers[holders[slot] or 0]) != numbers[source]:
                raise RaftKVError(
                    f"shards {other} and {numbers[source]} both own slot {slot} at epoch {epoch}: the sources have "
                    "different histories"
                )
            holders[slot], epochs[slot] = source, epoch
    return holders


def slots_of(part: Part) -> list[int]:
    """Return the slots of a part, in order."""
    return [slot for first, last in part.slots for slot in range(first, last + 1)]


def _runs(slots: Iterable[int]) -> tuple[tuple[int, int], ...]:
    runs = ([slot for _, slot in run] for _, run in groupby(enumerate(slots), lambda pair: pair[1] - pair[0]))
    return tuple((run[0], run[-1]) for run in runs)


def format_slots(slots: Iterable[int]) -> str:
    """Format ascending slots as their first few ranges."""
    runs = [str(first) if first == last else f"{first}-{last}" for first, last in _runs(slots)]
    more = f" and {len(runs) - _RANGES_SHOWN} more ranges" if len(runs) > _RANGES_SHOWN else ""
    return ", ".join(runs[:_RANGES_SHOWN]) + more


# ---------------------------------------------------------------- the file
def shard_file(number: int) -> str:
    """Return the name of a shard's file in a backup that was taken from the running cluster."""
    return f"shard-{number}.backup"


def is_sharded_backup(path: str, files: Files) -> bool:
    """Return whether ``path`` is a directory with a manifest. Raises RaftKVError if it cannot be accessed."""
    with translate_errors(path):
        return is_directory(path, files) and files.exists(join(path, MANIFEST))


def encode_manifest(manifest: Manifest) -> bytes:
    """Return the content of the file."""
    return encode_indented(manifest) + b"\n" if manifest.format < _CHECKSUM_VERSION else encode_checked(manifest)


def write_manifest(directory: str | Path, manifest: Manifest, files: Files | None = None) -> None:
    """Write the manifest atomically, which completes the backup in ``directory``. Raises RaftKVError."""
    files, directory = files or OsFiles(), str(directory)
    with translate_errors(directory):
        write_file(directory, MANIFEST, encode_manifest(manifest), files)
        files.fsync_dir(parent_of(directory))


def read_manifest(path: str | Path, files: Files | None = None) -> Manifest:
    """Read a manifest file, and check its checksum and that each slot has one owner. Raises RaftKVError."""
    with translate_errors(str(path)):
        return decode_manifest(read_file(str(path), files or OsFiles()), str(path))


def decode_manifest(data: bytes, path: str) -> Manifest:
    """Like :func:`read_manifest`, for the content of the file."""
    try:
        if (found := msgspec.json.decode(data, type=_Format).format) not in range(1, FORMAT_VERSION + 1):
            raise RaftKVError(f"{path} has format {found}, this release reads up to {FORMAT_VERSION}: upgrade it")
        has_checksum = CHECKSUM_FIELD in data  # the format number itself may be damaged
        if (has_checksum or found >= _CHECKSUM_VERSION) and not has_valid_checksum(data):
            raise RaftKVError(
                f"{path} is damaged: its checksum does not match. Use another copy, or pass its sources to raftkv "
                "backup combine"
            )
        manifest = msgspec.json.decode(data, type=Manifest)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise RaftKVError(f"{path} is damaged: {error}") from None
    numbers = [part.number for part in manifest.shards]
    end = 0
    for first, last in sorted(span for part in manifest.shards for span in part.slots):
        end = last + 1 if first == end <= last else -1
    if end != SLOTS or 0 not in numbers or len(set(numbers)) < len(numbers):
        raise RaftKVError(f"{path} is damaged: it does not list each shard once, and one owner for each slot")
    for part in manifest.shards:
        if any(item.number != part.number or not {*slots_of(item)} <= {*slots_of(part)} for item in part.older):
            raise RaftKVError(f"{path} is damaged: a fallback does not belong to shard {part.number}")
    return manifest
