"""Loads a snapshot file into a state machine."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import closing
from dataclasses import dataclass

from persistence.errors import CorruptSnapshotError
from persistence.files import File, Files, OsFiles
from persistence.snapshot_file import declared_bytes
from persistence.snapshots import SnapshotContent, SnapshotMeta
from raftkv.consensus.membership.configuration import Configuration, unwrap
from raftkv.errors import InvariantError, RaftKVError
from raftkv.machine.machine import StateMachine
from raftkv.machine.shards.orders import SHARDS
from raftkv.machine.shards.placing import PLACEMENT
from raftkv.machine.shards.transaction_orders import TRANSACTIONS
from raftkv.machine.snapshot import StagedSnapshot
from raftkv.offline.tier import TemporaryTier, within_memory
from raftkv.store.keyspace import Keyspace


@dataclass(frozen=True, slots=True)
class SnapshotState:
    """The loaded contents of one snapshot file."""

    meta: SnapshotMeta
    configuration: Configuration | None
    """The membership at the snapshot's last entry, or None if the snapshot predates stored configurations."""
    last_entry: bytes
    """The payload of entry ``meta.index``, from which the Raft engine resumes."""
    machine: StateMachine
    """The state as of the snapshot's timestamp, including keys that have expired since."""

    @property
    def keyspace(self) -> Keyspace:
        return self.machine.keyspace


def load_snapshot(path: str, files: Files | None = None, *, into: StateMachine | None = None) -> SnapshotState:
    """Verify and load a snapshot file, whatever its name. Raises a RaftKVError that names the file."""
    try:
        file = (files or OsFiles()).open_read(path)
    except OSError as error:
        raise RaftKVError(f"cannot read {path}: {error.strerror or error}") from error
    with closing(file):
        return read_snapshot(file, into)


def read_snapshot(file: File, into: StateMachine | None = None) -> SnapshotState:
    """Verify and load a snapshot from an open file.

    Raises a RaftKVError that names the file if it is corrupt, unreadable, or has an unknown version.
    """
    machine = into or StateMachine()
    if into is None:
        machine.tier = TemporaryTier()
    try:
        content = SnapshotContent(file, bytes_max=declared_bytes(file))
        configuration, last_entry = unwrap(content.meta.extra)
        machine.load(within_memory(content))
    except CorruptSnapshotError as error:
        raise RaftKVError(str(error)) from error
    except InvariantError as error:
        raise RaftKVError(f"{file.path}: {error.message}") from error
    except OSError as error:
        raise RaftKVError(f"cannot read {file.path}: {error.strerror or error}") from error
    return SnapshotState(content.meta, configuration, last_entry, machine)


def shard_state_of(content: Iterable[bytes]) -> StateMachine:
    """Read the shard state and the transactions from a snapshot's content, without its keys. Raises InvariantError."""
    machine, staging = StateMachine.for_replay(), StagedSnapshot()
    for piece in content:
        staging.feed(piece)
        if staging.state is not None:
            for name in (SHARDS, TRANSACTIONS, PLACEMENT):
                machine.components[name].restore(staging.state.parts.get(name, b""), machine.keyspace)
            break
    return machine
