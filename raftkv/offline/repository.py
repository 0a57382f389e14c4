"""The layout of a prefix in ``backup_to`` or a shared ``archive_dir``, which all nodes of a cluster write to.

::

    PREFIX/<cluster id>_<incarnation>/          one Raft group: an unsharded cluster, or a shard
        group.json                              which cluster it belongs to (Group)
        log/                                    its shared archive (persistence.shared_archive)
        backups/<number>-<time>.backup          a scheduled backup of an unsharded cluster
        backups/<number>-<time>/                one of all shards, below shard 0 (raftkv.offline.manifest)
        backups/<number>-<time>.json            written once that backup is verified (Record)
        claims/<epoch>-<role>.json              which history a leader writes here, and how far it has come (Claim)
        restore-test.json                       the last restore test that passed (PassedTest)
    PREFIX/<cluster id>_<incarnation>_<timeline>/   the same, for a history that has forked from that one

A cluster that is restored or founded again is a new incarnation, so it never touches the files of its predecessor.
Each directory holds one history (:mod:`raftkv.backups.timeline`), and needs no other to be restored. The shards of a
cluster have the same timeline ID.
"""

from __future__ import annotations

import re
from typing import Annotated, Final, NamedTuple, TypeVar

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

from persistence.backup import SUFFIX
from persistence.directory import write_file
from persistence.files import Files, join, read_file
from persistence.storage import Storage
from raftkv.errors import RaftKVError
from raftkv.machine.lineage import Epoch
from raftkv.offline.checked_json import encode_checked, has_valid_checksum

FORMAT_VERSION: Final = 2
FIRST_FORMAT: Final = 1
"""The format of records and of a first timeline's group, which members of release 0.2.0 must be able to read."""
CLAIMS: Final = "claims"
PASSED_TEST: Final = "restore-test.json"
GROUP: Final = "group.json"
LOG: Final = "log"
BACKUPS: Final = "backups"
RECORD_SUFFIX: Final = ".json"
BACKUP_NAME: Final = re.compile(r"(\d{8,19})-\d{8}T\d{6}Z", re.ASCII)
_CLAIM_NAME: Final = re.compile(r"\w+-[a-z]+\.json", re.ASCII)


class Group(Struct, frozen=True):
    """The content of ``group.json``."""

    format: int
    cluster_id: str
    incarnation: str
    started_ms: int
    """When the group first wrote to the prefix."""
    shard: int | None = None
    directory_id: str = ""
    """Identifies the sharded cluster."""
    timeline: str = ""
    """Empty for the first timeline, which does not use the next three fields."""
    parent: str = ""
    """The timeline that this one has left."""
    fork_index: int = 0
    """The last entry that both have, or 0 if that is unknown."""
    fork_ms: int = 0
    """Since when this history has run apart from its parent."""
    encrypted: bool = False
    """Whether a node with recipients has written here. One without them then must not."""
    claimed_after: int = 0
    """Unless it is 0, every later entry was stored under a claim."""
    founded_empty: bool = False
    """Whether the group is known not to come from a restore or a recovery."""

    @property
    def name(self) -> str:
        return group_name(self.cluster_id, self.incarnation, self.timeline)

    def is_named(self, name: str) -> bool:
        """Return whether a key of :attr:`Record.indexes` means this group."""
        return name in {self.name, group_name(self.cluster_id, "", self.timeline)}


class Progress(Struct, frozen=True, order=True):
    """Tells an idle archive from one that is no longer written, or that has lost its last files."""

    index: int = 0
    """The archive has reached this entry."""
    complete_ms: int = 0
    """A time at which a leader with a quorum had no later entry, or 0."""


class Claim(Struct, frozen=True):
    """Says that the leader of the last of ``epochs`` may have written its history up to entry ``index``."""

    format: int
    epochs: Annotated[tuple[Epoch, ...], Meta(min_length=1)]
    index: int
    progress: Progress
    seen_ms: int = 0
    """A time at which that leader was running, or 0."""


class CopyProgress(Struct, frozen=True):
    """Says how far a node has archived its log of eventual databases (:mod:`raftkv.offline.eventual_archive`)."""

    format: int
    node_id: str
    index: int
    reached_ms: int = 0
    """The copy has all that the node had at this time. It is 0 while the copy is being begun or deleted."""
    complete_ms: int = 0
    """It has every member's writes up to this time."""
    members: dict[str, int] = {}
    """That time for each member."""
    raft: Progress = Progress()
    """Shows that the Raft log was idle meanwhile, which a node's own archive does not record otherwise."""


class PassedTest(Struct, frozen=True):
    """Says that the archive was restored to entry ``index``, and gave the leader's digest."""

    format: int
    index: int
    finished_ms: int


