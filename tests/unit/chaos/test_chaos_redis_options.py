"""The options of a run against Redis: its settings, and what is refused before anything starts."""

from __future__ import annotations

import sys
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

from chaos.run.nemeses import select_nemeses
from chaos.run.start import _new_directory, select_workloads
from chaos.sentinel.config import plan_deployment
from chaos.sentinel.run import redis_nemeses, redis_workloads
from raftkv.cli.main import main


@pytest.fixture(autouse=True)
def programs(tmp_path, monkeypatch):
    """Put programs that only print a version on the PATH."""
    for name, version in (("redis-server", "Redis server v=7.2.4 sha=0"), ("old", "Redis server v=6.2.1"), ("x", "x")):
        (tmp_path / name).write_text(f"#!/bin/sh\necho {version}\n")
        (tmp_path / name).chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path))


def test_settings_need_a_majority_and_can_be_overridden():
    deployment = plan_deployment("redis", "", 5, ["AppendFsync=no", "failover-timeout=9", "save=60 1"], wait=True)
    assert (deployment.product, deployment.version, deployment.wait_replicas) == ("Redis", "7.2.4", 2)
    expected = {"min-replicas-to-write": "2", "sentinel quorum": "3", "appendfsync": "no", "save": "60 1"}
    assert (expected | {"sentinel failover-timeout": "9"}).items() <= deployment.settings.items()


def test_all_leaves_out_what_redis_lacks():
    workloads = {workload.name for workload in redis_workloads("all", select_workloads("all"))}
    assert {"txn", "append", "bank"} <= workloads
    assert not workloads & {"retries", "tally"}
    nemeses = {item.name for item in redis_nemeses("all", select_nemeses("all"), plan_deployment("redis", "", 3))}
    assert {"partition-leader", "kill-all", "power", "transfer", "snapshots"} <= nemeses
    assert not nemeses & {"members", "clock", "flip", "wipe-leader"}


def test_runs_that_start_side_by_side_get_a_directory_each(monkeypatch, tmp_path):
    monkeypatch.setattr("chaos.run.start.datetime", SimpleNamespace(now=lambda _: datetime(2030, 1, 2, tzinfo=UTC)))
    options = SimpleNamespace(workload="txn", nemesis="kill", runs=tmp_path / "runs")
    names = [_new_directory(options).name for _ in range(3)]
    assert names == [f"20300102-000000-txn-kill{suffix}" for suffix in ("", "-2", "-3")]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--cluster valkey", "cannot find the program valkey-server; install it"),
        ("--cluster Redis", "'Redis' is not host:port or [IPv6 address]:port; use dev, redis, valkey, compose or"),
        ("--redis-server old", "has version 6.2.1"),
        ("--redis-server x", "is not a Redis or Valkey server"),
        ("--redis-config appendonly", "needs NAME=VALUE"),
        ("--redis-config port=1", "cannot change port"),
        ("--redis-config cluster-enabled=yes", "cannot change cluster-enabled"),
        ("--redis-config quorum=1 --nodes 1", "is for Sentinel"),
        ("--redis-wait --nodes 1", "needs replicas"),
        ("--workload txn,retries,tally", "--workload retries,tally tests a feature of raftkv"),
        ("--nemesis kill,members", "--nemesis members is not supported for this Redis; use --cluster dev"),
        ("--nemesis transfer --nodes 1", "use --nodes 3"),
        ("--shards 2", "cannot be combined with --cluster"),
        ("--cluster dev --redis-wait", "need --cluster redis or valkey"),
    ],
)
def test_impossible_options_are_refused(monkeypatch, capsys, tmp_path, options, message):
    runs = tmp_path / "runs"
    arguments = ["chaos", "run", "--runs", str(runs), "--cluster", "redis", *options.split()]
    monkeypatch.setattr(sys, "argv", ["raftkv", *arguments])
    with pytest.raises(SystemExit) as ended:
        main()
    assert ended.value.code == 2
    assert message in capsys.readouterr().err
    assert not runs.exists()
