"""Every nemesis takes effect in a sharded cluster, which survives it while slots move."""

from __future__ import annotations

import time
from contextlib import closing
from random import Random
from tempfile import mkdtemp

import pytest

from chaos.cluster import wait_until
from chaos.run import old_disks
from chaos.run.nemeses import NEMESES, select_nemeses
from chaos.run.sharded_target import ShardedTarget
from chaos.run.targets import LocalCluster
from raftkv.server.disk import EXIT_DISK
from tests.integration.chaos.test_chaos_run import chaos, results
from tests.integration.conftest import wait_for_version
from tests.integration.consensus.test_upgrades import lead
from tests.integration.releases import PREVIOUS
from tests.repetition import scaled

pytestmark = pytest.mark.integration
SHARDED_RUNS = (
    "partition",
    "clients-cut,slow,throttled,lossy",
    "kill",
    "pause,clock",
    "power,restart",
    "disk,flip",
    "members",
    "wipe,power",
    "old-disks",
    "transfer,snapshots",
    "balance,kill-leader",
    "tier-flip",
    "upgrade",
    "rolling-upgrade,kill-leader,partition-leader",
)
SECONDS_PER_FAULT = 15


@pytest.fixture(scope="module")
def target(tmp_path_factory):
    """Two shards of one node each. The second has not been added, so nothing writes to it."""
    wanted = frozenset({"disk", "power", "shards"})
    with closing(ShardedTarget(tmp_path_factory.mktemp("shards"), 2, 1, wanted, Random(1))) as started:
        yield started


def test_a_failed_disk_stops_the_leader_of_an_idle_shard(target):
    idle = target.shards[1]
    with NEMESES["disk-failed"].begin(idle, Random(1)):
        assert idle.cluster.processes[0].returncode == EXIT_DISK
    target.heal()


def test_a_slow_disk_delays_writes(target):
    with NEMESES["disk-slow"].begin(target.shards[0], Random(1)):
        begun = time.monotonic()
        target.execute(0, "SET", "slow", "1")
        assert time.monotonic() - begun >= 0.3


def test_a_power_cut_discards_what_any_shard_has_not_synced(target):
    unsynced = [shard.cluster.members[0].data / "unsynced" for shard in target.shards]
    target.execute(0, "SET", "synced", "1")
    for path in unsynced:
        path.touch()
    with NEMESES["power-all-shards"].begin(target, Random(1)):
        assert target.present == []
        assert not any(path.exists() for path in unsynced)
    target.heal()
    assert target.execute(0, "GET", "synced") == b"1"


def test_a_leaders_clock_that_jumps_ahead_alone_expires_no_key(tmp_path):
    def shift(node):
        local.shift_clock(node, 3600)
        wait_until(lambda: int(local.execute(node, "TIME")[0]) > time.time() + 3000, "the node's clock jumps")

    def has_pinged():
        return int(local.cluster.status(leader)["quorum_round_trip_us"]) > 0

    with closing(LocalCluster(tmp_path, 3, frozenset({"clock"}), Random(1))) as local:
        leader = local.leader()
        local.execute(leader, "SET", "key", "value", "EX", "1800")
        wait_until(has_pinged, "a peer has answered a ping")
        shift(leader)
        local.execute(leader, "SET", "other", "value")
        assert 1500 < local.execute(leader, "TTL", "key") <= 1800
        for node in local.others(leader):
            shift(node)
        wait_until(lambda: local.execute(leader, "GET", "key") is None, "time follows the majority")


def test_slots_move_again_after_a_single_nodes_clock_has_jumped_ahead(tmp_path):
    ahead = Random(1)
    ahead.choice = max
    with closing(ShardedTarget(tmp_path, 2, 1, frozenset({"clock"}), Random(1))) as target:
        key = target.cluster.key_in(1)
        with NEMESES["clock-leader"].begin(target.shards[1], ahead) as what:
            assert what == "s1-n1 +60 s"
            wait_until(lambda: int(target.execute(1, "TIME")[0]) > time.time() + 50, "the node's clock jumps")
            target.execute(1, "SET", key, "value", "EX", "1000")
            deadline = target.execute(1, "EXPIRETIME", key)
            target.cluster.move_key(key, 0, wait=False)
            wait_until(lambda: "Synchronize" in target.cluster.status()["last_error"], "the move is refused")
        target.settle()
        assert target.execute(0, "GET", key) == b"value"
        assert target.execute(0, "EXPIRETIME", key) == pytest.approx(deadline - 60, abs=5)
        target.cluster.move_key(key, 1)
        assert target.execute(1, "EXPIRETIME", key) == pytest.approx(deadline, abs=5)


