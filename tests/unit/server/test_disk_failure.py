"""Tests which errors count as disk errors, and that a process exits even if its disk hangs."""

from __future__ import annotations

import errno
import threading
from types import SimpleNamespace

import pytest

from persistence.directory import to_directory_error
from persistence.errors import CorruptLogError, LogFailedError
from raftkv.consensus.replica import Replica
from raftkv.server.disk.failure import EXIT_DISK, is_disk_error, schedule_exit


def caused_by(error: OSError) -> Exception:
    failure = LogFailedError("the log failed")
    failure.__cause__ = error
    return failure


@pytest.mark.parametrize("number", [errno.EIO, errno.ENOSPC, errno.EDQUOT, errno.EROFS])
def test_errors_that_a_restart_may_resolve_are_disk_errors(number):
    error = OSError(number, "no")
    assert is_disk_error(error)
    assert is_disk_error(caused_by(error))


@pytest.mark.parametrize(
    "error",
    [None, OSError(errno.EACCES, "no"), CorruptLogError("f", 1, "x"), to_directory_error(OSError(2, "no"), "d")],
)
def test_other_errors_are_not_disk_errors(error):
    assert not is_disk_error(error)


def test_a_process_that_does_not_exit_is_forced_to():
    codes, done = [], threading.Event()
    schedule_exit(0.0, lambda code: (codes.append(code), done.set()))
    assert done.wait(30)
    assert codes == [EXIT_DISK]


def test_a_log_that_fails_in_the_middle_of_the_work_is_named_as_the_reason():
    reasons = []

    replica = SimpleNamespace(core=SimpleNamespace(halt=reasons.append, applied=3))
    Replica._halt(replica, LogFailedError("the log in /d failed: no space"))
    assert reasons == ["the log cannot be written: the log in /d failed: no space"]
