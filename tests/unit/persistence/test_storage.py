"""Addresses, credentials and encryption of :mod:`persistence.storage`. Nothing here creates an S3 client."""

from __future__ import annotations

import errno
import os
import sys

import pytest
from pyrage import x25519

from persistence import age, s3
from persistence.directory import write_file
from persistence.errors import CorruptionError, StorageError
from persistence.files import read_file
from persistence.pipe import CallbackSink
from persistence.storage import IN_MEMORY_BYTES_MAX, Storage, relative, resolve
from raftkv.config import Settings
from raftkv.errors import ConfigError

KEYS = {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "secret"}
IDENTITY = x25519.Identity.generate()
RECIPIENT = str(IDENTITY.to_public())


@pytest.mark.parametrize(
    "variables",
    [
        {},
        {"AWS_ACCESS_KEY_ID": "id"},
        {"AWS_ACCESS_KEY_ID": "", "AWS_SECRET_ACCESS_KEY": " "},
        {"AWS_ROLE_ARN": "role"},
        {"AWS_CONTAINER_CREDENTIALS_FULL_URI": "without its token"},
        {"AWS_EC2_METADATA_DISABLED": "true"},
    ],
)
def test_missing_credentials_are_an_error_instead_of_a_search(variables):
    with pytest.raises(StorageError, match="S3 needs credentials"):
        s3.configuration(variables)


@pytest.mark.parametrize(
    "variables",
    [
        {"AWS_WEB_IDENTITY_TOKEN_FILE": "token", "AWS_ROLE_ARN": "role"},
        {"AWS_CONTAINER_CREDENTIALS_RELATIVE_URI": "/path"},
        {"AWS_EC2_METADATA_DISABLED": "false"},
    ],
)
def test_a_role_that_was_asked_for_needs_no_keys(variables):
    assert s3.configuration(variables) == {}


def test_keys_and_endpoints_are_checked():
    assert s3.configuration(KEYS | {"AWS_SECRET_ACCESS_KEY": "secret\n"})["secret_access_key"] == "secret"
    with pytest.raises(StorageError, match="must look like https"):
        s3.configuration(KEYS | {"AWS_ENDPOINT_URL": "localhost:9000"})
    with pytest.raises(StorageError, match="a character that no key has"):
        s3.configuration(KEYS | {"AWS_ACCESS_KEY_ID": "i\nd"})


def test_a_missing_extra_is_named(monkeypatch):
    for name in ("obstore.store", "pyrage"):
        monkeypatch.setitem(sys.modules, name, None)
    monkeypatch.setattr(os, "environ", KEYS | {"AWS_ENDPOINT_URL": "http://127.0.0.1:1"})
    with pytest.raises(StorageError, match="pip install obstore"):
        Storage().exists("s3://bucket/x")
    with pytest.raises(StorageError, match="pip install pyrage"):
        Storage(recipients=[RECIPIENT])


@pytest.mark.parametrize("url", ["s3://", "s3:///x", "s3://b/a//c", "s3://b/../c", "s3://b/a\n", "s3://id:hunter2@b/x"])
def test_settings_and_commands_refuse_the_same_addresses(url):
    with pytest.raises(StorageError) as by_command:
        s3.split_url(url)
    with pytest.raises(ConfigError, match="s3://BUCKET/PREFIX") as by_setting:
        Settings(backup_to=url)
    assert "hunter2" not in f"{by_command.value} {by_setting.value}"


@pytest.mark.parametrize(
    "path",
    [
        "https://id:hunter2/x@host/b",
        "S3://hunter2@b/x",
        "https://b/x?X-Amz-Signature=hunter2",
        "AGE-SECRET-KEY-1hunter2",
    ],
)
def test_a_secret_in_place_of_a_path_is_refused_and_not_repeated(path):
    for method in (Storage.open_read, Storage.exists, Storage.listdir, Storage.make_dir, Storage.remove):
        with pytest.raises(StorageError) as refusal:
            method(Storage(), path)
        assert "hunter2" not in str(refusal.value)
    with pytest.raises(ConfigError) as refusal:
        Settings(**{"backup_to" if "://" in path else "backup_recipients": path})
    assert "hunter2" not in str(refusal.value)


def test_the_settings_say_which_archive_is_shared():
    assert Settings(archive_dir="s3://b/é x/").shared_archive == "s3://b/é x"
    assert Settings(archive_dir="/mnt/a/", backup_to="/mnt/a").own_archive is None
    assert Settings(archive_dir="/mnt/a", backup_to="s3://b").shared_archive is None
    with pytest.raises(ConfigError, match="age public keys") as refusal:
        Settings(backup_recipients=str(IDENTITY))
    assert str(IDENTITY) not in str(refusal.value)


@pytest.mark.parametrize(
    ("path", "folder", "written"),
    [
        ("s3://b/p/log", "s3://b/p/noon/", "../log"),
        ("s3://b/p/log", "s3://b", "p/log"),
        ("s3://other/log", "s3://b/noon", "s3://other/log"),
        ("s3://b/log", "/mnt/noon", "s3://b/log"),
        ("/mnt/log", "s3://b/noon", "/mnt/log"),
    ],
)
def test_a_manifest_finds_its_sources(path, folder, written):
    assert relative(path, folder) == written
    assert resolve(folder, written) == path


@pytest.mark.parametrize("size", [0, 1, 1 << 16, IN_MEMORY_BYTES_MAX + 1])
def test_an_encrypted_file_is_read_back_and_no_truncation_goes_unnoticed(tmp_path, size):
    content, path = os.urandom(size), tmp_path / "file"
    write_file(str(tmp_path), "file", content, Storage(recipients=[RECIPIENT]))
    assert read_file(str(path), Storage(identities=[IDENTITY], temporary=str(tmp_path))) == content
    assert [*tmp_path.iterdir()] == [path]
    for length in (path.stat().st_size - 1, path.stat().st_size - 17, 40):
        os.truncate(path, length)
        with pytest.raises(CorruptionError, match="cannot be decrypted"):
            read_file(str(path), Storage(identities=[IDENTITY]))


def test_an_error_behind_the_encryption_is_not_lost():
    """The library ignores the failure of its last write."""

    def write(_data):
        raise OSError(errno.ENOSPC, "full")

    sink = age.Encrypting(CallbackSink(write), age.parse_recipients([RECIPIENT]))
    with pytest.raises(OSError, match="full"):
        sink.write(b"x")
        sink.finish()
