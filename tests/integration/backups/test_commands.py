"""``raftkv backup``, ``verify``, ``restore`` and ``diff`` with S3 addresses and encryption."""

import os
import time

import pyrage
import pytest

from persistence.errors import StorageError
from persistence.s3 import BLOCK_BYTES, PART_BYTES
from persistence.storage import Storage
from raftkv.offline import backup as files
from tests.integration.backups.helpers import ask, fill, new_key, restored, run
from tests.ports import free_ports


def test_an_encrypted_backup_is_an_age_file_and_needs_its_identity(store, make_cluster, tmp_path):
    cluster, bucket, url = make_cluster(1), store.client(), store.url("encrypted/shop")
    mine, spare, wrong = (tmp_path / name for name in ("mine", "spare", "wrong"))
    new_key(wrong)
    ask(cluster, "SET", "k", "v")
    fill(cluster, 1)
    take = ["backup", "-p", cluster.ports[0], "--recipient", new_key(mine), "--recipient", new_key(spare), "-o"]
    run(*take, url)
    run(*take, tmp_path / "local")
    assert restored(url, tmp_path / "new", "--identity", spare)["k"] == b"v"
    assert "verified" in run("backup", "verify", tmp_path / "local", "--identity", mine)
    stored, secret = bucket.get("encrypted/shop").bytes().to_bytes(), mine.read_text().split()[-1]
    (tmp_path / "plain").write_bytes(pyrage.decrypt(stored, [pyrage.x25519.Identity.from_str(secret)]))
    assert files.verify(str(tmp_path / "plain")).facts.keys == 2

    assert "is encrypted; pass" in run("restore", url, "--data", tmp_path / "none", code=2)
    assert "for another key" in run("backup", "verify", url, "--identity", wrong, code=1)
    assert "not an age identity" in run("backup", "verify", url, "--identity", tmp_path / "plain", code=1)
    refusal = run("backup", "-p", cluster.ports[0], "--recipient", secret, "-o", tmp_path / "none", code=1)
    assert "not an age public key" in refusal
    assert secret not in refusal
    bucket.put("encrypted/shop", stored[:-1000])
    assert "is damaged" in run("backup", "verify", url, "--identity", mine, code=1)


def test_wrong_keys_and_addresses_get_a_quick_and_clear_error(store, monkeypatch):
    def refusal(url="", **variables):
        with monkeypatch.context() as patch:
            for name, value in variables.items():
                patch.setenv(name, value)
            return run("backup", "verify", url or store.url("nothing"), code=1)

    began = time.monotonic()
    assert "No such object" in refusal()
    assert "bucket does not exist" in refusal("s3://no-such-bucket/x")
    assert "bucket does not exist" in run("backup", "-p", 1, "-o", "s3://no-such-bucket/x", code=1)
    assert "add a name" in run("backup", "-p", 1, "-o", store.url(""), code=1)
    assert "not a valid address" in refusal(store.url("a//b"))
    assert "hunter2" not in refusal("s3://key:hunter2@bucket/x")
    assert "HUNTER2" not in run("backup", "verify", store.url("x"), "--identity", "AGE-SECRET-KEY-1HUNTER2", code=1)
    assert "access is denied" in (denied := refusal(AWS_SECRET_ACCESS_KEY="hunter2"))
    assert "SignatureDoesNotMatch" in denied
    assert "hunter2" not in denied
    assert "cannot be reached" in refusal(AWS_ENDPOINT_URL=f"http://127.0.0.1:{free_ports(1)[0]}")
    with store.frozen():
        assert "does not answer in time" in refusal(AWS_TIMEOUT="200ms")
    assert time.monotonic() - began < 60


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_an_upload_is_invisible_until_it_is_complete(store, tmp_path, is_encrypted):
    storage = Storage(recipients=[new_key(tmp_path / "key")] if is_encrypted else [])
    url = store.url(f"interrupted/{is_encrypted}")
    part = storage.open(url + ".part", create=True)
    for _ in range(PART_BYTES // 2**20 + 8):
        part.append(os.urandom(1 << 20))
    assert store.keys("interrupted") == []
    part.close()
    assert store.keys("interrupted") == []
    assert not Storage().exists(url)


def test_an_object_that_is_replaced_while_it_is_read_is_not_mixed_with_the_new_one(store):
    store.client().put("replaced", bytes(2 * BLOCK_BYTES))
    file = Storage().open_read(store.url("replaced"))
    store.client().put("replaced", b"x" * 2 * BLOCK_BYTES)
    with pytest.raises(StorageError, match="replaced while it was being read"):
        file.pread(2, BLOCK_BYTES - 1)


def test_a_backup_in_several_parts_is_restored_and_any_damage_is_found(store, make_cluster, tmp_path):
    cluster, bucket, key = make_cluster(1, fsync="no"), store.client(), "odd prefix/é ☃ %2F+#?@x/shop"
    fill(cluster, PART_BYTES // 2**20 + 2)
    url, take = store.url(key), ["backup", "-p", cluster.ports[0], "-o"]
    run(*take, url)
    assert store.keys("odd prefix") == [key]
    assert "exists; nothing was written" in run(*take, url, code=1)
    assert "verified" in run("backup", "verify", url)
    assert restored(url, tmp_path / "new")["large3"] == ask(cluster, "GET", "large3")
    run("diff", url, tmp_path / "new")

    whole, middle = bucket.get(key).bytes().to_bytes(), 2 * BLOCK_BYTES + 5
    flipped = whole[:middle] + bytes([whole[middle] ^ 1]) + whole[middle + 1 :]
    for damaged in (flipped, whole[:-1], whole[:BLOCK_BYTES], b""):
        bucket.put(key, damaged)
        assert f"{url} is damaged" in run("backup", "verify", url, code=1)
    assert "is damaged" in run("restore", url, "--data", tmp_path / "none", code=2)
    assert not (tmp_path / "none").exists()
