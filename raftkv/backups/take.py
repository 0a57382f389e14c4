"""Writes a backup of a running cluster: one file, or for a sharded cluster a directory with a manifest."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from typing import Final

from persistence.backup import PART_SUFFIX, snapshot_content
from persistence.files import join
from persistence.s3 import is_url
from persistence.storage import Storage
from raftkv.admin.shard_hold import Connectable, ShardHold, naming_shard
from raftkv.backups.remote import RemoteSnapshot
from raftkv.errors import RaftKVError
from raftkv.offline import backup as files
from raftkv.offline.backup import BackupInfo, Read, translate_errors
from raftkv.offline.manifest import (
    MANIFEST,
    SHARD_FILE,
    Manifest,
    OwnershipError,
    assemble,
    backup_candidate,
    inconsistencies,
    shard_file,
    write_manifest,
)

ATTEMPTS: Final = 3
"""A slot can move or a transaction commit despite the hold, as after a change of leader. The backup is then repeated."""
TRANSFERS_MAX: Final = 2
"""How many shards are uploaded at once. It bounds the memory for their parts."""
KEEP_ALIVE_S: Final = 10.0
"""How often a shard that waits for its turn is read from, so that it keeps its snapshot."""

_REMEDY: Final = "try again, unless raftkv shards status reports lost transactions"
_STALE_REMEDY: Final = "leave out --stale, or run RAFT.SNAPSHOT on the leader of each shard while nothing spans shards"


class InconsistentError(RaftKVError):
    """The sources do not form a consistent cut."""


@dataclass(frozen=True, slots=True)
class Options:
    """How a backup is taken."""

    stale: bool = False
    eventual: bool = True
    read_back: bool = False
    """Whether each file is read from the storage again and compared."""


def reader(remote: RemoteSnapshot, path: str, storage: Storage) -> Read:
    """Return ``remote.read``, but reporting to the storage's progress."""

    def read(offset: int, length: int) -> bytes:
        data = remote.read(offset, length)
        storage.progress(path, offset + len(data), remote.origin.total_bytes)
        return data

    return read


def save(remote: RemoteSnapshot, path: str, storage: Storage, options: Options) -> BackupInfo:
    """Write the backup of one Raft group to ``path``, which must not exist. Raises RaftKVError."""
    info = files.save(path, remote.origin, reader(remote, path, storage), storage)
    if options.read_back:
        with translate_errors(path):
            storage.confirm(path)
    return info


def remove_sharded(folder: str, storage: Storage) -> None:
    """Delete a sharded backup, the manifest first. Other files in its directory stay."""
    names = {name: name.removesuffix(PART_SUFFIX) for name in storage.names(folder)}
    for name in sorted(names):
        if names[name] == MANIFEST or SHARD_FILE.fullmatch(names[name]):
            storage.remove(join(folder, name))
    storage.remove(folder)


@contextmanager
def new_directory(folder: str, storage: Storage) -> Iterator[None]:
    """Create the directory of a sharded backup, and remove it again if the block fails."""
    files.require_new(folder, storage)
    with translate_errors(folder):
        storage.make_dir(folder)
    try:
        yield
    except BaseException:
        with suppress(RaftKVError), translate_errors(folder):  # without a manifest, what remains is no backup
            remove_sharded(folder, storage)
        raise


def save_shards(
    find_shards: Callable[[], Mapping[int, Connectable]], folder: str, storage: Storage, options: Options
) -> tuple[Manifest, dict[int, BackupInfo]]:
    """Back up every shard, and write the manifest. Raises RaftKVError or OSError."""
    attempt = 1
    while True:
        try:
            with new_directory(folder, storage):
                return _save_shards_once(find_shards(), folder, storage, options)
        except (OwnershipError, InconsistentError) as error:
            if attempt == ATTEMPTS or options.stale:
                remedy = _STALE_REMEDY if options.stale else _REMEDY
                raise RaftKVError(f"{error.message}. Nothing was written; {remedy}") from None
        attempt += 1


def _save_shards_once(
    shards: Mapping[int, Connectable], folder: str, storage: Storage, options: Options
) -> tuple[Manifest, dict[int, BackupInfo]]:
    turns = threading.Semaphore(TRANSFERS_MAX if is_url(folder) else len(shards))
    candidates = {}

    def copy(number: int) -> BackupInfo:
        name = shard_file(number)
        with (
            naming_shard(number),
            RemoteSnapshot(shards[number], stale=options.stale, eventual=options.eventual, shard=True) as remote,
        ):
            with translate_errors(name):  # from the node, because an encrypted file cannot be read here
                candidates[number] = backup_candidate(name, remote.origin, snapshot_content(remote.origin, remote.read))
            while not turns.acquire(timeout=KEEP_ALIVE_S):
                remote.read(0, 1)
            try:
                return save(remote, join(folder, name), storage, options)
            finally:
                turns.release()

    # Transactions wait until their shards have started a snapshot, so all start at once.
    with nullcontext() if options.stale else ShardHold(shards) as held, ThreadPoolExecutor(len(shards)) as threads:
        if held is not None:
            held.pause_transactions()  # after a refusal, the snapshots may still fit together
        infos = dict(zip(shards, threads.map(copy, shards), strict=True))
    ordered = [candidates[number] for number in shards]
    manifest, _ = assemble(ordered)
    if found := inconsistencies(ordered):
        raise InconsistentError(f"the shards' snapshots do not fit together: {found[0]}")
    write_manifest(folder, manifest, storage.unencrypted())
    if options.read_back:
        with translate_errors(folder):
            storage.confirm(join(folder, MANIFEST))
    return manifest, infos
