"""Runs ``raftkv chaos`` against real Redis and Valkey servers, and raftkv under the same command."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
import threading
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from chaos.clients import IndeterminateError, RefusedError
from chaos.cluster import wait_until
from chaos.run.nemeses import NEMESES
from chaos.run.runner import Plan
from chaos.sentinel.client import SentinelClient
from chaos.sentinel.config import SERVICE, plan_deployment
from chaos.sentinel.process import Process
from chaos.sentinel.target import RedisTarget
from raftkv.admin.connection import as_fields
from raftkv.cli.main import main
from tests.differential.oracles import REDIS_7, REDIS_8, VALKEY

pytestmark = [pytest.mark.integration, REDIS_7.required]
LATER_SERVERS = [
    pytest.param(server, marks=[server.required, pytest.mark.soak], id=server.name) for server in (REDIS_8, VALKEY)
]
SERVERS = [pytest.param(REDIS_7, id=REDIS_7.name), *LATER_SERVERS]
PATIENT = "down-after-milliseconds=60000"
"""Keeps a stall of the machine from causing a failover."""


@pytest.fixture
def run(monkeypatch, capsys, tmp_path):
    """Run the command with slower clients, and return its exit code, output, results and report."""
    monkeypatch.setattr("chaos.run.start.Plan", partial(Plan, pause_s=0.03))
    monkeypatch.setattr("chaos.run.runner.QUIET_S", (0.2, 0.4))

    def run(options):
        monkeypatch.setattr(sys, "argv", ["raftkv", "chaos", "run", *options.split(), "--runs", str(tmp_path)])
        with pytest.raises(SystemExit) as ended:
            main()
        output = "".join(capsys.readouterr())
        assert not processes_in(tmp_path)
        if ended.value.code == 2:
            return 2, output, None, None
        (directory,) = tmp_path.iterdir()
        found = json.loads((directory / "results.json").read_text())
        return ended.value.code, output, found, (directory / "report.html").read_text()

    return run


def processes_in(directory):
    """Return the processes whose output goes to a file under ``directory``."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if (process / "fd" / "1").readlink().is_relative_to(directory):
                found.append(process.name)
    return found


def verdicts(found):
    return {check["name"]: check["verdict"] for check in found["checks"]}


def leaders(target):
    return {node for node in target.present if (target.status(node) or {}).get("role") == "leader"}


@pytest.fixture
def partition_until_failover(monkeypatch):
    """Make ``partition-leader`` last until there is a new leader, however busy the machine is."""
    usual = NEMESES["partition-leader"]

    @contextmanager
    def begin(target, rng):
        old = target.leader()
        with usual.begin(target, rng) as what:
            wait_until(lambda: leaders(target) - {old}, "a failover", 90)
            yield what

    monkeypatch.setitem(NEMESES, usual.name, replace(usual, begin=begin))


PARTITION = "--workload txn,append --nemesis partition-leader --time 1"


@pytest.mark.usefixtures("partition_until_failover")
@pytest.mark.parametrize("server", SERVERS)
def test_sentinel_loses_acknowledged_writes_in_a_partition(run, tmp_path, server):
    kind = "valkey" if server is VALKEY else "redis"
    code, output, found, report = run(f"{PARTITION} --cluster {kind} --redis-server {server.binary}")
    assert code == 1, output
    assert verdicts(found) == {"txn": "refuted", "list": "refuted", "recovery": "ok", "errors": "ok"}
    assert "lost-append" in {violation["anomaly"] for violation in found["violations"]}
    cluster = found["cluster"]
    assert cluster["server"] == f"{kind.title()} {found['versions'][kind]} with Sentinel"
    fair = {"appendfsync": "always", "min-replicas-to-write": "1", "sentinel quorum": "2", "program": server.binary}
    assert fair.items() <= cluster["settings"].items()
    assert cluster["server"] in report
    assert "min-replicas-to-write" in report
    assert "leader (primary)" in report
    assert not any(words in report for words in ("and terms", "its term", ", term", ">term<"))
    assert "+switch-master" in next(tmp_path.glob("*/logs/n2-sentinel.log")).read_text()


