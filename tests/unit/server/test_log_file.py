"""Log file rotation: when it happens, which old files are deleted, and that no line is lost."""

from __future__ import annotations

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftkv.server.telemetry import LogFile, log_file


@pytest.fixture
def path(tmp_path):
    return tmp_path / "n[1].log"


@pytest.fixture
def opened(path, request):
    def make(rotation, bytes_max=4, keep=100):
        file = LogFile(path, rotation, bytes_max, keep)
        request.addfinalizer(lambda: os.close(file.descriptor))
        return lambda *lines: [file.write(file.descriptor, memoryview(line.encode())) for line in lines]

    return make


def texts(path):
    """Return the contents of all log files, oldest first."""
    return [path.read_text() for path in sorted(path.parent.iterdir(), key=lambda item: (item == path, item))]


def test_lines_stay_whole_and_in_order(opened, path):
    opened("size")("too long\n", "a\n", "b\n", "c\n", "dd\n")
    assert texts(path) == ["too long\n", "a\nb\n", "c\n", "dd\n"]


@pytest.mark.parametrize(
    ("rotation", "now", "files"),
    [("hourly", 3599, 1), ("hourly", 3600, 2), ("daily", 86_399, 1), ("daily", 86_400, 2), ("size", 86_400, 1)],
)
def test_a_new_period_starts_a_new_file_even_after_a_restart(opened, path, monkeypatch, rotation, now, files):
    opened(rotation)("a")
    os.utime(path, (3000, 3000))
    monkeypatch.setattr(log_file, "time", SimpleNamespace(time=lambda: now))
    opened(rotation)("b")
    assert (len(texts(path)), "".join(texts(path))) == (files, "ab")


def test_only_the_oldest_of_its_own_files_are_deleted(opened, path):
    Path(f"{path}.1").write_text("another's")
    write = opened("size", bytes_max=1, keep=2)
    for second in range(5):
        write(str(second))
        os.utime(path, (second, second))
    assert texts(path) == ["another's", "2", "3", "4"]


def test_logrotate_may_move_or_truncate_it(opened, path):
    write = opened("none")
    write("first", "second")
    path.rename(f"{path}.1")
    path.touch()
    write("third")
    os.truncate(path, 0)
    write("fourth")
    assert texts(path) == ["firstsecond", "fourth"]


def test_a_symlink_is_not_rotated(opened, path):
    path.symlink_to("target")
    opened("size")("first", "second")
    assert (path.is_symlink(), path.read_text()) == (True, "firstsecond")


def test_a_rotation_that_fails_loses_no_line(opened, path, monkeypatch):
    def refuse(*_):
        raise PermissionError

    monkeypatch.setattr(Path, "rename", refuse)
    opened("size")("first", "second")
    assert texts(path) == ["firstsecond"]