def test_a_wiped_member_is_kept_out_and_then_gets_its_data_back(tmp_path):
    with closing(LocalCluster(tmp_path, 3, frozenset({"members", "power"}), Random(1))) as local:
        local.execute(local.leader(), "SET", "key", "kept")
        for refusal in ("MISCONF", "CLUSTERDOWN"):  # a founder halts, and a node with --join waits
            with NEMESES["wipe-leader"].begin(local, Random(1)) as name:
                node = local.names.index(name)
                with local.cluster.connect(node) as connection:
                    assert connection.call("GET", "key").startswith(refusal)
            local.heal()
            lead(local.cluster, node)
            assert local.execute(node, "GET", "key") == b"kept"
        local.wipe(node)
        local.discard_unsynced([node])
        assert not local.cluster.members[node].data.exists(), "a power cut must not undo a wipe"


@pytest.mark.parametrize(
    ("nodes", "absent"), [([0, 1], [2]), pytest.param([0, 1, 2], [], marks=pytest.mark.soak)], ids=["majority", "all"]
)
def test_old_disks_lose_only_the_writes_after_their_copies(tmp_path, monkeypatch, nodes, absent):
    def write(_target, _rng):
        written.append(f"key{len(written)}")
        old_disks._commit(local, "SET", written[-1], "1")

    written = []
    monkeypatch.setattr(old_disks, "_write", write)
    with closing(LocalCluster(tmp_path, 3, frozenset({"power"}), Random(1))) as local:
        wait_for_version(local.cluster)  # copies without the incarnation ID would commit another
        local.execute(local.leader(), "SET", "before", "1")
        old_disks.revert_any(local, nodes, absent, Random(1))
        for node in range(3):
            assert local.execute(node, "MGET", "before", written[len(nodes) - 1], written[-1]) == [b"1", None, b"1"]


@pytest.mark.parametrize(("name", "nodes"), [("old-disks-minority", "3"), ("old-disks-any", "1")])
def test_the_clients_lose_nothing_to_old_disks(light_chaos, tmp_path, name, nodes):
    options = ("-w", "append,set", "-n", name, "--nodes", nodes, "--time", "1", "--concurrency", "6")
    done = light_chaos("run", *options, cwd=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    assert results(tmp_path / "runs")[1]["faults"][0]["name"] == name


def test_every_nemesis_has_a_sharded_run():
    selected = select_nemeses(",".join(("rebalance", *SHARDED_RUNS)), sharded=True, tier=True)
    assert {nemesis.name for nemesis in selected} == NEMESES.keys() - {"old-disks-any"}


@pytest.mark.soak
@pytest.mark.parametrize("names", SHARDED_RUNS)
def test_a_sharded_cluster_survives_each_fault_while_slots_move(tmp_path, releases, names):
    options = ["-w", "register,append,txn,queue,expiry,lock", "--shards", "2", "--concurrency", "10"]
    options += ["--tier"] if names == "tier-flip" else []
    options += ["--other", str(releases.tree(PREVIOUS))] if "upgrade" in names else []
    left = {nemesis.name for nemesis in select_nemeses(names, sharded=True, tier=True)}
    while left:  # on a busy machine, a run may end before each has had its turn
        nemeses, seconds = ",".join(["rebalance", *sorted(left)]), scaled(SECONDS_PER_FAULT * (len(left) + 1))
        runs = mkdtemp(dir=tmp_path)
        done = chaos("run", "-n", nemeses, "--time", str(seconds), "--runs", runs, *options, cwd=tmp_path)
        assert done.returncode == 0, done.stdout + done.stderr
        left -= {fault["name"] for fault in results(runs)[1]["faults"]}


@pytest.mark.soak
@pytest.mark.parametrize("names", ["wipe", "old-disks"])
def test_every_workload_survives_wiped_and_old_disks(tmp_path, names):
    done = chaos("run", "-w", "all", "-n", names, "--time", str(scaled(40)), cwd=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
