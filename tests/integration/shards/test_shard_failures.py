"""Plans on real processes while nodes crash, fall behind, run out of space or are replaced."""

import secrets
import shutil
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from chaos.cluster import wait_until
from chaos.patches import Patch
from chaos.shards import slot_of
from raftkv.client import RaftKV
from raftkv.errors import RaftKVError
from raftkv.store.slots import SLOTS
from tests.forks import FORKS
from tests.injected import bugs, faults, limits
from tests.injected.buggy_command import BROKEN
from tests.integration.conftest import wait_for_version
from tests.integration.consensus import test_catch_up as catch_up
from tests.integration.consensus import test_digest as digest
from tests.integration.consensus import test_membership as membership
from tests.integration.releases import BEFORE_SHARDING
from tests.integration.shards.test_shard_control import wait_for_error

pytestmark = pytest.mark.soak

KEYS = 6000


def fill(cluster):
    with RaftKV(cluster.addresses) as client:
        pipeline = client.pipeline()
        for number in range(KEYS):
            pipeline.set(f"k{number}", b"x" * 300)
        pipeline.execute()


@contextmanager
def counting(cluster):
    """Increment counters in all shards meanwhile, and check that each increment is applied exactly once."""
    stop, counts, problems = threading.Event(), Counter(), []

    def run():
        try:
            with RaftKV(cluster.addresses, deadline_s=60) as client:
                while not stop.wait(0.002):
                    counts[key := f"k{KEYS + counts.total() % 50}"] += 1
                    assert client.incr(key) == counts[key]
        except Exception as error:  # noqa: BLE001 -- raised in the test's thread
            problems.append(error)

    thread = threading.Thread(target=run)
    thread.start()
    try:
        wait_until(lambda: len(counts) == 50 or problems, "all counters exist")
        yield
    finally:
        stop.set()
        thread.join()
    assert not problems


def assert_intact(cluster):
    assert sum(shard["keys"] for shard in cluster.wait_idle(60)["shards"]) == KEYS + 50
    cluster.assert_one_owner_per_slot()
    for shard in cluster.shards:
        shard.wait_converged()


def test_a_plan_survives_crashes_after_every_step(make_sharded, tmp_path):
    cluster = make_sharded(shards=0, nodes=3, fsync="no")
    for _ in range(3):
        cluster.prepare().patches = dict.fromkeys(range(3), Patch.of(faults.crash_after_order, str(tmp_path)))
    cluster.start(3)
    fill(cluster)
    cluster.move(0, SLOTS - 1, 1)
    source, target = 1, 2
    with counting(cluster):
        for step in ("SetDirectory", "Freeze", "Stage", "Give", "Take", "Done"):
            for role in ("source", "target", "hub", "all"):
                nodes = [(shard, node) for shard in range(3) for node in range(3)]
                if (victim := {"source": source, "target": target, "hub": 0}.get(role)) is not None:
                    nodes = [(victim, cluster[victim].leader())]
                if step == "SetDirectory":
                    cluster.move(0, SLOTS - 1, target, wait=False)
                    for shard, node in nodes:
                        cluster[shard].kill(node)
                else:
                    (tmp_path / step).write_text(" ".join(str(cluster[shard].pids[node]) for shard, node in nodes))
                    cluster.move(0, SLOTS - 1, target, wait=False)
                wait_until(lambda nodes=nodes: all(n not in cluster[s].running for s, n in nodes), "the crash")
                if victim is None:
                    cluster.heal()
                cluster.wait_idle(60)
                cluster.heal()
                assert cluster.claims()[target] == set(range(SLOTS))
                source, target = target, source
    assert_intact(cluster)


def call(shard, *words, node=None):
    with shard.connect(shard.leader() if node is None else node) as connection:
        return connection.call(*words)


def test_followers_catch_up_by_snapshot_during_a_move_and_then_lead(make_sharded, tmp_path):
    cluster, hold = make_sharded(shards=0, nodes=3, fsync="no", **catch_up.TINY), tmp_path / "hold"
    for _ in range(2):
        cluster.prepare().patches = dict.fromkeys(range(3), Patch.of(faults.hold_moves, str(hold)))
    cluster.start(2)
    fill(cluster)
    away = [shard.follower() for shard in cluster.shards]
    for shard, node in zip(cluster.shards, away, strict=True):
        shard.kill(node)
    hold.touch()
    cluster.move(0, 4999, 1, wait=False)
    wait_until(lambda: cluster.status()["moves"], "a move is open")
    for shard, node, key in zip(cluster.shards, away, "ca", strict=True):  # neither key is frozen
        known = shard.applied(shard.leader())

        def compacted(shard=shard, known=known, key=key):
            assert (call(shard, "SET", key, secrets.token_bytes(500_000)), call(shard, "DEL", key)) == ("OK", 1)
            return all(catch_up.status_int(shard, other, "first_index") > known for other in shard.running)

        wait_until(compacted, "the log is compacted")
        shard.heal()
        assert catch_up.status_int(shard, node, "first_index") > known
    assert call(cluster[1], "RAFT.TRANSFER", cluster[1].members[away[1]].node_id) == "OK"
    hold.unlink()
    with counting(cluster):
        assert call(cluster[0], "RAFT.TRANSFER", cluster[0].members[away[0]].node_id) == "OK"
        cluster.wait_idle()
    assert_intact(cluster)


