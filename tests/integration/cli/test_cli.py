"""``raftkv cli`` and ``raftkv bench`` against a cluster, as processes."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from array import array

import pytest

from raftkv.admin.endpoint import Endpoint
from raftkv.cli import bench
from tests.forks import FORKS


def raftkv(*words: str, stdin: bytes | None = None) -> subprocess.CompletedProcess[bytes]:
    """Run ``raftkv``. A call with ``stdin`` goes through the real entry point, and the others are forked."""
    if stdin is not None:
        command = [sys.executable, "-m", "raftkv", *words]
        return subprocess.run(command, input=stdin, capture_output=True, timeout=60, check=False)
    done = FORKS.run(*words, timeout=60)
    return subprocess.CompletedProcess(words, done.returncode, done.stdout.encode(), done.stderr.encode())


def test_a_command_from_arguments_a_file_and_a_pipe(shared_cluster, tmp_path):
    port = str(shared_cluster.ports[shared_cluster.follower()])
    done = raftkv("cli", "-p", port, "set", "a key", "-5")
    assert (done.returncode, done.stdout) == (0, b"OK\n")
    done = raftkv("cli", "-p", port, "incr", "a key")
    assert (done.returncode, done.stdout) == (0, b"-4\n")
    done = raftkv("cli", "-p", port, "lpush", "a key", "x")
    assert done.returncode == 1
    assert done.stdout.startswith(b"WRONGTYPE ")

    commands = tmp_path / "commands"
    commands.write_text('# a comment\nhset h f "v w"\nhgetall h\n')
    done = raftkv("cli", "-p", port, "--format", "json", "--file", str(commands))
    assert done.returncode == 0
    assert [json.loads(line) for line in done.stdout.splitlines()] == [1, {"f": "v w"}]

    lines = b"".join(b"SET pipe:%d x\r\n" % number for number in range(2000)) + b"INCR h\r\n"
    done = raftkv("cli", "-p", port, "--pipe", stdin=lines)
    assert done.returncode == 1
    assert done.stdout == b"errors: 1, replies: 2001\n"
    assert b"WRONGTYPE" in done.stderr
    assert raftkv("cli", "-p", port, "dbsize").stdout == b"2002\n"


def test_the_status_is_a_map_in_every_format(shared_cluster):
    port = str(shared_cluster.ports[0])
    found = json.loads(raftkv("cli", "-p", port, "--format", "json", "raft.status").stdout)
    assert found["node"] == "n1"
    assert found["role"] in {"leader", "follower"}
    table = raftkv("cli", "-p", port, "--format", "table", "raft.status").stdout.decode()
    assert ["node", "n1"] in [line.split() for line in table.splitlines()]


def test_another_database_and_protocol_3(shared_cluster):
    port = str(shared_cluster.ports[0])
    assert raftkv("cli", "-p", port, "-n", "5", "set", "only", "here").returncode == 0
    assert raftkv("cli", "-p", port, "exists", "only").stdout == b"0\n"
    shown = raftkv("cli", "-3", "-n", "5", "-p", port, "--format", "pretty", "config", "get", "databases").stdout
    assert shown == b'1# "databases" => "16"\n'


def test_bench_runs_its_workloads(shared_cluster):
    port = str(shared_cluster.ports[shared_cluster.leader()])
    done = raftkv(
        "bench", "-p", port, "-t", "set,get,incr,lpush,zadd,xadd", "-n", "500", "-c", "5", "-P", "4", "--json"
    )
    rows = [json.loads(line) for line in done.stdout.splitlines()]
    assert done.returncode == 0, done.stderr
    assert [(row["workload"], row["commands"], row["errors"]) for row in rows] == [
        (name, 500, {}) for name in ("set", "get", "incr", "lpush", "zadd", "xadd")
    ]


def test_bench_removes_only_its_own_keys_even_after_ctrl_c(shared_cluster, tmp_path):
    place = shared_cluster.leader()
    words = ["bench", "--address", shared_cluster.addresses[place], "-c", "2", "-r", "50", "--processes", "2"]
    with shared_cluster.connect(place) as node:
        node.request("SET", "key:000000000001", "mine")
        assert FORKS.run(*words, "-t", "set,incr,hset,xadd", "-n", "60").returncode == 0
        assert node.request("DBSIZE") == 1
        process = FORKS.start(*words, "-n", "1000000000", output=tmp_path / "out")
        try:
            shared_cluster.wait_until(lambda: node.request("DBSIZE") > 1, "the load runs")
            process.send_signal(signal.SIGINT)
            assert process.wait(60) == 130
        finally:
            process.kill()
        assert (node.request("DBSIZE"), node.request("GET", "key:000000000001")) == (1, b"mine")


@pytest.mark.parametrize("names", ["get", "hget", "rpop", "lpush,lpop,rpop"])
def test_bench_reads_keys_that_exist(shared_cluster, monkeypatch, names):
    replies = []

    def replay(plan, processes):
        """Send what the benchmark's processes would send, and collect the replies."""
        result = bench.Result()
        for part in bench.split(plan, processes):
            data, count = bench._Load(part).batch()
            node.send(data)
            replies.extend(node.read() for _ in range(count))
            result.add(bench.Result(array("I", [1]), {part.seed: count}))
        return result

    monkeypatch.setattr(bench, "run_workload", replay)
    port = shared_cluster.ports[place := shared_cluster.leader()]
    plan = bench.Plan(Endpoint("127.0.0.1", port, timeout_s=60), "", 2, 100, 60, 0, 8, 40, 1, "run")
    with shared_cluster.connect(place, timeout_s=60) as node:
        assert bench.run(plan, names.split(","), 2, lambda _rows: None) == 0
        assert replies[-60:] == [b"x" * 8] * 60
        assert node.request("DBSIZE") == 0