@pytest.mark.usefixtures("partition_until_failover")
def test_raftkv_loses_nothing_in_the_same_partition(run):
    code, output, found, _ = run(f"{PARTITION} --cluster dev")
    assert code == 0, output
    assert verdicts(found) == {"txn": "ok", "list": "ok", "recovery": "ok", "errors": "ok"}
    assert len(found["faults"]) == 1


@pytest.mark.parametrize("server", SERVERS)
@pytest.mark.parametrize(
    "options",
    [
        "--nodes 1",
        f"--redis-config {PATIENT}",
        pytest.param(f"--redis-config {PATIENT} --redis-wait", marks=pytest.mark.soak),
    ],
)
def test_redis_without_faults_is_valid(run, server, options):
    code, output, found, _ = run(f"--cluster redis --redis-server {server.binary} -w all -n none --time 2 {options}")
    assert code == 0, output
    assert {"txn", "list", "register", "queue", "bank", "expiring"} <= {
        c["name"] for c in found["checks"] if c["judged"]
    }
    assert ("Sentinel" in found["cluster"]["server"]) == ("--nodes 1" not in options)


@pytest.mark.parametrize(("fsync", "expected"), [("always", 0), ("no", 1)])
def test_a_single_redis_survives_a_power_failure_only_if_it_syncs(run, fsync, expected):
    code, output, found, _ = run(
        f"--cluster redis --nodes 1 -w set -n power --time 1 --redis-config appendfsync={fsync}"
    )
    assert code == expected, output
    assert verdicts(found) == {"set": "refuted" if expected else "ok", "recovery": "ok", "errors": "ok"}


@pytest.mark.soak
@pytest.mark.parametrize("server", SERVERS)
@pytest.mark.parametrize(
    "nemeses", ["transfer,snapshots,restart,power,kill-all", "kill-leader,pause,clients-cut,lossy"]
)
def test_redis_recovers_from_other_faults_and_every_error_is_classified(run, monkeypatch, server, nemeses):
    monkeypatch.setattr("chaos.run.runner.FAULT_S", (2.5, 3.0))
    _, output, found, _ = run(f"--cluster redis --redis-server {server.binary} -w all -n {nemeses} --time 45")
    assert not found["findings"], output
    assert found["faults"]


def test_a_setting_that_redis_rejects_is_reported_with_its_words(run):
    code, output, *_ = run("--cluster redis --redis-config appendfsync=sometimes")
    assert code == 2
    assert "Redis did not start" in output
    assert "appendfsync sometimes" in output


@pytest.mark.parametrize("number", [signal.SIGTERM, pytest.param(signal.SIGINT, marks=pytest.mark.soak)])
def test_no_process_outlives_an_interrupted_run(tmp_path, number):
    options = ["--cluster", "redis", "-n", "clients-cut", "--time", "600", "--on-fault", "touch struck"]
    command = [sys.executable, "-m", "raftkv", "chaos", "run", *options]
    unignore = partial(signal.signal, number, signal.SIG_DFL)  # a shell's background jobs ignore SIGINT
    with subprocess.Popen(command, cwd=tmp_path, preexec_fn=unignore) as process:  # noqa: PLW1509 -- it takes no lock
        try:
            wait_until((tmp_path / "struck").exists, "a fault is injected", 120)
            assert len(processes_in(tmp_path)) >= 7, "three servers, three Sentinels and the proxy"
        finally:
            process.send_signal(number)
    assert not processes_in(tmp_path)
    assert list(tmp_path.glob("runs/*/report.html"))


