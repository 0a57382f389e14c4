"""RAFT.BACKUP: which writes a backup covers, and the errors when no snapshot is available."""

from __future__ import annotations

import errno

import pytest

from raftkv import __version__
from raftkv.errors import BusyError, CommandError, NoLeaderError, RaftKVError
from raftkv.replicator import OpenSnapshot
from raftkv.server.disk.backups import HELD_MAX, PIECE_BYTES_MAX


class SnapshotFile:
    def __init__(self):
        self.data = bytes(range(100))
        self.closed = False

    def pread(self, length, offset):
        return self.data[offset : offset + length]

    def close(self):
        self.closed = True


@pytest.fixture
def replicator(server):
    """A replicator with applied index 99 and a snapshot at index 4."""
    found = server.node.replicator
    found.snapshot = OpenSnapshot(4, 2, 100, SnapshotFile())
    return found


def test_backup_covers_all_acknowledged_writes(server, replicator):
    reply = server.line("RAFT.BACKUP BEGIN")
    assert replicator.snapshots_taken == 1
    assert reply == {
        b"id": 1,
        b"index": 99,
        b"term": 2,
        b"size": 100,
        b"cluster": b"c1",
        b"node": b"n1",
        b"program": f"raftkv {__version__}".encode(),
        b"piece": PIECE_BYTES_MAX,
        b"left_out": b"",
    }


def test_up_to_date_snapshot_is_reused(server, replicator):
    replicator.change(snapshot_index=99)
    server.line("RAFT.BACKUP BEGIN")
    assert replicator.snapshots_taken == 0


def test_snapshot_that_started_too_early_is_retried(server, replicator):
    replicator.snapshots = [98]
    assert server.line("RAFT.BACKUP BEGIN")[b"index"] == 99
    assert replicator.snapshots_taken == 2


def test_backup_fails_without_a_recent_enough_snapshot(server, replicator):
    replicator.snapshots = [98, 98, 98]
    with pytest.raises(NoLeaderError, match="no snapshot of entry 99 could be written"):
        server.line("RAFT.BACKUP BEGIN")
    assert len(server.node.backups) == 0


def test_only_a_stale_backup_is_available_without_a_leader(server, replicator):
    replicator.barrier_error = NoLeaderError("no leader")
    with pytest.raises(NoLeaderError, match="no leader"):
        server.line("RAFT.BACKUP BEGIN")
    assert server.line("RAFT.BACKUP BEGIN stale")[b"index"] == 4


def test_snapshot_failure_is_reported(server, replicator):
    replicator.snapshot_error = RaftKVError("the disk is full")
    with pytest.raises(RaftKVError, match="the disk is full"):
        server.line("RAFT.BACKUP BEGIN")


def test_no_snapshot_at_all(server):
    with pytest.raises(CommandError, match="this node has no snapshot yet"):
        server.line("RAFT.BACKUP BEGIN STALE")


def test_read_chunks_and_end(server, replicator):
    server.line("RAFT.BACKUP BEGIN")
    file = replicator.snapshot.file
    assert server.line("RAFT.BACKUP READ 1 90 20") == bytes(range(90, 100))
    assert server.line("RAFT.BACKUP READ 1 100 20") == b""
    assert server.line("RAFT.BACKUP END 1") == "OK"
    assert file.closed
    with pytest.raises(CommandError, match="no backup 1"):
        server.line("RAFT.BACKUP READ 1 0 20")


@pytest.mark.parametrize(
    "line", ["BEGIN FRESH", "BEGIN STALE STALE", "READ 1 -1 5", "READ 1 0 x", "READ x 0 5", "END 2"]
)
def test_invalid_arguments_are_rejected(server, replicator, line):
    with pytest.raises(CommandError):
        server.line(f"RAFT.BACKUP {line}")


def test_too_many_at_once(server, replicator):
    for _ in range(HELD_MAX):
        server.line("RAFT.BACKUP BEGIN STALE")
    with pytest.raises(BusyError):
        server.line("RAFT.BACKUP BEGIN STALE")


def test_unopenable_snapshot_is_reported(server, replicator, monkeypatch):
    def refused():
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(replicator, "open_snapshot", refused)
    with pytest.raises(CommandError, match="cannot be opened: Too many open files; try another node"):
        server.line("RAFT.BACKUP BEGIN")
