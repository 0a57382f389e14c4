"""The secrets of a running node follow their files and CONFIG SET."""

from __future__ import annotations

import asyncio
import os
from unittest.mock import Mock

import pytest

from raftkv.config import change, load
from raftkv.server.access import NodeSecrets, node_secrets
from raftkv.util.secret_files import EXTRA_VALUES_MAX, FILE_BYTES_MAX, fingerprint


class Node:
    def __init__(self, file, **flags):
        self.settings = load(None, {"RAFTKV_REQUIREPASS_FILE": str(file)}, flags)
        self.log, self.now = Mock(), 0.0
        self.secrets = NodeSecrets(self.settings, self.log, lambda: self.now)

    def reload(self):
        asyncio.run(self.secrets.reload())
        return [value.reveal() for value in self.secrets.password.values]

    def config_set(self, name, value):
        self.settings = change(self.settings, name, value)
        self.secrets.apply_settings(self.settings)


@pytest.fixture(autouse=True)
def _no_delay(monkeypatch):
    monkeypatch.setattr(node_secrets, "SETTLE_S", 0)


@pytest.fixture
def file(tmp_path):
    (tmp_path / "password").write_text("old\n")
    return tmp_path / "password"


@pytest.fixture
def extra(file):
    return file.with_name("password.extra")


def test_a_staged_rotation_accepts_exactly_the_listed_values(file, extra):
    node = Node(file)
    extra.write_text("old\nnew\n")
    assert node.reload() == ["old", "new"]
    file.write_text("new")
    assert node.reload() == ["new", "old"]
    assert Node(file).secrets.password.values == ("new", "old"), "also right after a restart"
    extra.unlink()
    assert node.reload() == ["new"]
    node.log.warning.assert_not_called()


def test_an_overwritten_value_stays_valid_for_a_while(file, extra):
    extra.touch()  # the chart always mounts one
    node = Node(file)
    file.write_text("typo")
    assert node.reload() == ["typo", "old"]
    node.now = 10
    file.write_text("new")
    assert node.reload() == ["new", "typo", "old"]
    node.now = node_secrets.GRACE_S
    assert node.reload() == ["new", "typo"]
    extra.write_text("new")
    assert node.reload() == ["new"]


def test_a_value_that_is_written_back_does_not_expire(file):
    node = Node(file)
    for value in ("new", "old"):
        file.write_text(value)
        node.reload()
    node.now = node_secrets.GRACE_S
    assert node.reload() == ["old"]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
@pytest.mark.parametrize("end", ["", "\n", "\r\n"])
def test_files_are_decoded_as_at_startup(file, extra, encoding, end):
    node = Node(file)
    file.write_bytes(f" nü w {end}".encode(encoding))
    extra.write_bytes(f"a b\r\n\r\n \nc\u2028d{end}".encode(encoding))
    assert node.reload() == [" nü w ", "a b", "c\u2028d"]
    assert Node(file).settings.requirepass == " nü w "


FAULTS = {
    "is missing": lambda _: None,
    "is empty": lambda path: path.write_text("\n"),
    "line break": lambda path: path.write_text("hunter2\nhunter3"),
    "a NUL": lambda path: path.write_text("hunter2\0"),
    "not readable as text": lambda path: path.write_bytes(b"hunter2\xff"),
    "regular file": os.mkfifo,
    "bytes": lambda path: path.write_text("\n" * (FILE_BYTES_MAX + 1)),
    "symbolic links": lambda path: path.symlink_to(path),
    "keep at most": lambda path: path.write_text("hunter2\n" * (EXTRA_VALUES_MAX + 1)),
}


@pytest.mark.parametrize(
    ("name", "says"),
    [("password", says) for says in list(FAULTS)[:-1]] + [("password.extra", says) for says in list(FAULTS)[3:]],
)
def test_an_unusable_file_changes_nothing_and_is_logged_once(file, extra, name, says):
    extra.write_text("more")
    node, path = Node(file), file.with_name(name)
    path.unlink()
    FAULTS[says](path)
    assert node.reload() == node.reload() == ["old", "more"]
    (logged,) = node.log.warning.call_args_list
    assert says in logged.kwargs["error"]
    assert "hunter" not in str(logged)
    path.unlink(missing_ok=True)
    path.write_text("new")
    assert "new" in node.reload()


def test_a_state_that_does_not_last_is_ignored(file, extra, monkeypatch):
    extra.write_text("more")
    node = Node(file)
    extra.unlink()

    async def sleep(_seconds):
        extra.write_text("more")

    monkeypatch.setattr(asyncio, "sleep", sleep)
    assert node.reload() == ["old", "more"]


def test_swapped_links_are_followed(tmp_path):
    for version, values in enumerate([("old", "new"), ("new", "old")]):
        (tmp_path / str(version)).mkdir()
        for name, value in zip(("password", "password.extra"), values, strict=True):
            (tmp_path / str(version) / name).write_text(value)
    for name in ("password", "password.extra"):
        (tmp_path / name).symlink_to(f"..data/{name}")
    (tmp_path / "..data").symlink_to("0")
    node = Node(tmp_path / "password")
    (tmp_path / "next").symlink_to("1")
    (tmp_path / "next").replace(tmp_path / "..data")
    assert node.reload() == ["new", "old"]


def test_config_set_holds_until_the_files_change(file, extra):
    node = Node(file)
    file.write_text("new")
    extra.write_text("more")
    node.reload()
    node.config_set("timeout", "5")
    assert node.reload() == ["new", "more"]
    node.config_set("requirepass", "old")  # the value from startup
    assert node.reload() == ["old"]
    file.unlink()
    node.reload()
    file.write_text("new")
    assert node.reload() == ["old"]
    extra.unlink()
    assert node.reload() == ["new"]


def test_a_file_that_a_flag_overrides_is_not_read(file):
    assert Node(file, requirepass="flag").reload() == ["flag"]


def test_a_fingerprint_is_the_same_in_every_release():
    assert fingerprint("old") == "0d372e05da558e5a"
