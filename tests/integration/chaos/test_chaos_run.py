"""End-to-end tests of ``raftkv chaos``, against a dev cluster and against an existing cluster."""

from __future__ import annotations

import json
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from chaos.clients import IndeterminateResult
from chaos.run import failover
from chaos.run.nemeses import NEMESES, select_nemeses
from chaos.run.results import Fault
from chaos.run.start import select_workloads
from chaos.workloads import FINAL_READS, WORKLOADS
from raftkv.admin import probe
from raftkv.errors import ConfigError
from tests.repetition import in_soak, scaled


def chaos(*args, cwd):
    command = [sys.executable, "-m", "raftkv", "chaos", *args]
    return subprocess.run(command, cwd=cwd, capture_output=True, text=True, check=False, timeout=scaled(240) + 240)


def results(runs):
    (directory,) = Path(runs).iterdir()
    return directory, json.loads((directory / "results.json").read_text())


@pytest.mark.quick
@pytest.mark.integration
@pytest.mark.parametrize("load", ["light", in_soak("full")])
def test_run_on_a_dev_cluster_produces_a_verdict_and_a_report(light_chaos, tmp_path, load):
    run, seconds = (light_chaos, 6) if load == "light" else (chaos, scaled(14))
    done = run(
        "run",
        "--workload",
        "all",
        "--nemesis",
        "partition,kill-leader,clock,pause-leader",
        "--time",
        str(seconds),
        "--concurrency",
        "26",
        "--seed",
        "7",
        cwd=tmp_path,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    directory, found = results(tmp_path / "runs")
    assert found["verdict"] == "ok"
    assert found["seed"] == 7
    assert set(found["workloads"]) == set(WORKLOADS) - {"mixed"}
    assert {item["verdict"] for item in found["checks"]} == {"ok"}
    assert {item["name"] for item in found["checks"] if item["judged"]} == FINAL_READS.keys() - {"record"}
    assert found["counts"]["ok"] >= 20 * (1 + len(found["faults"])), "writes are awaited before and after each fault"
    assert found["faults"]
    assert any(role == "leader" for _, role, _ in found["roles"]["n1"] + found["roles"]["n2"] + found["roles"]["n3"])
    assert "<html" in (directory / "report.html").read_text()
    assert "node started" in (directory / "logs" / "n1.log").read_text()
    assert f"\nVALID  runs/{directory.name}/report.html" in done.stdout

    assert light_chaos("check", str(directory / "history.jsonl"), cwd=tmp_path).returncode == 0
    lines = (directory / "history.jsonl").read_text().splitlines()
    index = next(
        number
        for number, line in enumerate(lines)
        if (event := json.loads(line))["type"] == "ok" and event["action"] == "transfer"
    )
    forged = json.loads(lines[index]) | {"action": "read", "value": [1, 2, 3]}
    begun = next(
        number
        for number in range(index, -1, -1)
        if json.loads(lines[number])["process"] == forged["process"] and number < index
    )
    lines[begun] = json.dumps(json.loads(lines[begun]) | {"action": "read", "value": None})
    lines[index] = json.dumps(forged)
    (tmp_path / "lie.jsonl").write_text("\n".join(lines))
    checked = light_chaos("check", "lie.jsonl", cwd=tmp_path)
    assert checked.returncode == 1
    assert "the accounts sum to 6, not 800" in checked.stdout


@pytest.mark.soak
@pytest.mark.integration
def test_plain_clients_of_surviving_nodes_get_no_unknown_outcome(tmp_path):
    seconds = str(max(20, scaled(20)))  # long enough for two faults
    done = chaos("run", "--plain", "-w", "all", "-n", "kill-leader", "--time", seconds, "--seed", "7", cwd=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    _, found = results(tmp_path / "runs")
    assert len(found["faults"]) >= 2
    assert found["counts"]["info"], "clients of the killed nodes do get them"
    assert [item["verdict"] for item in found["checks"] if item["name"] == "failover"] == ["ok"]


def test_only_a_broken_connection_to_a_killed_node_may_leave_an_outcome_unknown():
    names, faults = {"h:1": "n1", "h:2": "n2"}, [Fault("kill-leader", "n1", 5.0, 8.0)]
    assert failover.violations([(5.1, IndeterminateResult("h:1", True, "reset"))], faults, names) == []
    for result in [
        (5.1, IndeterminateResult("h:2", False, "UNKNOWN")),
        (5.1, IndeterminateResult("h:2", True, "reset")),
        (4.0, IndeterminateResult("h:1", True, "reset")),
        (9.0, IndeterminateResult("h:1", False, "UNKNOWN")),
    ]:
        assert len(failover.violations([result], faults, names)) == 1, result
    assert failover.applies(select_nemeses("kill-leader,kill-follower"), 3)
    assert not failover.applies(select_nemeses("kill"), 3), "killing all nodes leaves no survivor"
    assert not failover.applies(select_nemeses("kill-leader"), 2), "the survivor is no majority"


@pytest.mark.integration
@pytest.mark.parametrize("load", ["light", in_soak("full")])
def test_run_attaches_to_an_existing_cluster_and_calls_the_fault_hook(cluster, light_chaos, tmp_path, load):
    run, seconds = (light_chaos, 3) if load == "light" else (chaos, scaled(6))
    with cluster.connect(0) as connection:
        connection.request("ACL", "SETUSER", "ops", "on", ">chosen", "role:admin")
        connection.request("ACL", "SETUSER", "default", "off")
    hook = 'echo "$CHAOS_PHASE $CHAOS_FAULT" >> faults.txt'
    done = run(
        "run",
        "--cluster",
        ",".join(cluster.addresses),
        "--nemesis",
        "transfer,snapshots",
        "--workload",
        "append,bank,lock",
        "--time",
        str(seconds),
        "--concurrency",
        "9",
        "--on-fault",
        hook,
        "--user",
        "ops",
        "--password",
        "chosen",
        cwd=tmp_path,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    _, found = results(tmp_path / "runs")
    assert found["cluster"]["kind"] == "attached"
    assert found["verdict"] == "ok"
    assert not any(
        b"--password chosen" in path.read_bytes() for path in (tmp_path / "runs").rglob("*") if path.is_file()
    )
    assert f"begin {found['faults'][0]['name']}" in (tmp_path / "faults.txt").read_text()


@pytest.mark.integration
def test_invalid_options_are_rejected_before_the_run_starts(shared_cluster, light_chaos, tmp_path):
    def refused(*args):
        done = light_chaos("run", *args, cwd=tmp_path)
        assert done.returncode == 2, done.stdout + done.stderr
        assert not (tmp_path / "runs").exists()
        return done.stderr

    assert "unknown workload 'apend'; valid workloads: register, append" in refused("--workload", "apend")
    assert "unknown nemesis 'partitoin'; valid nemeses: partition-leader" in refused("--nemesis", "partitoin")
    assert "needs nodes with tiering; add --tier" in refused("--nemesis", "tier-flip")
    assert "--tier starts a cluster of its own" in refused("--tier", "--cluster", shared_cluster.addresses[0])
    stderr = refused("--cluster", shared_cluster.addresses[0], "--nemesis", "kill")
    assert "use transfer, snapshots" in stderr
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))  # it does not listen, so connections are refused
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        assert "no raftkv node answers" in refused("--cluster", address, "--nemesis", "none")


@pytest.mark.parametrize("load", ["light", in_soak("full")])
def test_sharded_run_moves_the_keys_of_its_workloads(light_chaos, tmp_path, load):
    if load == "light":
        run, size = light_chaos, ("--shards", "2", "--nodes", "1", "--time", "5", "-n", "rebalance,kill-leader")
    else:
        run, size = chaos, ("--shards", "3", "--time", str(scaled(60)), "-n", "rebalance,kill,partition")
    done = run("run", "-w", "register,append,queue,expiry,bank", *size, cwd=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    directory, found = results(tmp_path / "runs")
    assert {"ownership", "moves"} < {check["name"] for check in found["checks"]}
    assert any(move["keys"] for move in found["moves"])
    assert "Slot migrations" in (directory / "report.html").read_text()


def test_a_cluster_that_does_not_start_gives_no_verdict(light_chaos, tmp_path, monkeypatch):
    monkeypatch.setenv("RAFTKV_MAXMEMORY", "plenty")
    done = light_chaos("run", "--nodes", "1", "-n", "none", cwd=tmp_path)
    assert done.returncode == 2
    assert "could not start" in done.stderr
    assert "plenty" in done.stderr


def test_a_run_waits_for_its_cluster_and_a_failed_hook_gives_no_verdict(
    make_cluster, light_chaos, tmp_path, monkeypatch
):
    def start_after_the_first_probe(*_args, **_options):
        monkeypatch.setattr(probe, "status", status)
        cluster.start_all()

    cluster, status = make_cluster(1, start=False), probe.status
    monkeypatch.setattr(probe, "status", start_after_the_first_probe)
    options = ("--cluster", cluster.addresses[0], "--wait", "60", "-n", "snapshots", "--on-fault", "exit 7")
    done = light_chaos("run", *options, cwd=tmp_path)
    assert done.returncode == 2
    assert "exit status 7" in done.stderr


def test_nemesis_name_selects_all_nemeses_with_that_prefix():
    assert {nemesis.name for nemesis in select_nemeses("kill")} == {"kill-leader", "kill-follower", "kill-all"}
    assert [nemesis.name for nemesis in select_nemeses("transfer,none")] == ["transfer"]
    assert {nemesis.name for nemesis in select_nemeses("all")} == NEMESES.keys() - {
        "upgrade",
        "rolling-upgrade",
        "rebalance",
        "balance",
        "partition-shard",
        "kill-all-shards",
        "pause-all-shards",
        "power-all-shards",
        "tier-flip",
    }
    everything = select_nemeses("all,upgrade,rolling-upgrade", sharded=True, tier=True)
    assert {nemesis.name for nemesis in everything} == NEMESES.keys() - {"old-disks-any", "balance"}
    with pytest.raises(ConfigError, match="leave out --shards"):
        select_nemeses("old-disks-any", sharded=True)
    assert [workload.name for workload in select_workloads("queue,append")] == ["queue", "append"]
    with pytest.raises(ConfigError, match="unknown nemesis 'x'"):
        select_nemeses("kill,x")


def test_follower_nemeses_are_refused_on_a_single_node(tmp_path):
    done = chaos("run", "--nodes", "1", "--nemesis", "kill-follower", cwd=tmp_path)
    assert (done.returncode, "needs a follower" in done.stderr) == (2, True)
    assert {nemesis.name for nemesis in select_nemeses("kill", nodes=1)} == {"kill-leader", "kill-all"}


def test_a_wipe_needs_a_majority_without_the_wiped_node():
    with pytest.raises(ConfigError, match=r"wipe needs a majority .* at least 3 nodes"):
        select_nemeses("wipe", nodes=2)
    assert not any("wipe" in nemesis.name for nemesis in select_nemeses("all", nodes=2))


def test_list_shows_every_workload_and_nemesis(tmp_path):
    listed = chaos("list", cwd=tmp_path).stdout
    for item in [*WORKLOADS, *NEMESES]:
        assert f"  {item} " in listed
