"""Failed snapshot writes: what the child leaves behind, what the parent learns, and when the write is retried."""

from __future__ import annotations

import errno
import os
import signal
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from persistence.snapshots import SnapshotMeta, SnapshotStore
from raftkv.consensus.snapshots.fork import ForkedWriter
from raftkv.consensus.snapshots.manager import Snapshots
from tests.unit.consensus.fake_core import FakeCore

META = SnapshotMeta(7, 2, b"extra")


def finished(writer):
    """Wait for the writer and return whether it succeeded."""
    deadline = time.monotonic() + 20
    while (outcome := writer.poll()) is None:
        assert time.monotonic() < deadline
        time.sleep(0.005)
    return outcome


@pytest.fixture
def store(tmp_path):
    return SnapshotStore(str(tmp_path / "snapshots"))


@pytest.fixture
def writer(store):
    return ForkedWriter(
        lambda *meta: store.begin(SnapshotMeta(*meta)),
        lambda *meta: store.adopt(SnapshotMeta(*meta)),
        lambda *meta: store.discard(SnapshotMeta(*meta)),
    )


def failing(error):
    def chunks():
        yield b"x" * 100
        raise error

    return chunks


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EIO, errno.EDQUOT])
def test_the_parent_learns_why_and_nothing_is_left(store, writer, capfd, number):
    writer.start(7, 2, b"extra", failing(OSError(number, "no")))
    assert finished(writer) is False
    assert writer.failure.errno == number
    assert store.files.listdir(store.directory) == []
    assert capfd.readouterr().err == "", "it is the parent's to tell"


def test_a_non_os_error_is_reported_without_details(store, writer):
    writer.start(7, 2, b"extra", failing(ValueError("a bug")))
    assert finished(writer) is False
    assert writer.failure is None
    assert store.files.listdir(store.directory) == []


def test_a_child_that_is_killed_leaves_nothing(store, writer):
    def chunks():
        yield b"x" * 100
        os.kill(os.getpid(), signal.SIGKILL)

    writer.start(7, 2, b"extra", chunks)
    assert finished(writer) is False
    assert writer.failure is None
    assert store.files.listdir(store.directory) == []


def test_after_a_failure_the_next_one_may_succeed(store, writer):
    writer.start(7, 2, b"extra", failing(OSError(errno.ENOSPC, "no")))
    assert finished(writer) is False
    writer.start(7, 2, b"extra", lambda: [b"state"])
    assert finished(writer) is True
    assert writer.failure is None
    assert store.newest().meta == META


@pytest.mark.parametrize("number", [errno.EAGAIN, errno.ENOMEM])
def test_a_machine_that_cannot_fork_fails_the_snapshot_and_not_the_node(store, writer, monkeypatch, number):
    def refused():
        raise OSError(number, "no")

    with monkeypatch.context() as patched:
        patched.setattr(os, "fork", refused)
        writer.start(7, 2, b"extra", lambda: [b"state"])
    assert writer.running, "the engine asks what became of it"
    assert writer.poll() is False
    assert not writer.running
    assert writer.failure.errno == number
    writer.start(7, 2, b"extra", lambda: [b"state"])
    assert finished(writer) is True
    assert writer.failure is None


def test_a_file_that_cannot_be_adopted_is_a_failed_snapshot(store):
    answers = [OSError(errno.EMFILE, "no"), None]

    def adopt(*meta):
        if (error := answers.pop(0)) is not None:
            raise error
        store.adopt(SnapshotMeta(*meta))

    writer = ForkedWriter(lambda *meta: store.begin(SnapshotMeta(*meta)), adopt, lambda *_: None)
    writer.start(7, 2, b"extra", lambda: [b"state"])
    assert finished(writer) is False
    assert writer.failure.errno == errno.EMFILE
    writer.start(7, 2, b"extra", lambda: [b"state"])
    assert finished(writer) is True
    assert store.newest().meta == META


def test_a_failed_cleanup_does_not_mask_the_original_error(store):
    def discard(*_):
        raise OSError(errno.EROFS, "no")

    writer = ForkedWriter(lambda *meta: store.begin(SnapshotMeta(*meta)), lambda *_: None, discard)
    writer.start(7, 2, b"extra", failing(OSError(errno.EIO, "no")))
    assert finished(writer) is False
    assert writer.failure.errno == errno.EIO, "what the child met, not what came of it"


def test_a_snapshot_whose_file_was_removed_is_rewritten_on_request(store):
    """The engine skips a request that its last snapshot covers, so COMPACT would otherwise delete the only copy."""
    fake, calls = FakeCore(), []
    fake.core.engine = SimpleNamespace(
        forget_snapshot=lambda: calls.append("forget"), forceLogCompaction=lambda: calls.append("write")
    )
    file = store.begin(META)
    file.write(b"state")
    info = file.commit()
    idle = SimpleNamespace(running=False)
    snapshots = Snapshots(fake.core, SimpleNamespace(progress={}), None, store, idle, SimpleNamespace(stage=None))
    snapshots.request()
    snapshots.settle()
    assert calls == ["write"]
    store.files.unlink(f"{store.directory}/{info.name}")
    snapshots.request()
    assert calls == ["write", "forget", "write"]


class Scripted:
    """A fake writer whose outcome the test sets."""

    running = True
    failure = None

    def __init__(self):
        self.outcome = False

    def poll(self):
        return self.outcome


def test_the_backoff_grows_to_a_limit_and_resets_on_success(store):
    fake, writer = FakeCore(), Scripted()
    snapshots = Snapshots(fake.core, SimpleNamespace(progress={}), None, store, writer, SimpleNamespace(stage=None))
    pauses = []
    assert not snapshots.is_backing_off
    for _ in range(9):
        snapshots.checkSerializing()
        began = fake.now
        while snapshots.is_backing_off:
            fake.now += 0.5
        pauses.append(fake.now - began)
    assert pauses == [1, 2, 4, 8, 16, 32, 60, 60, 60]
    snapshots.checkSerializing()
    assert snapshots.is_backing_off
    writer.outcome = True
    snapshots.checkSerializing()
    assert not snapshots.is_backing_off
    writer.outcome = False
    snapshots.checkSerializing()
    fake.now += 1.0
    assert not snapshots.is_backing_off, "it begins anew"


def test_the_child_closes_only_the_open_inherited_descriptors(writer, monkeypatch):
    monkeypatch.delattr(os, "closerange")
    with Path(os.devnull).open("rb") as inherited:
        writer.start(7, 2, b"extra", lambda: iter([os.fstat(inherited.fileno()) and b""]))
        assert finished(writer) is False
    assert writer.failure.errno == errno.EBADF