class Record(Struct, frozen=True, omit_defaults=True):
    """Says that a scheduled backup is stored and verified."""

    format: int
    name: str
    sharded: bool
    started_ms: int
    finished_ms: int
    stamp_ms: int
    """The backup holds no entry with a later timestamp."""
    keys: int
    size_bytes: int
    indexes: dict[str, int]
    """The last entry of each group, by the group's name. That lacks the incarnation if shard 0 did not know it yet."""
    omissions: tuple[str, ...] = ()
    """Why the backup is incomplete, if it is. Release 0.2.0 neither writes nor reads this."""

    @property
    def number(self) -> int:
        return int(self.name.partition("-")[0])


class ScheduledBackup(NamedTuple):
    """A verified backup. ``path`` is its file, or the directory with its manifest."""

    path: str
    record: Record


T = TypeVar("T", Group, Record, Claim, CopyProgress, PassedTest)


class _Format(Struct):
    format: int


class DamagedError(RaftKVError):
    """A file of the repository does not match its checksum."""


def group_name(cluster_id: str, incarnation: str, timeline: str = "") -> str:
    return f"{cluster_id}_{incarnation}" + (f"_{timeline}" if timeline else "")


def decode(data: bytes, kind: type[T], path: str) -> T:
    """Decode one of the JSON files. Raises RaftKVError."""
    try:
        if has_valid_checksum(data):
            if not FIRST_FORMAT <= (found := msgspec.json.decode(data, type=_Format).format) <= FORMAT_VERSION:
                raise RaftKVError(f"{path} has format {found}, this release reads up to {FORMAT_VERSION}: upgrade it")
            return msgspec.json.decode(data, type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError):
        pass
    raise DamagedError(f"{path} is damaged: its checksum does not match. Name a backup or a log directory instead")


def is_damaged(path: str, kind: type[T], files: Files) -> bool:
    """Return whether one of the JSON files exists and is damaged."""
    try:
        decode(read_file(path, files), kind, path)
    except (DamagedError, FileNotFoundError) as error:
        return isinstance(error, DamagedError)
    return False


def read_group(folder: str, files: Files) -> Group | None:
    """Return the group that writes to ``folder``, if one does. Raises RaftKVError, StorageError and OSError."""
    try:
        return decode(read_file(join(folder, GROUP), files), Group, join(folder, GROUP))
    except (FileNotFoundError, NotADirectoryError):
        return None


def register(prefix: str, group: Group, storage: Storage, *, has_claimed: bool = False) -> str:
    """Create or update the directory of ``group``, and return its path. A group that was a shard, or encrypted,
    stays so.
    """
    folder = join(prefix, group.name)
    storage.names(folder)  # fails for a missing bucket, which some stores would create at the first write
    try:
        known = read_group(folder, storage)
    except DamagedError:
        known = None
    if known is not None:
        group = replace(
            known if group.shard is None else group,
            started_ms=known.started_ms,
            founded_empty=known.founded_empty,
            encrypted=known.encrypted or group.encrypted,
            claimed_after=known.claimed_after or (group.claimed_after if has_claimed else 0),
        )
    if group != known:
        storage.make_dir(prefix)
        storage.make_dir(folder)
        write_file(folder, GROUP, encode_checked(group), storage.unencrypted())
    return folder


def claims(folder: str, storage: Storage) -> dict[str, Claim | None]:
    """Return the current claims in a group's directory by file name, with None for a damaged one."""
    found: dict[str, Claim | None] = {}
    gone: set[str] = set()
    while True:
        names = set(filter(_CLAIM_NAME.fullmatch, storage.names(join(folder, CLAIMS)))) - gone
        for name in sorted(names):
            storage.forget(path := join(join(folder, CLAIMS), name))
            try:
                found[name] = decode(read_file(path, storage), Claim, path)
            except DamagedError:
                found[name] = None
            except FileNotFoundError:
                gone.add(name)
        if not names & gone:  # otherwise the listing may lack the claim that has replaced it
            return found


def progress(folder: str, storage: Storage) -> Progress:
    """Return how far a group's archive is known to have come. Nothing is known below cluster version 11."""
    return max((claim.progress for claim in claims(folder, storage).values() if claim), default=Progress())


def backup_path(folder: str, name: str, *, sharded: bool) -> str:
    return join(join(folder, BACKUPS), name + ("" if sharded else SUFFIX))


def scheduled_backups(folder: str, storage: Storage) -> list[ScheduledBackup]:
    """Return the verified backups in a group's directory, oldest first. One with a damaged record is left out."""
    found, backups = [], join(folder, BACKUPS)
    for file in storage.names(backups):
        name = file.removesuffix(RECORD_SUFFIX)
        if name != file and BACKUP_NAME.fullmatch(name):
            try:
                record = decode(read_file(join(backups, file), storage), Record, join(backups, file))
            except (DamagedError, FileNotFoundError):
                continue
            if record.name == name:
                found.append(ScheduledBackup(backup_path(folder, name, sharded=record.sharded), record))
    return sorted(found, key=lambda item: (item.record.number, item.record.name))
