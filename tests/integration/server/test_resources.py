"""A node with the RAM that the capacity page asks for survives any combination of features over tiered data."""

from __future__ import annotations

import os

import pytest
import redis

from benchmarks.cgroup import MemoryGroup
from chaos.fuzz import resources
from chaos.fuzz.checks import CheckError
from chaos.patches import Patch
from raftkv.client import RaftKV
from raftkv.errors import RaftKVError
from tests.forks import NEW_INTERPRETER
from tests.injected import memory_bugs
from tests.integration.conftest import wait_for_version
from tests.repetition import scaled

AS_IF_CAPPED = NEW_INTERPRETER + resources.AS_IF_CAPPED
BUGS = {
    memory_bugs.build_indexes_beyond_maxmemory: ["index"],
    memory_bugs.record_baselines_beyond_maxmemory: ["history"],
    memory_bugs.keep_loaded_values: ["script appends"],
    memory_bugs.log_every_command: ["wide write"],
    memory_bugs.keep_default_output_limit: ["pipeline reads"],
    memory_bugs.copy_cold_values_in_dry_runs: ["schema", "transaction expires"],
}
"""The requests that expose each bug."""


@pytest.fixture
def node(make_cluster):
    cluster = make_cluster(nodes=1, start=False, **resources.SETTINGS)
    cluster.patches[0] = AS_IF_CAPPED
    return cluster


def test_requests_and_background_jobs_stay_within_the_memory(node):
    requests = "schema, script appends, sort, wide read, index, logged search, drop jobs, history"
    resources.run(
        node,
        [
            "pipeline reads",
            "wide script",
            "wide sort",
            "wide transaction",
            *requests.split(", "),
            "transaction expires",
            "transaction deletes",
        ],
    )


def test_writes_that_keep_or_expand_cold_values_stay_within_the_memory(node):
    resources.run(
        node, ["transaction takes", "pipeline takes", "small elements", "script copies", "renames into an index"]
    )


@pytest.mark.soak
@pytest.mark.parametrize("name", resources.REQUESTS)
def test_each_request_stays_within_the_memory(node, name):
    resources.run(node, [name])


@pytest.mark.soak
@pytest.mark.parametrize("bug", BUGS)
def test_the_oracles_detect_an_injected_bug(node, bug):
    node.patches[0] += Patch.of(bug)
    with pytest.raises(CheckError, match="too much memory"):
        resources.run(node, BUGS[bug])


@pytest.mark.soak
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can create a control group")
@pytest.mark.parametrize("seed", range(1, 1 + scaled(4)))
def test_random_combinations_under_a_memory_cap(node, monkeypatch, seed):
    node.patches[0] = NEW_INTERPRETER  # the node is then a child of this process, and so inherits its group
    with MemoryGroup("fuzz") as group:
        group.limit(resources.RAM)
        monkeypatch.setattr(node, "start", group.entered()(node.start))
        try:
            resources.run(node, resources.requests_of(seed))
        finally:
            node.close()


def test_a_write_that_needs_too_many_cold_values_is_refused_alone(node):
    node.start(0)
    node.wait_ready()
    wait_for_version(node)
    keys = [f"k{number}" for number in range(600)]
    with redis.Redis(port=node.ports[0]) as db, RaftKV(node.addresses, deadline_s=2) as session:
        for key in keys:
            db.set(key, bytes(100_000))
        pipeline = db.pipeline(transaction=False).incr("n").bitop("OR", "out", *keys).incr("n")
        first, refused, second = pipeline.execute(raise_on_error=False)
        assert (first, type(refused), second) == (1, redis.OutOfMemoryError, 2)
        with pytest.raises(redis.OutOfMemoryError, match="fewer keys"):
            db.pipeline().incr("n").bitop("OR", "out", *keys).execute()
        with pytest.raises(RaftKVError, match="fewer keys"):
            session.bitop("OR", "out", *keys)
        with node.connect(0) as connection:
            for command in (["MULTI"], ["INCR", "n"], ["BITOP", "OR", "out", *keys]):
                connection.request(*command)
            with pytest.raises(RaftKVError, match="fewer keys"):
                connection.request("RAFT.ONCE", "name", "")
        assert (session.incr("n"), db.exists("out")) == (3, 0)
        assert db.eval("for _, key in ipairs(KEYS) do redis.call('APPEND', key, 'x') end return 1", 600, *keys) == 1


def test_turning_tiering_on_limits_the_replies_of_a_small_node_and_of_its_leader(make_cluster):
    cluster = make_cluster(start=False, fsync="no")
    for number in range(3):
        cluster.patches[number] = AS_IF_CAPPED
        cluster.start(number)
    cluster.wait_ready()
    wait_for_version(cluster)
    leader = cluster.leader()
    with redis.Redis(port=cluster.ports[leader]) as db, redis.Redis(port=cluster.ports[leader - 1]) as follower:

        def limit(node):
            return int(node.config_get("client-output-buffer-limit")["client-output-buffer-limit"])

        assert limit(db) == 256 * resources.MIB
        db.config_set("maxmemory", resources.MAXMEMORY, "maxmemory-policy", "tier")
        cluster.wait_until(lambda: limit(db) == limit(follower) == resources.RAM // 8, "the lower limit")
        follower.config_set("client-output-buffer-limit", "256mb")
        db.set("large", bytes(resources.MIB))
        transaction = follower.pipeline().incr("n")
        for _ in range(30):
            transaction.get("large")
        with pytest.raises(redis.ResponseError, match=f"more than the {resources.RAM // 8} bytes"):
            transaction.execute()
        assert limit(follower) == 256 * resources.MIB
