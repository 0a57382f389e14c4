"""Diagnoses a damaged data directory and moves its data aside, so that the node's peers can readmit it.

This runs automatically at startup (setting ``repair``) or through ``raftkv repair``. See
:mod:`raftkv.consensus.readmission` for the protocol between nodes, :mod:`persistence.directory` for the order of disk
operations, and docs/repair.md for the operator's guide.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final, Self

from persistence import inspect
from persistence.directory import DataDirectory, explain
from persistence.errors import DirectoryError, PersistenceError
from persistence.files import Files, OsFiles, join
from persistence.overlay import OverlayFiles
from persistence.records import ENTRY, Record
from persistence.snapshots import SnapshotInfo, SnapshotStore
from persistence.wal import Log
from raftkv.config_values import split_address
from raftkv.consensus.configuration import CONFIGURATION, Configuration, unwrap
from raftkv.consensus.soundness import UnsoundError, check_sound, sound_log
from raftkv.errors import InvariantError, RaftKVError

KEPT: Final = 2
"""The number of ``damaged-N`` directories kept. Older ones are deleted."""


@dataclass(frozen=True, slots=True)
class Damage:
    """One damaged location. ``offset`` is None if the whole file is affected or missing."""

    file: str
    offset: int | None
    reason: str


@dataclass(frozen=True, slots=True)
class KnownMember:
    """A member in the newest readable configuration, which may be out of date."""

    node_id: str
    address: str
    voter: bool


@dataclass(frozen=True, slots=True)
class Finding:
    """The diagnosis of a data directory: the damage found, and the data that is still readable."""

    path: str
    node_id: str
    cluster_id: str
    disk_id: str
    unsound: str
    """Why a node must not start on the directory as it is, or empty if it may."""
    damage: tuple[Damage, ...]
    entries: int
    """The number of valid entry records, including those after the damage and those later overwritten."""
    first_index: int
    last_index: int
    snapshot_index: int
    """The index of the newest valid snapshot, or 0 if there is none."""
    members: tuple[KnownMember, ...]
    addresses: dict[str, str]
    """The addresses of the other members, from all readable configurations."""

    @property
    def helpers(self) -> tuple[str, ...]:
        """The other voters, one of which must readmit this node."""
        return tuple(one.node_id for one in self.members if one.voter and one.node_id != self.node_id)


def examine(directory: DataDirectory, files: Files | None = None) -> Finding:
    """Diagnose a directory without modifying it. Raises UnknownVersionError for unsupported formats, or OSError."""
    layer = OverlayFiles(files or OsFiles())
    try:
        store = SnapshotStore(directory.snapshot_path, layer)
        newest = store.newest()
        unsound = ""
        damage: list[Damage] = []
        try:
            log = sound_log(directory, lambda: Log.open(directory.log_path, files=layer))
            check_sound(log, newest.index if newest else 0, store)
        except UnsoundError as error:
            unsound = str(error)
            damage.append(Damage(error.path, error.offset, error.reason))
        damage += (one for one in _gaps(directory.log_path, layer) if all(one.offset != it.offset for it in damage))
        damage += (Damage(join(store.directory, name), None, reason) for name, reason in store.damaged.items())
        return _finding(directory, unsound, damage, newest, layer)
    finally:
        layer.close()


def _gaps(log: str, files: Files) -> Iterator[Damage]:
    for segment in inspect.look(log, files).segments if _is_there(log, files) else ():
        if segment.needed:
            yield from (Damage(join(log, segment.name), gap.start, gap.reason) for gap in segment.gaps)


def _is_there(log: str, files: Files) -> bool:
    try:
        files.listdir(log)
    except FileNotFoundError:  # missing, or a link into an unmounted file system
        return False
    return True


def _finding(
    directory: DataDirectory, unsound: str, damage: list[Damage], newest: SnapshotInfo | None, files: Files
) -> Finding:
    found = [(newest.term, held) for held in (unwrap(newest.meta.extra)[0],) if held] if newest else []
    indices = []
    for record, body in _entries(directory.log_path, files):
        indices.append(record.entry_index)
        if body[:1] == bytes([CONFIGURATION]):
            with suppress(InvariantError):
                found.append((record.term, Configuration.decode(body, record.entry_index)))
    found.sort(key=lambda one: (one[0], one[1].index))
    latest = found[-1][1] if found else Configuration()
    own = directory.node_id
    return Finding(
        path=directory.path,
        node_id=own,
        cluster_id=directory.identity.cluster_id,
        disk_id=directory.disk_id,
        unsound=unsound,
        damage=tuple(damage),
        entries=len(indices),
        first_index=min(indices, default=0),
        last_index=max(indices, default=0),
        snapshot_index=newest.index if newest else 0,
        members=tuple(KnownMember(one.node_id, one.address, one.voter) for one in latest.members),
        addresses={
            one.node_id: one.address for _, held in found for one in held.members if one.address and one.node_id != own
        },
    )


def _entries(log: str, files: Files) -> Iterator[tuple[Record, bytes]]:
    if _is_there(log, files):
        for _, one, body in inspect.records(log, files):
            if isinstance(one, Record) and one.kind == ENTRY:
                yield one, body


def refuse_alone(finding: Finding, peers: Mapping[str, str]) -> None:
    """Raise RaftKVError if no other voter could restore the node's data. ``peers`` comes from the settings."""
    others = finding.helpers if finding.members else tuple(one for one in peers if one != finding.node_id)
    if not others:
        raise RaftKVError(
            f"{finding.unsound}. {finding.node_id} is the only voter according to the readable part of its log: no other node has the "
            "damaged data. Restore a backup (raftkv restore) or a copy of the directory, or continue with the intact data (raftkv "
            "recover, docs/recovery.md). Nothing was changed"
        )


