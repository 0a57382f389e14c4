"""Unmodified redis-benchmark runs all its tests, pipelined and in cluster mode, without an error reply."""

from __future__ import annotations

import csv
import shutil
import subprocess

import pytest

from tests.integration.wire import Wire
from tests.repetition import in_soak

pytestmark = pytest.mark.skipif(shutil.which("redis-benchmark") is None, reason="redis-benchmark is not installed")

TESTS = (
    "ping_inline",
    "ping_mbulk",
    "set",
    "get",
    "incr",
    "lpush",
    "rpush",
    "lpop",
    "rpop",
    "sadd",
    "hset",
    "spop",
    "zadd",
    "zpopmin",
    "lrange_100",
    "lrange_300",
    "lrange_500",
    "lrange_600",
    "mset",
)
REPORTED = 20
"""Number of result rows. LPUSH runs one extra time to fill the list for LRANGE."""
WITHIN_S = 120


def _benchmark(port: int, *words: str) -> list[dict[str, str]]:
    """Run redis-benchmark and return its result rows."""
    done = subprocess.run(
        ["redis-benchmark", "-p", str(port), "--csv", *words],
        capture_output=True,
        text=True,
        timeout=WITHIN_S,
        check=False,
    )
    assert done.returncode == 0, (done.stdout, done.stderr)
    assert "error" not in (done.stdout + done.stderr).lower(), (done.stdout, done.stderr)
    assert "WARN" not in done.stderr, done.stderr
    lines = done.stdout.splitlines()
    return list(csv.DictReader(lines[next(number for number, line in enumerate(lines) if line.startswith('"test"')) :]))


def _errors(cluster) -> int:
    total = 0
    for port in cluster.ports:
        with Wire(port) as wire:
            text = wire.do("INFO", "stats")[1].decode()
        total += next(
            int(line.partition(":")[2]) for line in text.splitlines() if line.startswith("total_error_replies:")
        )
    return total


def _set_everywhere(cluster, name, value) -> None:
    for port in cluster.ports:
        with Wire(port) as wire:
            assert wire.do("CONFIG", "SET", name, value) == ("simple", "OK")


class TestEverything:
    @pytest.mark.parametrize(
        ("pipeline", "requests"),
        [(1, 100), (16, 640), *(pytest.param(pipeline, 1500, marks=pytest.mark.soak) for pipeline in (1, 16))],
    )
    def test_through_a_follower(self, shared_cluster, pipeline, requests):
        """It takes 600 requests to fill the list for the longest LRANGE."""
        before = _errors(shared_cluster)
        port = shared_cluster.ports[shared_cluster.follower()]
        rows = _benchmark(
            port, "-n", str(requests), "-c", "20", "-r", "1000", "-P", str(pipeline), "-t", ",".join(TESTS)
        )
        assert len(rows) == REPORTED, [row["test"] for row in rows]
        assert all(float(row["rps"]) > 0 for row in rows)
        assert _errors(shared_cluster) == before
        shared_cluster.wait_converged()

    def test_every_reported_incr_is_applied(self, shared_cluster):
        port = shared_cluster.ports[shared_cluster.leader()]
        before = _errors(shared_cluster)
        assert len(_benchmark(port, "-n", "2000", "-c", "50", "INCR", "counted")) == 1
        with Wire(port) as wire:
            kind, value = wire.do("GET", "counted")
        assert kind == "bulk"
        assert int(value) >= 2000
        assert _errors(shared_cluster) == before

    @pytest.mark.parametrize("requests", [480, in_soak(3000)])
    def test_in_cluster_mode(self, shared_cluster, requests):
        before = _errors(shared_cluster)
        words = ["--cluster", "-n", str(requests), "-c", "30", "-r", "1000", "-P", "4", "-t", "set,get,incr,lpush,mset"]
        _set_everywhere(shared_cluster, "cluster-masters", "all")  # it insists on two masters
        try:
            rows = _benchmark(shared_cluster.ports[0], *words)
        finally:
            _set_everywhere(shared_cluster, "cluster-masters", "leader")
        assert [row["test"].split()[0] for row in rows][:4] == ["SET", "GET", "INCR", "LPUSH"]
        assert _errors(shared_cluster) == before

    @pytest.mark.parametrize("requests", [60, in_soak(300)])
    def test_threads_and_large_values(self, shared_cluster, requests):
        before = _errors(shared_cluster)
        port = shared_cluster.ports[shared_cluster.follower()]
        rows = _benchmark(port, "--threads", "2", "-d", "65536", "-n", str(requests), "-c", "10", "-t", "set,get")
        assert len(rows) == 2
        assert _errors(shared_cluster) == before
