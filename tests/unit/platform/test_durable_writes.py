"""A synced write is durable with whichever calls the system has, and a failed one is never retried."""

from __future__ import annotations

import errno
import fcntl
import os
from contextlib import closing

import pytest

from persistence.apply_progress import ApplyProgress
from persistence.files import OsFiles
from raftkv.platform import files

F_FULLFSYNC = 51


class System:
    """Records the calls that write or sync. A call that is named in ``errors`` raises that error instead."""

    def __init__(self, monkeypatch):
        self.calls, self.errors, self._patch = [], {}, monkeypatch
        real = os.pwritev

        def pwritev(fd, buffers, offset, flags=0):
            self._call("write+sync" if flags else "write")
            return real(fd, buffers, offset)

        monkeypatch.setattr(files, "_sync_flag", 2)
        monkeypatch.setattr(os, "pwritev", pwritev)
        monkeypatch.setattr(os, "fdatasync", lambda _fd: self._call("fdatasync"))
        monkeypatch.setattr(os, "fsync", lambda _fd: self._call("fsync"))
        monkeypatch.setattr(fcntl, "fcntl", lambda _fd, request: self._call({F_FULLFSYNC: "full"}[request]))

    def become_macos(self):
        self._patch.setattr(files, "_sync_flag", 0)
        self._patch.setattr(files, "_full_sync", F_FULLFSYNC)

    def _call(self, name):
        self.calls.append(name)
        if name in self.errors:
            raise self.errors[name]


@pytest.fixture
def system(monkeypatch):
    return System(monkeypatch)


@pytest.fixture
def file(tmp_path):
    with closing(OsFiles().open(str(tmp_path / "file"), create=True)) as opened:
        yield opened


def test_linux_writes_and_syncs_in_one_call(system, file):
    file.pwrite([b"a", b"b"], 0, sync=True)
    file.pwrite([b"c"], 2)
    assert system.calls == ["write+sync", "write"]


@pytest.mark.parametrize("error", [OSError(errno.EOPNOTSUPP, ""), OSError(errno.ENOSYS, ""), NotImplementedError()])
def test_without_pwritev2_each_write_is_followed_by_a_sync(system, file, error):
    system.errors["write+sync"] = error
    file.pwrite([b"a", b"b"], 0, sync=True)
    file.pwrite([b"c"], 2, sync=True)
    assert system.calls == ["write+sync", "write", "fdatasync", "write", "fdatasync"]
    assert file.pread(9, 0) == b"abc"
    system.errors["fdatasync"] = OSError(errno.EIO, "failed")
    with pytest.raises(OSError, match="failed"):
        file.pwrite([b"d"], 3, sync=True)


@pytest.mark.parametrize("number", [errno.EIO, errno.ENOSPC, errno.EROFS, errno.EINVAL])
def test_a_failed_write_is_not_taken_for_a_missing_call(system, file, number):
    system.errors["write+sync"] = OSError(number, "failed")
    for _ in range(2):
        with pytest.raises(OSError, match="failed"):
            file.pwrite([b"a"], 0, sync=True)
    assert system.calls == ["write+sync"] * 2


def test_every_sync_flushes_the_drive_on_macos(system, file, tmp_path):
    progress = ApplyProgress.open(str(tmp_path))
    system.calls.clear()
    system.become_macos()
    file.pwrite([b"a"], 0, sync=True)
    file.fdatasync()
    OsFiles().fsync_dir(str(tmp_path))
    progress.sync()
    assert system.calls == ["write", "full", "full", "full", "full"]


def test_fsync_replaces_a_full_sync_only_if_the_file_system_lacks_that(system, file):
    system.become_macos()
    system.errors["full"] = OSError(errno.ENOTSUP, "")
    file.fdatasync()
    system.errors["full"] = OSError(errno.EIO, "failed")
    with pytest.raises(OSError, match="failed"):
        file.fdatasync()
    assert system.calls == ["full", "fsync", "full"]


def test_fsync_replaces_a_missing_fdatasync(system, file, monkeypatch):
    monkeypatch.delattr(os, "fdatasync")
    file.fdatasync()
    assert system.calls == ["fsync"]
