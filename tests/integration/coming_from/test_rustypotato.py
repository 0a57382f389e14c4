"""RustyPotato's settings and commands work against raftkv once names and addresses are changed."""

from __future__ import annotations

import json
import os
import pty
import select
import shlex
import subprocess
import sys
from urllib.request import urlopen

import pytest
import redis

from chaos.cluster import wait_until
from raftkv.admin import probe
from tests.forks import FORKS
from tests.ports import free_layout

RAFTKV = [sys.executable, "-m", "raftkv"]
SETTINGS = """
[server]
port = {node.client_port}
bind_address = "127.0.0.1"
max_connections = 500
tcp_keepalive = true
tcp_nodelay = true

[storage]
aof_enabled = true
data_dir = "{node.data}"
aof_fsync = "everysec"
aof_compression = "lz4"
max_memory = "1GB"
eviction_policy = "lru"

[logging]
level = "warn"
format = "json"
file = "{node.log}"
rotation = "daily"

[metrics]
enabled = true
port = {node.http_port}
path = "/metrics"

[security]
auth_enabled = false
password = "not in use"
tls_enabled = false
cert_file = "no-cert.pem"
key_file = "no-key.pem"

[clustering]
enabled = false
node_id = "node-1"
peers = ["127.0.0.1:{node.peer_port}"]
peer_listen = "127.0.0.1:{node.peer_port}"
"""


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    """A node configured by a file, a variable and a flag, with a log file left over from an earlier day."""
    (node,) = free_layout(1, tmp_path_factory.mktemp("potato"))
    node.directory.mkdir()
    node.log.write_text("long ago\n")
    os.utime(node.log, (0, 0))
    file = node.directory / "settings.toml"
    file.write_text(SETTINGS.format(node=node))
    words = ["server", "-c", str(file), "--port", str(node.client_port), "--max-connections", "200"]
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("RAFTKV_LOG_LEVEL", "info")
        process = FORKS.start(*words, output=node.directory / "output")
    try:
        wait_until(lambda: process.poll() is not None or probe.serves(node.client), "the node serves")
        assert process.poll() is None, (node.directory / "output").read_text()
        yield node
    finally:
        process.kill()
        process.wait()


@pytest.fixture
def words(node):
    return ["cli", "--address", f"127.0.0.1:{node.client_port}", "--timeout", "30"]


@pytest.fixture
def cli(words):
    return lambda line: FORKS.run(*words, *shlex.split(line))


def test_redis_py_and_the_settings(node):
    wanted = {"maxclients": "200", "fsync": "everysec", "maxmemory": str(2**30), "maxmemory-policy": "allkeys-lru"}
    with redis.Redis(*node.client, decode_responses=True) as client:
        assert [client.set("k", "v"), client.get("k"), client.incr("n"), client.expire("n", 60)] == [True, "v", 1, True]
        assert client.config_get(*wanted) == wanted


def test_log_is_rotated_and_reopened_after_config_set(node, cli):
    wait_until(lambda: "node started" in node.log.read_text(), "the line of the start")
    assert json.loads(node.log.read_text().splitlines()[0])["logger"].startswith("raftkv")
    assert node.log.with_name("log.1970-01-01T000000.000000Z").read_text() == "long ago\n"
    cli("config set loglevel debug")
    node.log.unlink()
    cli("raft.snapshot")
    wait_until(lambda: node.log.exists() and "snapshot" in node.log.read_text(), "a line in a new file")


def test_unusable_settings_are_reported_at_startup(node):
    for flag, why in (("--logfile", "cannot be opened: Is a directory"), ("--aof-path", "data_dir (--data)")):
        done = FORKS.run("server", "--config", str(node.directory / "settings.toml"), flag, str(node.directory))
        assert (done.returncode, why in done.stderr) == (2, True), done.stderr


@pytest.mark.parametrize(("route", "part"), [("health", '"ok"'), ("ready?sync", '"ready"'), ("metrics", "raftkv_keys")])
def test_routes(node, route, part):
    with urlopen(f"http://127.0.0.1:{node.http_port}/{route}", timeout=30) as response:
        assert part in response.read().decode()


def test_several_commands_in_a_call(cli):
    done = cli("set a 'x y' set b 1 get a incr b decr b ttl b expire b 60 del a b exists a ping")
    assert done.stdout.splitlines() == ["OK", "OK", "x y", "2", "1", "-1", "1", "2", "0", "PONG"]
    done = cli("set a x incr a set a never")
    assert (done.returncode, len(done.stdout.splitlines())) == (1, 2)
    assert cli("--several del b get a").stdout == "0\nx\n"
    done = cli("del b get a")
    assert (done.stdout, "sent as one DEL" in done.stderr) == ("1\n", True)


def test_formats_info_help_and_version(cli):
    assert cli("--format json set f 007 get f get nothing").stdout == '"OK"\n"007"\nnull\n'
    assert {"value", "007"} <= set(cli("--format table get f").stdout.split())
    assert "raft_node:node-1" in cli("info").stdout
    assert cli("help get").stdout.startswith("GET key")
    assert FORKS.run("-V").stdout.startswith("raftkv ")


@pytest.mark.parametrize(("encoding", "end"), [("utf-8", "\r"), ("utf-8-sig", "\r\n"), ("utf-16", "\r\n")])
def test_command_file_with_any_encoding_and_line_ending(cli, tmp_path, encoding, end):
    file = tmp_path / "commands.txt"
    file.write_bytes(end.join(['SET city "São Paulo" ', "", "# and back", "\tget city"]).encode(encoding))
    assert cli(f"--file {file}").stdout == "OK\nSão Paulo\n"


@pytest.mark.parametrize(("flags", "shown"), [(["--pipe"], b"errors: 0, replies: 3\n"), ([], b"OK\nv\n1\n")])
def test_standard_input(words, flags, shown):
    assert subprocess.check_output([*RAFTKV, *words, *flags], input=b"SET p v\nGET p\nDEL p\n", timeout=60) == shown


def test_the_prompt(words, tmp_path):
    ours, theirs = pty.openpty()
    env = os.environ | {"XDG_STATE_HOME": str(tmp_path), "TERM": "dumb"}
    with subprocess.Popen([*RAFTKV, *words], stdin=theirs, stdout=theirs, stderr=theirs, env=env) as process:
        try:
            for shown, typed in (
                (b"127", b"SET i 'a b'"),
                (b"OK", b"GET i"),
                (b'"a b"', b"DEL i"),
                (b"(integer) 1", b"EXIT"),
            ):
                screen = b""
                while b">" not in screen.partition(shown)[2]:
                    assert select.select([ours], [], [], 60)[0], screen
                    screen += os.read(ours, 4096)
                os.write(ours, typed + b"\r")
            assert process.wait(60) == 0
        finally:
            process.kill()
            os.close(ours)
            os.close(theirs)


def test_bench(node):
    done = FORKS.run(*f"bench --port {node.client_port} --clients 4 --requests 200 --pipeline 10 --json".split())
    assert [json.loads(line)["commands"] for line in done.stdout.splitlines()] == [200, 200]