@pytest.mark.parametrize("replaced", [0, 1])
def test_all_members_of_a_shard_are_replaced_while_the_other_shard_is_down(make_sharded, replaced):
    cluster = make_sharded(shards=0, fsync="no")
    for _ in range(2):
        cluster.prepare(spare_nodes=1)
    cluster.start(2)
    fill(cluster)
    shard, other = cluster[replaced], cluster[1 - replaced]
    key = cluster.key_in(replaced)
    other.kill(0)
    membership.add(shard, 1)
    membership.remove(shard, 0)
    shard.kill(0)
    other.heal()
    wait_until(lambda: call(other, "GET", key).endswith(shard.addresses[1]), "redirects name the new member", 15)
    with counting(cluster):
        cluster.remove(1, "FORCE")
    assert_intact(cluster)


def test_a_shard_without_disk_space_gives_slots_but_takes_none(make_sharded):
    cluster = make_sharded(shards=2, fsync="no")
    if shutil.disk_usage(cluster[1].members[0].data).free >= 1 << 40:
        pytest.skip("more is free than disk_low_bytes can ask for")
    fill(cluster)
    key = cluster.key_in(1)
    assert call(cluster[1], "CONFIG", "SET", "disk-high-bytes", "1024gb", "disk-low-bytes", "1024gb") == "OK"
    wait_until(lambda: call(cluster[1], "SETRANGE", key, 0, "") != 0, "the alarm is raised")
    cluster.move(0, 99, 1, wait=False)
    wait_for_error(cluster, "is full")
    cluster.admin("CANCEL")
    cluster.wait_idle(10)
    cluster.remove(1, "FORCE")
    assert cluster.status()["shards"][0]["keys"] == KEYS


