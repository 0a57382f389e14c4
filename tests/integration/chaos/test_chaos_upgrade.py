"""Chaos runs that involve an earlier release."""

from __future__ import annotations

import re
from contextlib import closing
from random import Random

import pytest

from chaos.run.nemeses import NEMESES
from chaos.run.targets import LocalCluster
from chaos.run.upgrade import RollingUpgrade
from raftkv.server.disk import EXIT_DISK
from raftkv.versions import LATEST
from tests.integration.chaos.test_chaos_run import chaos, results
from tests.integration.releases import BEFORE_SHARDING, BEFORE_TIERING, PREVIOUS, SUPPORTS
from tests.repetition import scaled

pytestmark = pytest.mark.integration


def upgraded(tmp_path, releases, release, *args, run=chaos):
    """Run a rolling upgrade, assert that it is valid and raises the version, and return the directory and results."""
    done = run("run", "--other", str(releases.tree(release)), *args, cwd=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    assert f"the cluster version rose from {SUPPORTS[release]} to {LATEST}" in done.stdout
    return results(tmp_path / "runs")


def test_a_fault_strikes_between_the_steps_of_a_rolling_upgrade(light_chaos, tmp_path, releases):
    options = ("-n", "rolling-upgrade,transfer", "--nodes", "2", "--time", "1", "--concurrency", "3")
    directory, found = upgraded(tmp_path, releases, PREVIOUS, *options, run=light_chaos)
    assert [fault["name"] for fault in found["faults"]] == ["rolling-upgrade", "transfer", "rolling-upgrade"]
    for log in found["logs"].values():
        assert re.findall(r"cluster version version=(\d+)", (directory / log).read_text())[0] == str(SUPPORTS[PREVIOUS])


def test_faults_reach_an_old_node_and_a_version_that_stays_low_is_a_failure(tmp_path, releases):
    old, rng = SUPPORTS[PREVIOUS], Random(1)
    wanted, other = frozenset({"upgrade", "disk", "clock"}), str(releases.tree(PREVIOUS))
    with closing(LocalCluster(tmp_path, 1, wanted, rng, other=other, max_cluster_version=old)) as local:
        upgrade = RollingUpgrade([local])
        assert local.cluster.status(0)["supported_version"] == str(old)
        before = int(local.execute(0, "TIME")[0])
        local.shift_clock(0, -3600)
        local.cluster.wait_until(lambda: int(local.execute(0, "TIME")[0]) < before, "the clock jumps back")
        with NEMESES["disk-failed"].begin(local, rng):
            assert local.cluster.processes[0].returncode == EXIT_DISK
        local.heal()
        assert upgrade.check()["verdict"] == "unknown"
        with NEMESES["rolling-upgrade"].begin(local, rng):
            assert local.present == []
        local.heal()
        assert local.cluster.status(0)["supported_version"] == str(LATEST)
        local.timeout_s = 0.5
        late = upgrade.check()
        assert (late["verdict"], f"waiting for: cluster version {LATEST}" in late["note"]) == ("unknown", True)


@pytest.mark.soak
@pytest.mark.parametrize("release", [PREVIOUS, BEFORE_SHARDING])
def test_a_rolling_upgrade_under_every_workload(tmp_path, releases, release):
    nemeses = "rolling-upgrade,kill,partition,power,disk,clock,snapshots"
    upgraded(tmp_path, releases, release, "-w", "all", "-n", nemeses, "--time", str(scaled(60)))


@pytest.mark.soak
def test_a_rolling_upgrade_of_the_first_sharded_release(tmp_path, releases):
    options = ("-w", "append,bank,queue", "-n", "rolling-upgrade,rebalance,kill", "--shards", "2", "--concurrency", "9")
    upgraded(tmp_path, releases, BEFORE_TIERING, *options, "--time", str(scaled(60)))
