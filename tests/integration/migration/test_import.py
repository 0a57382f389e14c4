"""``raftkv import`` into a real cluster: files saved by a real Redis, standard input, and rejected input."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from pathlib import Path
from random import Random

import pytest
import redis
from typer.testing import CliRunner

from raftkv.cli.app import app
from raftkv.protocol.encoder import encode_commands
from tests.differential.test_import import contents_of_redis, differences, fill, random_commands, running
from tests.forks import FORKS
from tests.repetition import in_soak

pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(shutil.which("redis-server") is None, reason="redis-server is not installed"),
]
NOW_MS = 1_900_000_000_000
WITHIN_S = 60


def run(cluster, *words: str | Path, stdin: bytes | None = None) -> subprocess.CompletedProcess[bytes]:
    """Run ``raftkv import`` in this process."""
    args = ["import", "--to", cluster.addresses[cluster.follower()], *map(str, words)]
    done = CliRunner().invoke(app, args, input=stdin, catch_exceptions=False)
    return subprocess.CompletedProcess(args, done.exit_code, done.stdout_bytes, done.stderr_bytes)


@pytest.fixture
def saved(tmp_path: Path, request: pytest.FixtureRequest) -> tuple[Path, dict]:
    """A folder with an RDB and append-only files of the same keys, and those keys.

    The parameter is the number of commands that keep all their elements. The others are cut short.
    """
    whole = getattr(request, "param", 20)
    commands = list(random_commands(Random(21), NOW_MS))
    commands[whole:] = [(database, words[:12]) for database, words in commands[whole:]]
    assert max(len(words) for _, words in commands) > 200
    with running(tmp_path, appendonly="yes") as client:
        fill(client, commands)
        client.incr("counter")
        client.pexpireat("counter", NOW_MS)
        client.save()
        return tmp_path, contents_of_redis(client)


@pytest.mark.parametrize("saved", [20, in_soak(1000)], indirect=True)
def test_cluster_imports_what_redis_saved(shared_cluster, saved):
    folder, expected = saved
    client = redis.Redis(port=shared_cluster.ports[0])
    done = run(shared_cluster, folder / "appendonlydir", "--json")
    assert done.returncode == 0, done.stderr
    report = json.loads(done.stdout)
    assert report["commands"] > 100
    assert report["acknowledged"] >= report["keys"] == len(expected)
    assert not differences(contents_of_redis(client), expected)
    # Inspect the log of a running node.
    looked = FORKS.run("wal", "verify", str(shared_cluster.members[0].data), "--json", timeout=WITHIN_S)
    assert looked.returncode == 0, looked.stdout
    found = json.loads(looked.stdout)
    assert found["in_use_by"] in {shared_cluster.pids[0], None}  # None if the kernel does not expose locks
    assert found["last_index"] >= report["acknowledged"] // 512
    # Importing again replaces the keys instead of duplicating them, also from an append-only file.
    for words, stdin in (
        ([folder / "dump.rdb"], None),
        (["-"], (folder / "dump.rdb").read_bytes()),
        ([folder / "appendonlydir"], None),
    ):
        done = run(shared_cluster, *words, stdin=stdin)
        assert done.returncode == 0, done.stderr
        assert f"imported {len(expected):,} keys".encode() in done.stdout
        assert not differences(contents_of_redis(client), expected)
    client.close()


def test_nothing_is_sent_from_a_damaged_file(shared_cluster, saved):
    folder, _ = saved
    content = bytearray((folder / "dump.rdb").read_bytes())
    content[-3] ^= 1
    (folder / "dump.rdb").write_bytes(content)
    done = run(shared_cluster, folder / "dump.rdb")
    assert done.returncode == 1
    assert b"the checksum does not match" in done.stderr
    client = redis.Redis(port=shared_cluster.ports[0])
    assert client.execute_command("INFO", "keyspace") == {}
    done = run(shared_cluster, "-", stdin=bytes(content))
    assert (done.returncode, b"standard input at offset" in done.stderr) == (1, True)
    assert client.execute_command("INFO", "keyspace") == {}
    client.close()


def test_commands_from_standard_input_are_run_before_anything_is_sent(shared_cluster):
    client = redis.Redis(port=shared_cluster.ports[0])
    client.set("n", 41)
    words = [[b"RPUSH", b"l", b"a"], [b"INCR", b"l"], [b"SET", b"n", b"7"], [b"INCR", b"n"]]
    command = [
        sys.executable,
        "-m",
        "raftkv",
        "import",
        "--to",
        shared_cluster.addresses[shared_cluster.follower()],
        "-",
    ]
    done = subprocess.run(command, input=encode_commands(words), capture_output=True, timeout=WITHIN_S, check=False)
    assert done.returncode == 0, done.stderr
    assert b"1 of them returned an error, which Redis also ignores" in done.stdout
    assert (client.get("n"), client.lrange("l", 0, -1)) == (b"8", [b"a"])
    client.close()


def test_an_unknown_json_encoding_is_named_before_anything_is_sent(shared_cluster):
    strings = b"".join(b"\x00\x04%04d\x01v" % number for number in range(2000))
    document = b"\x07\x03doc\x81" + bytes.fromhex("45e25238df912c05") + b"\x05\x01\xa0\x00"
    done = run(shared_cluster, "-", stdin=b"REDIS0012" + strings + document + b"\xff" + bytes(8))
    assert (done.returncode, b"doc, of ReJSON-RL in encoding 5" in done.stderr) == (1, True), done.stderr
    with redis.Redis(port=shared_cluster.ports[0]) as client:
        assert client.dbsize() == 0