@pytest.mark.parametrize("step", ["stop", "kill", "start"])
def test_an_interrupt_in_the_middle_of_a_restart_is_not_blamed_on_redis(tmp_path, monkeypatch, step):
    usual = getattr(Process, step)

    def interrupted(process):
        if step == "start":
            usual(process)
        else:
            process.send_signal(signal.SIGKILL)
            wait_until(lambda: not process.probe("PING"), "the server is down")
        raise KeyboardInterrupt

    with closing(RedisTarget(tmp_path, plan_deployment("redis", "", 1), frozenset())) as target:
        target.execute(0, "SET", "key", "value")
        if step == "start":
            target.stop(0)
        with monkeypatch.context() as patch, suppress(KeyboardInterrupt):
            patch.setattr(Process, step, interrupted)
            getattr(target, step)(0)
        target.heal()
        assert target.execute(0, "GET", "key") == b"value"


def test_a_failing_hook_ends_the_run_and_its_clients(run, tmp_path):
    code, output, _, _ = run("--cluster redis --nodes 1 -n pause-all --on-fault false --concurrency 2")
    assert code == 2
    assert "returned non-zero exit status 1" in output
    assert not processes_in(tmp_path)
    assert not [thread for thread in threading.enumerate() if thread.name.startswith("client ")]


# ---------------------------------------------------------------- the network and the client
def isolate(target, node):
    for other in target.others(node):
        target.links.cut(target.names[node], target.names[other])
        target.links.cut(target.names[other], target.names[node])


def client_of(target, node, **options):
    addresses = [target.sentinel_addresses[node]]
    return closing(SentinelClient(addresses, 0, threading.Event(), password=target.password, **options))


@pytest.mark.parametrize("server", SERVERS)
def test_a_partition_cuts_servers_and_sentinels_also_after_a_failover(tmp_path, server):
    deployment = plan_deployment("redis", server.binary, 3)
    with closing(RedisTarget(tmp_path, deployment, frozenset({"links"}))) as target:
        old = target.leader()
        isolate(target, old)
        (new,) = wait_until(lambda: leaders(target) - {old}, "a failover", 90)
        (last,) = set(target.others(new)) - {old}
        wait_until(lambda: target.servers[new].probe("SET", "before", "1"), "the new primary accepts writes", 90)
        wait_until(lambda: target.servers[last].probe("GET", "before"), "the write is replicated", 90)
        assert target.execute(old, "GET", "before") is None

        target.execute(new, "CONFIG", "SET", "min-replicas-to-write", "0")
        target.links.cut(target.names[new], target.names[last])  # the direction in which the replica only listens
        target.execute(new, "SET", "after", "1")

        def is_alone(node):
            others = target.sentinels[node].request("SENTINEL", "SENTINELS", SERVICE)
            return all("s_down" in as_fields(other)["flags"] for other in others)

        wait_until(lambda: all(map(is_alone, target.present)), "no Sentinel gets a reply from another")
        assert target.servers[last].probe("GET", "after") is None


def test_the_client_tells_rejected_writes_from_unreplicated_ones(tmp_path):
    deployment = plan_deployment("redis", "", 2, [PATIENT, "min-replicas-max-lag=600"])
    with closing(RedisTarget(tmp_path, deployment, frozenset({"links"}))) as target:
        with client_of(target, 1, wait_replicas=1) as client:
            isolate(target, 0)
            with pytest.raises(IndeterminateError, match="WAIT reached 0"):
                client.call("SET", "unreplicated", "1")
            assert target.execute(0, "GET", "unreplicated") == b"1"

        def lose_replicas(_):
            target.execute(0, "CONFIG", "SET", "min-replicas-to-write", "2")
            return [("SET", "key", "1")]

        with client_of(target, 0) as client:
            for write in (
                lambda: client.watch([("GET", "key")], lose_replicas),
                lambda: client.call("SET", "key", "1"),
                lambda: client.batch([("GET", "key"), ("SET", "key", "1")], atomic=True),
                lambda: client.call("EVAL", "return redis.call('SET', KEYS[1], 1)", "1", "key"),
            ):
                with pytest.raises(RefusedError, match="NOREPLICAS"):
                    write()
            assert client.call("GET", "key") is None
