"""Diagnoses a damaged data directory and moves its data aside, so that the node's peers can readmit it.

This runs automatically at startup (setting ``repair``) or through ``raftkv repair``. See
:mod:`raftkv.consensus.membership.readmission` for the protocol between nodes, :mod:`persistence.directory` for the order of disk
operations, and docs/runbooks/repair.md for the operator's guide.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final, Self

from persistence import inspect
from persistence.directory import DataDirectory, to_directory_error
from persistence.errors import DirectoryError, PersistenceError
from persistence.files import Files, OsFiles, join
from persistence.overlay import OverlayFiles
from persistence.records import ENTRY, Record
from persistence.snapshots import SnapshotInfo, SnapshotStore
from persistence.wal import Log
from raftkv.consensus.appends import DIVERGED
from raftkv.consensus.membership.configuration import CONFIGURATION, Configuration, unwrap
from raftkv.consensus.membership.incarnation import NO_ANCESTRY, Ancestry, shorten
from raftkv.consensus.repair.integrity import UnsoundError, check_intact, open_intact_log
from raftkv.errors import InvariantError, RaftKVError
from raftkv.util.setting_types import split_address

DAMAGED_DIRS_KEPT: Final = 2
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
class Diagnosis:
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
    ancestry: Ancestry = NO_ANCESTRY
    """The incarnation in the newest readable configuration, if that lists this disk."""

    @property
    def other_voters(self) -> tuple[str, ...]:
        """The other voters in the cluster. One of them must readmit this node after its damaged data is moved aside."""
        return tuple(member.node_id for member in self.members if member.voter and member.node_id != self.node_id)


def examine(directory: DataDirectory, files: Files | None = None) -> Diagnosis:
    """Diagnose a directory without modifying it. Raises UnknownVersionError for unsupported formats, or OSError."""
    with closing(OverlayFiles(files or OsFiles())) as overlay:
        store = SnapshotStore(directory.snapshot_path, overlay)
        newest = store.newest()
        unsound = ""
        damage: list[Damage] = []
        try:
            log = open_intact_log(directory, lambda: Log.open(directory.log_path, files=overlay))
            check_intact(log, newest.index if newest else 0, store)
        except UnsoundError as error:
            unsound = str(error)
            damage.append(Damage(error.path, error.offset, error.reason))
        damage += (gap for gap in _gaps(directory.log_path, overlay) if all(gap.offset != it.offset for it in damage))
        damage += (Damage(join(store.directory, name), None, reason) for name, reason in store.damaged.items())
        return _diagnosis(directory, unsound, damage, newest, overlay)


def _gaps(log: str, files: Files) -> Iterator[Damage]:
    for segment in inspect.look(log, files).segments if _directory_exists(log, files) else ():
        if segment.needed:
            yield from (Damage(join(log, segment.name), gap.start, gap.reason) for gap in segment.gaps)


def _directory_exists(log: str, files: Files) -> bool:
    try:
        files.listdir(log)
    except FileNotFoundError:  # missing, or a link into an unmounted file system
        return False
    return True


def _diagnosis(
    directory: DataDirectory, unsound: str, damage: list[Damage], newest: SnapshotInfo | None, files: Files
) -> Diagnosis:
    found = [(newest.term, held) for held in (unwrap(newest.meta.extra)[0],) if held] if newest else []
    indices = []
    for record, body in _entries(directory.log_path, files):
        indices.append(record.entry_index)
        if body[:1] == bytes([CONFIGURATION]):
            with suppress(InvariantError):
                found.append((record.term, Configuration.decode(body, record.entry_index)))
    found.sort(key=lambda item: (item[0], item[1].index))
    latest = found[-1][1] if found else Configuration()
    own = directory.node_id
    disks = [member.disk for member in latest.members]
    return Diagnosis(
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
        members=tuple(KnownMember(member.node_id, member.address, member.voter) for member in latest.members),
        addresses={
            member.node_id: member.address
            for _, held in found
            for member in held.members
            if member.address and member.node_id != own
        },
        ancestry=Ancestry(latest.incarnation, disks=shorten(disks)) if directory.disk_id in disks else NO_ANCESTRY,
    )


def _entries(log: str, files: Files) -> Iterator[tuple[Record, bytes]]:
    if _directory_exists(log, files):
        for _, item, body in inspect.records(log, files):
            if isinstance(item, Record) and item.kind == ENTRY:
                yield item, body


def require_other_voter(diagnosis: Diagnosis, peers: Mapping[str, str]) -> None:
    """Raise RaftKVError if no other voter could restore the node's data. ``peers`` comes from the settings."""
    others = diagnosis.other_voters if diagnosis.members else tuple(peer for peer in peers if peer != diagnosis.node_id)
    has_met_leader = any(item.reason == DIVERGED for item in diagnosis.damage)  # which an old copy may not list
    if not (others or has_met_leader):
        raise RaftKVError(
            f"{diagnosis.unsound}. {diagnosis.node_id} is the only voter according to the readable part of its log: no other node has the "
            "damaged data. Restore a backup (raftkv restore) or a copy of the directory, or continue with the intact data (raftkv "
            "recover, docs/runbooks/quorum-loss.md). Nothing was changed"
        )


