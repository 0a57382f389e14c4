"""Runs redis-benchmark's default tests against a cluster, as `make bench` does."""

from __future__ import annotations

import shutil

import pytest

from benchmarks import default_tests
from benchmarks.processor import CpuMeter
from tests.integration.wire import OK, Wire

pytestmark = pytest.mark.skipif(shutil.which("redis-benchmark") is None, reason="redis-benchmark is not installed")

SHARE = 0.01


def test_every_benchmark_runs_without_errors_and_uses_cpu_time(shared_cluster, monkeypatch):
    monkeypatch.setattr(default_tests, "PREPARING_REQUESTS", int(default_tests.PREPARING_REQUESTS * SHARE))
    leader = shared_cluster.leader()
    port = shared_cluster.ports[leader]
    meter = CpuMeter({"leader": [shared_cluster.pids[leader]]})
    commands = 0
    for test in default_tests.TESTS:
        default_tests.prepare(port, test)
        sample = default_tests.run(port, test, SHARE)
        assert (sample.errors, sample.error) == (0, ""), test
        assert sample.per_second > 0, test
        commands += sample.commands
    assert commands > 10_000
    assert sum(meter.cost(commands)["leader"]) > 0


def test_an_error_reply_is_in_the_sample(shared_cluster):
    port = shared_cluster.ports[shared_cluster.leader()]
    with Wire(port) as wire:
        assert wire.do("SET", "mylist", "no list") == OK
    push = next(test for test in default_tests.TESTS if test.name == "LPUSH")
    sample = default_tests.run(port, push, SHARE)
    assert sample.errors == 1
    assert sample.error.startswith("WRONGTYPE")