def set_aside(directory: DataDirectory, finding: Finding, new_disk_id: str) -> str:
    """Move the node's data aside so that the node waits for readmission, and return the data's new path.

    Raises PersistenceError or OSError; then either nothing changed, or the next start or ``raftkv repair`` completes
    the move.
    """
    for one in (directory.log_path, directory.snapshot_path):
        if Path(one).is_mount():  # check first: a move of a mount point could never be completed
            raise DirectoryError(
                f"{finding.unsound}. {one} is a mount point, and cannot be set aside: unmount it, keep what is on it, and run "
                f"raftkv repair {directory.path}; then mount an empty file system there. Nothing was changed"
            )
    path = directory.set_aside(new_disk_id, json.dumps(asdict(finding), indent=1).encode())
    for old in directory.asides()[:-KEPT]:
        shutil.rmtree(old, ignore_errors=True)  # anything left over is deleted next time
    return path


class StoppedNode:
    """The locked data directory of a stopped node, with its diagnosis. A context manager."""

    def __init__(self, path: str, files: Files | None = None) -> None:
        """Lock and diagnose the directory, first completing any interrupted :func:`set_aside`.

        If a move was completed, ``aside_path`` is set and the repair is done. Raises RaftKVError if ``path`` is not a
        data directory, is in use, or cannot be accessed.
        """
        self.aside = ""
        self._path = path
        with self._explained():
            self._directory = DataDirectory.open_stopped(path, files)
            try:
                if self._directory.identity.aside:
                    self._directory.finish_setting_aside()
                    self.aside = self._directory.asides()[-1]
                self.finding = examine(self._directory, files)
            except BaseException:
                self._directory.close()
                raise

    def set_aside(self, new_disk_id: str) -> None:
        """Move the data aside and store its new path in ``aside_path``. Raises RaftKVError."""
        with self._explained():
            self.aside = set_aside(self._directory, self.finding, new_disk_id)

    @contextmanager
    def _explained(self) -> Iterator[None]:
        try:
            yield
        except PersistenceError as error:
            raise RaftKVError(str(error)) from error
        except OSError as error:
            raise RaftKVError(str(explain(error, self._path))) from error

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._directory.close()


def known_members(directory: DataDirectory) -> dict[str, str]:
    """Return the peers' addresses from the newest damage report, or an empty dict if it is unreadable."""
    found = {}
    with suppress(OSError, ValueError, TypeError, AttributeError, KeyError):
        for node_id, address in json.loads(directory.notes())["addresses"].items():
            split_address(address)
            found[str(node_id)] = str(address)
    return found
