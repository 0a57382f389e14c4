"""Chaos runs with tiering. The nodes are not forked, because they need a preloaded library."""

from __future__ import annotations

import pytest

from chaos import workloads
from tests.integration.chaos.test_chaos_run import chaos, results
from tests.repetition import scaled

pytestmark = pytest.mark.integration
pytest.importorskip("rocksdict")
WORKLOADS = "register,append,set,queue,pipelines"


def valid_run(tmp_path, *args):
    done = chaos("run", "--tier", *args, cwd=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    directory, found = results(tmp_path / "runs")
    assert found["tier"]["spilled"]
    assert found["tier"]["loaded"] >= found["tier"]["loaded_from_files"] > 0
    assert "cold values read" in (directory / "report.html").read_text()
    return found


def test_a_node_with_flipped_bits_in_its_tier_exits_and_loses_nothing(tmp_path):
    found = valid_run(
        tmp_path, "-w", "register,append", "-n", "tier-flip", "--nodes", "1", "--time", "1", "--seed", "1"
    )
    assert found["faults"][0]["what"].endswith(" bits")


@pytest.mark.soak
@pytest.mark.parametrize("nemesis", ["kill", "power", "disk-slow", "tier-flip"])
@pytest.mark.parametrize("shards", [1, 2])
def test_every_fault(tmp_path, nemesis, shards):
    nemeses = f"{nemesis},rebalance" if shards > 1 else nemesis
    found = valid_run(tmp_path, "-w", WORKLOADS, "-n", nemeses, "--shards", str(shards), "--time", str(scaled(30)))
    if nemesis == "disk-slow" and shards == 1:
        assert found["tier"]["slowed_reads"]
        assert found["tier"]["slowed_writes"]


@pytest.mark.soak
@pytest.mark.parametrize("workload", ["backlog", "jobs"])
def test_a_queue_that_is_larger_than_memory(tmp_path, workload):
    valid_run(tmp_path, "-w", workload, "-n", "kill,partition,snapshots,members", "--time", str(scaled(30)))


@pytest.mark.soak
def test_every_linearizable_workload(tmp_path):
    names = ",".join(
        name for name, workload in workloads.WORKLOADS.items() if name != "mixed" and not workload.eventual
    )
    valid_run(tmp_path, "-w", names, "-n", "kill,partition,snapshots,members", "--time", str(scaled(30)))


@pytest.mark.soak
def test_every_workload(tmp_path):
    """A short run, because eventual databases are never spilled, and soon fill the memory limit."""
    valid_run(tmp_path, "-w", "all", "-n", "snapshots", "--time", "6")


@pytest.mark.soak
def test_a_run_whose_values_are_never_spilled_is_unknown(tmp_path):
    done = chaos("run", "--tier", "-w", "counter", "-n", "none", "--time", "3", cwd=tmp_path)
    assert done.returncode == 3, done.stdout + done.stderr
    assert "tiering was not tested" in done.stdout