def test_a_full_shard_accepts_writes_again_once_slots_have_left(make_sharded):
    cluster = make_sharded(shards=1, spares=1, fsync="no")
    fill(cluster[0])
    used = cluster.status()["shards"][0]["bytes"]
    assert call(cluster[0], "CONFIG", "SET", "maxmemory", used * 3 // 4) == "OK"
    wait_until(lambda: str(call(cluster[0], "SET", "b", 1)).startswith("OOM"), "memory is full")
    cluster.add(1)
    wait_until(lambda: call(cluster[0], "SET", "b", 1) == "OK", "writes are accepted", 5)


def test_a_shard_recovers_from_a_failed_apply_and_from_divergence_during_a_plan(make_sharded):
    cluster = make_sharded(shards=0, nodes=3, fsync="no", digest_interval=32, request_timeout_ms=30_000)
    cluster.prepare().patches = dict.fromkeys(range(3), BROKEN)
    cluster.prepare().patches = {0: Patch.of(bugs.diverge_on_incrbyfloat)}
    cluster[1].may_diverge = True
    cluster.start(2)
    fill(cluster)
    cluster.move_key("poisoned", 1)
    bug = cluster.key_in(0, "bug:during:raise:")
    with counting(cluster):
        call(cluster[1], "INCRBYFLOAT", "poisoned", 1)
        first = slot_of("poisoned") + 1
        cluster.move(max(first, 8192), SLOTS - 1, 0, wait=False)
        assert "internal error" in call(cluster[0], "INCRBYFLOAT", bug, 1)
        digest.verify_until(cluster[1], lambda: digest.metric(cluster[1], 0, "state_repairs_total") == 1, "the repair")
        cluster.wait_idle()
        assert call(cluster[1], "GET", bug, node=0).startswith("MOVED")
        assert call(cluster[1], "DEL", "poisoned") == 1
        cluster.rebalance(wait=False)
    assert_intact(cluster)


def test_followers_redirect_and_blocked_clients_follow_their_slot(make_sharded):
    cluster = make_sharded(shards=2, nodes=3, fsync="no", redirect="moved", requirepass="secret")
    key, follower = cluster.key_in(0), cluster[0].follower()
    leaders = [shard.addresses[shard.leader()] for shard in cluster.shards]
    assert call(cluster[0], "SET", key, 1, node=follower) == f"MOVED {slot_of(key)} {leaders[0]}"
    assert call(cluster[0], "ACL", "SETUSER", "app", "on", ">pw", "~*", "+@all", "-@admin") == "OK"
    with cluster.connect(1) as restricted:
        restricted.request("AUTH", "app", "pw")
        assert restricted.call("RAFT.SHARDS", "REMOVE", 1).startswith("NOPERM")
    with ThreadPoolExecutor() as pool, RaftKV(cluster.addresses, username="app", password="pw") as client:
        popped = pool.submit(client.blpop, [key], 30)
        wait_until(lambda: b"blocked_clients:1" in call(cluster[0], "INFO", "clients"), "the client blocks")
        cluster.move_key(key, 1)
        for words in (("SET", key, 1), ("GET", key), ("BLPOP", key, 1), ("WATCH", key), ("SPUBLISH", key, 1)):
            assert call(cluster[0], *words, node=follower) == f"MOVED {slot_of(key)} {leaders[1]}"
        call(cluster[1], "RPUSH", key, "job")
        assert popped.result(10)[1] == b"job"


def test_a_removed_shard_can_be_added_again_only_with_empty_directories(make_sharded):
    cluster = make_sharded(shards=2, fsync="no")
    fill(cluster)
    cluster.remove(1)
    cluster.remove(1, "FORCE")
    with pytest.raises(RaftKVError, match="is or was shard 1"):
        cluster.add(1)
    cluster[1].kill(0)
    shutil.rmtree(cluster[1].members[0].data)
    cluster[1].heal()
    wait_for_version(cluster[1])
    with counting(cluster[0]):
        added = FORKS.run("shards", "add", cluster[1].addresses[0], "--address", cluster[0].addresses[0])
        assert "shard 2 is active" in added.stdout, added.stderr
    assert_intact(cluster)


@pytest.mark.parametrize("old", [0, 1])
def test_a_node_of_an_older_release_prevents_sharding(make_sharded, releases, old):
    cluster = make_sharded(shards=0, nodes=2, fsync="no")
    for shard in (cluster.prepare(), cluster.prepare()):
        if shard is cluster[old]:
            releases.start(shard, 0, BEFORE_SHARDING)
        shard.heal()
    wait_for_version(cluster[1 - old])
    for leader in (0, 1):
        call(cluster[old], "RAFT.TRANSFER", cluster[old].members[leader].node_id)
        wait_until(lambda leader=leader: cluster[old].leader() == leader, "the leader has changed")
        member = cluster[1].members[1]
        add = ("ADD", cluster[1].status(1)["cluster"], member.node_id, f"127.0.0.1:{member.peer_port}")
        reply = call(cluster[0], "RAFT.SHARDS", *add, node=1)
        assert "needs cluster version 7" in reply or "upgrade it" in reply
    for shard in cluster.shards:
        assert call(shard, "MSET", "a", 1, "b", 2) == "OK"


def test_a_new_shard_that_is_gone_for_good_can_be_given_up(make_sharded):
    cluster = make_sharded(shards=1, spares=1, fsync="no")
    fill(cluster[0])
    call(cluster[1], "CONFIG", "SET", "maxmemory", 1)
    cluster.add(1, wait=False)
    wait_for_error(cluster, "shard 1 is full")
    cluster[1].kill(0)
    for words in (("cancel", "--no-wait"), ("remove", "1", "--force")):
        done = FORKS.run("shards", *words, "--address", cluster[0].addresses[0])
        assert done.returncode == 0, done.stderr
    assert (call(cluster[0], "DBSIZE"), call(cluster[0], "FLUSHALL")) == (KEYS, "OK")


def test_a_value_of_32_mib_moves_with_force(make_sharded):
    cluster = make_sharded(shards=2, nodes=3, fsync="no")
    key = cluster.key_in(1)
    call(cluster[1], "SETRANGE", key, (32 << 20) - 1, "x")
    cluster.move_key(key, 0, "FORCE", wait=False)
    cluster.wait_idle(40)
    assert call(cluster[0], "STRLEN", key) == 32 << 20


def test_leaders_spread_over_hosts(make_sharded):
    cluster = make_sharded(shards=0, nodes=3, fsync="no")
    for _ in range(3):
        shard = cluster.prepare()
        peers = [f"127.0.0.{member.number}:{member.peer_port}" for member in shard.members]
        founders = ",".join(f"{member.node_id}={peer}" for member, peer in zip(shard.members, peers, strict=True))
        for node, peer in enumerate(peers):
            shard.extra_args[node] = ["--peer-listen", peer, "--peers", founders]
            shard.patches[node] = Patch.of(limits.spread_leaders_sooner)
    cluster.start(1, spares=2)
    for shard in cluster.shards:
        call(shard, "RAFT.TRANSFER", shard.members[0].node_id)
        wait_until(lambda shard=shard: shard.leader() == 0, "the first host leads")
    cluster.add(1)
    cluster.add(2)
    wait_until(lambda: {shard.leader() for shard in cluster.shards} == {0, 1, 2}, "each host leads one shard")


def test_a_script_in_an_eventual_database_cannot_forge_a_refusal(make_sharded):
    cluster = make_sharded(shards=0, fsync="no")
    cluster.prepare().extra_env[0] = {"RAFTKV_EVENTUAL": "1"}
    cluster.start(2)
    with cluster.connect(0) as connection:
        connection.request("SELECT", 1)
        reply = connection.call("EVAL", "redis.call('incr', 'n') return {err='WRONGSHARD 5'}", 0)
        assert (reply.endswith("WRONGSHARD 5"), connection.call("GET", "n")) == (True, b"1")