def set_aside(directory: DataDirectory, diagnosis: Diagnosis, new_disk_id: str) -> str:
    """Move the node's damaged data aside, and return the data's new path. The node then starts empty and waits for its
    peers to readmit it.

    Raises PersistenceError or OSError. After such an error, either nothing has changed, or the next start or ``raftkv
    repair`` completes the move.
    """
    for item in (directory.log_path, directory.snapshot_path):
        if Path(item).is_mount():  # check first: a move of a mount point could never be completed
            raise DirectoryError(
                f"{diagnosis.unsound}. {item} is a mount point, and cannot be set aside: unmount it, keep what is on it, and run "
                f"raftkv repair {directory.path}; then mount an empty file system there. Nothing was changed"
            )
    path = directory.set_aside(new_disk_id, json.dumps(asdict(diagnosis), indent=1).encode())
    for old in directory.damaged_dirs()[:-DAMAGED_DIRS_KEPT]:
        shutil.rmtree(old, ignore_errors=True)  # anything left over is deleted next time
    return path


class StoppedNode:
    """The locked data directory of a stopped node, with its diagnosis. A context manager."""

    def __init__(self, path: str, files: Files | None = None) -> None:
        """Lock and diagnose the data directory at ``path``.

        If an earlier repair was interrupted while moving the damaged data aside, finish that move first. ``aside_path``
        is then set, and no further repair is needed. Raises RaftKVError if ``path`` is not a data directory, is in use,
        or cannot be accessed.
        """
        self.aside_path = ""
        self._path = path
        with self._translate_errors():
            self._directory = DataDirectory.open_stopped(path, files)
            try:
                if self._directory.identity.aside:
                    self._directory.finish_setting_aside()
                    self.aside_path = self._directory.damaged_dirs()[-1]
                self.diagnosis = examine(self._directory, files)
            except BaseException:
                self._directory.close()
                raise

    def set_aside(self, new_disk_id: str) -> None:
        """Move the node's damaged data aside, so that the node can rejoin empty under ``new_disk_id``.

        ``aside_path`` is set to the data's new location. Raises RaftKVError.
        """
        with self._translate_errors():
            self.aside_path = set_aside(self._directory, self.diagnosis, new_disk_id)

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except PersistenceError as error:
            raise RaftKVError(str(error)) from error
        except OSError as error:
            raise RaftKVError(str(to_directory_error(error, self._path))) from error

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._directory.close()


def former_ancestry(directory: DataDirectory) -> Ancestry:
    """Return the incarnation of the damaged data that was last moved aside, if its report is readable."""
    with suppress(OSError, ValueError, TypeError, KeyError):
        return Ancestry.decode(json.loads(directory.damage_report())["ancestry"])
    return NO_ANCESTRY


def known_members(directory: DataDirectory) -> dict[str, str]:
    """Return the peers' addresses by node id, from the report that was saved when damaged data was last moved aside.

    Return an empty dict if that report is unreadable.
    """
    found = {}
    with suppress(OSError, ValueError, TypeError, AttributeError, KeyError):
        for node_id, address in json.loads(directory.damage_report())["addresses"].items():
            split_address(address)
            found[str(node_id)] = str(address)
    return found
