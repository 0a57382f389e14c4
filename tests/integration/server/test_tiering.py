"""Real nodes that hold more data than their memory limit."""

from __future__ import annotations

import pytest
import redis

from chaos.cluster import wait_until
from chaos.patches import Patch
from raftkv.util.setting_types import MIB
from raftkv.versions import LATEST
from tests.forks import NEW_INTERPRETER
from tests.injected.machine import hide_packages
from tests.integration.eventual.nodes import wait_served

TIER = {"maxmemory": "2mb", "maxmemory_policy": "tier"}
COUNT = 2000
WITHOUT_PACKAGE = NEW_INTERPRETER + Patch.of(hide_packages, "rocksdict")


def value(number):
    return b"%04d" % number * 1000


def clients(cluster):
    return [redis.Redis(port=port) for port in cluster.ports]


def fill(client):
    for at in range(0, COUNT, 100):
        client.mset({f"k{n}": value(n) for n in range(at, at + 100)})


def assert_holds_all(client):
    for at in range(0, COUNT, 100):
        assert client.mget([f"k{n}" for n in range(at, at + 100)]) == [value(n) for n in range(at, at + 100)]


def used(client):
    client.exists("any")  # it has applied all that was acknowledged
    return client.info("memory")["used_memory"]


def wait_spilled(client):
    wait_until(lambda: MIB // 8 < used(client) <= 2 * MIB, "memory within the limit")


@pytest.mark.soak  # the tests of tier faults restart from the log, and those of backups from a snapshot
def test_a_node_spills_and_restarts_from_its_log_and_its_snapshot(make_cluster):
    cluster = make_cluster(1, **TIER)
    (client,) = clients(cluster)
    fill(client)
    for snapshot in (False, True):
        if snapshot:
            client.save()
        cluster.kill(0)
        cluster.start(0)
        cluster.wait_ready()
        assert_holds_all(client)
        wait_spilled(client)
    assert client.info("stats")["evicted_keys"] == 0


def test_collections_larger_than_memory_survive_kills_and_return_when_tiering_ends(make_cluster):
    cluster = make_cluster(1, **TIER)
    (client,) = clients(cluster)
    jobs = [b"%05d" % number * 100 for number in range(12_000)]
    for at in range(0, len(jobs), 200):
        pipeline = client.pipeline(transaction=False).rpush("list", *jobs[at : at + 200])
        scores = {job: int(job[:5]) * 7 % len(jobs) for job in jobs[at : at + 200]}
        pipeline.hset("hash", mapping={job[:5]: job for job in scores}).sadd("set", *scores).zadd("zset", scores)
        for job in jobs[at : at + 200]:
            pipeline.xadd("stream", {"job": job})
        pipeline.execute()
        if at == 11_000:
            client.save()

    def assert_holds_jobs():
        assert client.lrange("list", 0, -1) == jobs
        assert [fields[b"job"] for _, fields in client.xrange("stream")] == jobs
        assert client.hgetall("hash") == {job[:5]: job for job in jobs}
        assert client.smembers("set") == set(jobs)
        assert client.zrange("zset", 0, -1) == sorted(jobs, key=lambda job: int(job[:5]) * 7 % len(jobs))

    cluster.kill(0)
    cluster.start(0)
    cluster.wait_ready()
    assert_holds_jobs()
    wait_spilled(client)
    with pytest.raises(redis.ResponseError, match="without tiering the data needs"):
        client.config_set("maxmemory", "8mb", "maxmemory-policy", "noeviction")
    client.config_set("maxmemory", "128mb", "maxmemory-policy", "noeviction")
    wait_until(lambda: client.info("tiering")["tier_state"] == "off", "all pages are loaded")
    assert_holds_jobs()


def test_amplifying_commands_spill_but_small_keys_fill_memory(make_cluster):
    (client,) = clients(make_cluster(1, **TIER))
    client.set("source", bytes(500_000))
    pipeline = client.pipeline(transaction=False)
    for n in range(10):
        pipeline.copy("source", f"copy{n}").setrange(f"range{n}", 500_000, "x")
        pipeline.eval("return redis.call('SET', KEYS[1], string.rep('x', 500000))", 1, f"script{n}")
    pipeline.execute()
    wait_spilled(client)
    with pytest.raises(redis.ResponseError, match="maxmemory"):
        for at in range(100):
            client.mset({f"tiny{at}:{n}": "x" * 100 for n in range(500)})
    assert client.strlen("copy0") == 500_000
    client.flushall()
    fill(client)


def test_tiering_is_turned_on_and_off_in_a_running_cluster(make_cluster):
    cluster = make_cluster(2, spares=1)
    first, second, new = clients(cluster)
    fill(first)
    first.hset("hash", mapping={f"field{n}": n for n in range(1000)})
    second.config_set("maxmemory-policy", "tier")
    assert used(first) > 7 * MIB
    second.config_set("maxmemory", "2mb")
    wait_spilled(first)
    wait_spilled(second)

    leader = (first, second)[cluster.leader()]
    leader.execute_command("COMPACT")
    cluster.join(2)
    leader.execute_command("RAFT.ADD", "n3", f"127.0.0.1:{cluster.members[2].peer_port}")
    cluster.wait_converged()
    assert "snapshot" in cluster.log(2)
    wait_spilled(new)
    assert_holds_all(new)

    with pytest.raises(redis.ResponseError, match=r"needs about \d.* but n1 has a maxmemory of 2.*n2.*n3"):
        first.config_set("maxmemory-policy", "allkeys-lru")
    first.config_set("maxmemory-policy", "allkeys-lru", "maxmemory", "16mb")
    for node, client in enumerate((first, second, new)):
        wait_until(lambda node=node: "tiering is off" in cluster.log(node), "all values in memory")
        assert used(client) > 7 * MIB
        assert client.dbsize() == COUNT + 1
    assert_holds_all(second)
    assert first.hlen("hash") == 1000


def test_a_member_that_cannot_tier_is_named(make_cluster):
    cluster = make_cluster(start=False)
    cluster.patches[2] = WITHOUT_PACKAGE
    cluster.extra_env = {1: {"RAFTKV_MAX_CLUSTER_VERSION": "7"}}
    cluster.heal()
    client = clients(cluster)[0]

    def refusal():
        with pytest.raises(redis.ResponseError) as caught:
            client.config_set("maxmemory-policy", "tier", "maxmemory", "2mb")
        return str(caught.value)

    wait_until(lambda: "needs cluster version 8; n2 has max_cluster_version 7." in refusal(), "the version refusal")
    cluster.stop(1)
    cluster.extra_env = {}
    cluster.heal()
    wait_until(lambda: "rocksdict (pip install rocksdict), which n3 lacks" in refusal(), "the package refusal")
    wait_until(lambda: cluster.status(0)["cluster_version"] == str(LATEST), "the version is committed")
    cluster.stop(2)
    wait_until(lambda: "n3 cannot be reached" in refusal(), "the refusal for a member that is down")
    assert client.config_get("maxmemory-policy") == {"maxmemory-policy": "noeviction"}


@pytest.mark.soak
def test_a_node_without_the_package_exits_rather_than_run_out_of_memory(make_cluster):
    cluster = make_cluster(1)
    clients(cluster)[0].config_set("maxmemory-policy", "tier", "maxmemory", "2mb")
    cluster.stop(0)
    for environment in ({}, {"RAFTKV_MAXMEMORY_POLICY": "tier"}):  # the replicated setting, then the node's own
        cluster.extra_env = {0: environment}
        cluster.start_patched(0, WITHOUT_PACKAGE)
        assert cluster.processes[0].wait(30) == 2
        assert "pip install rocksdict" in cluster.log(0, 1)


def test_tiered_and_resident_members_agree(make_cluster):
    cluster = make_cluster(2, start=False, digest_interval=8)
    cluster.extra_env = {1: {"RAFTKV_MAXMEMORY": "2mb", "RAFTKV_MAXMEMORY_POLICY": "tier"}}
    cluster.heal()
    resident, tiered = clients(cluster)
    wait_until(lambda: "tiering is on" in cluster.log(1), "cluster version 8")
    fill(resident)
    for n in range(0, COUNT, 50):
        tiered.append(f"k{n}", "more")
    cluster.wait_converged()
    wait_spilled(tiered)
    assert used(resident) > 7 * MIB


@pytest.mark.soak
def test_an_eventual_database_stays_in_memory_and_displaces_other_values(make_cluster):
    cluster = make_cluster(1, eventual="1", **TIER)
    (linearizable,), eventual = clients(cluster), redis.Redis(port=cluster.ports[0], db=1)
    wait_served(cluster)
    fill(linearizable)
    for n in range(200):
        eventual.set(f"k{n}", value(n))
    wait_spilled(linearizable)
    with pytest.raises(redis.ResponseError, match="maxmemory"):
        fill(eventual)
    assert_holds_all(linearizable)
