"""A node with the RAM that the capacity page asks for survives any combination of features over tiered data."""

from __future__ import annotations

import os
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from http.client import HTTPConnection

import pytest
import redis

from benchmarks.cgroup import MemoryGroup
from chaos.cluster import wait_until
from chaos.fuzz import resources
from chaos.fuzz.checks import CheckError
from chaos.fuzz.resources_target import Target
from chaos.patches import Patch
from chaos.shards import ShardedCluster
from raftkv.client import RaftKV, ResponseError
from raftkv.errors import RaftKVError
from tests.forks import NEW_INTERPRETER
from tests.injected import memory_bugs
from tests.integration.conftest import SHORT_SEGMENTS, kill_cluster, wait_for_version
from tests.ports import free_ports
from tests.repetition import in_soak, scaled

AS_IF_CAPPED = NEW_INTERPRETER + resources.AS_IF_CAPPED
BUGS = {
    memory_bugs.build_indexes_beyond_maxmemory: ["index"],
    memory_bugs.record_baselines_beyond_maxmemory: ["history"],
    memory_bugs.keep_loaded_values: ["script appends"],
    memory_bugs.log_every_command: ["wide write"],
    memory_bugs.keep_stock_defaults: ["many huge replies", "huge transaction"],
    memory_bugs.keep_loaded_values_in_savepoints: ["schema", "transaction expires"],
    memory_bugs.keep_what_scripts_write: ["script copies a hot value"],
}
"""The requests that expose each bug."""
REFUSED_MIDWAY = ["script takes, then is wide", "script pins all", "script fills its heap", "script pushes and pops"]
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can create a control group")


@pytest.fixture
def node(make_cluster):
    cluster = make_cluster(nodes=1, start=False, **resources.SETTINGS)
    cluster.patches[0] = AS_IF_CAPPED
    return cluster


@pytest.fixture
def make_target(tmp_path):
    made = []

    def make(shards=1, nodes=1, patch=AS_IF_CAPPED, **more):
        settings = SHORT_SEGMENTS | resources.SETTINGS | more
        made.append(ShardedCluster(tmp_path, nodes, ports=free_ports, proxy=shards > 1, **settings))
        return Target(made[-1], shards, patch)

    yield make
    for cluster in made:
        for shard in cluster.shards:
            kill_cluster(shard)


def test_requests_and_background_jobs_stay_within_the_memory(make_target):
    requests = "schema, script appends, sort, wide read, index, logged search, drop jobs, history"
    resources.run(
        make_target(),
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


def test_writes_that_keep_or_expand_cold_values_stay_within_the_memory(make_target):
    resources.run(
        make_target(),
        [
            "transaction takes",
            "pipeline takes",
            "small elements",
            "script copies",
            "renames into an index",
        ],
    )


def test_scripts_that_move_much_data_stay_within_the_memory(make_target):
    resources.run(make_target(), ["script declares its keys", "script copies a hot value"])


@pytest.mark.parametrize("topology", [resources.TOPOLOGIES[0], *map(in_soak, resources.TOPOLOGIES[1:])], ids=str)
def test_a_request_that_is_refused_midway_changes_nothing(make_target, topology):
    resources.run(target := make_target(*topology), REFUSED_MIDWAY)
    assert target.refusals >= len(REFUSED_MIDWAY)


@pytest.mark.soak
@pytest.mark.parametrize("topology", resources.TOPOLOGIES, ids=str)
def test_the_oracles_detect_a_missing_rollback(make_target, topology):
    target = make_target(*topology, AS_IF_CAPPED + Patch.of(memory_bugs.commit_refused_requests))
    with pytest.raises(CheckError, match="has changed the data"):
        resources.run(target, REFUSED_MIDWAY)


@pytest.mark.soak
@pytest.mark.parametrize("name", resources.REQUESTS)
def test_each_request_stays_within_the_memory(make_target, name):
    resources.run(make_target(), [name])


@pytest.mark.soak
@pytest.mark.parametrize("bug", BUGS)
def test_the_oracles_detect_an_injected_bug(make_target, bug):
    with pytest.raises(CheckError, match="too much memory"):
        resources.run(make_target(patch=AS_IF_CAPPED + Patch.of(bug)), BUGS[bug])


def test_large_writes_and_many_clients_stay_within_the_memory(make_target):
    target = make_target(maxmemory_policy="noeviction")
    resources.run(target, ["huge argument", "many write pipelines", "many large replies", "many logged reads"], keys=0)
    assert target.refusals == 1


@pytest.mark.soak
@needs_root
@pytest.mark.parametrize("seed", range(1, 1 + scaled(6)))
def test_random_combinations_under_a_memory_cap(make_target, monkeypatch, seed):
    target = make_target(*resources.topology_of(seed), NEW_INTERPRETER)
    with capped(target, monkeypatch):
        resources.run(target, resources.requests_of(seed))


@pytest.mark.soak
@needs_root
@pytest.mark.parametrize("topology", resources.TOPOLOGIES, ids=str)
@pytest.mark.parametrize(("policy", "keys"), [("tier", 500), ("noeviction", 150)])
def test_buffers_under_a_memory_cap(make_target, monkeypatch, topology, policy, keys):
    target = make_target(*topology, NEW_INTERPRETER, maxmemory_policy=policy)
    with capped(target, monkeypatch):
        resources.run(target, [*resources.BUFFER_REQUESTS], keys)


def is_removed(group):
    with suppress(OSError):
        group.__exit__()
        return True
    return False


@contextmanager
def capped(target, monkeypatch, ram=resources.RAM):
    """Start each node in a control group. It must be a child of this process, to inherit the group."""
    with ExitStack() as stack:
        for number, shard in enumerate(target.cluster.shards):
            groups = [stack.enter_context(MemoryGroup(f"fuzz-{number}-{node}")) for node in range(len(shard.members))]
            for group in groups:
                group.limit(ram)
                stack.callback(wait_until, partial(is_removed, group), "the nodes' children have exited")
            starts = [group.entered()(shard.start) for group in groups]
            monkeypatch.setattr(shard, "start", lambda node, starts=starts: starts[node](node))
        stack.callback(target.cluster.close)
        yield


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
        with pytest.raises(redis.exceptions.ExecAbortError, match=r"OOM .* fewer keys"):
            db.pipeline().incr("n").bitop("OR", "out", *keys).execute()
        with pytest.raises(RaftKVError, match="fewer keys"):
            session.bitop("OR", "out", *keys)
        with node.connect(0) as connection:
            for command in (["MULTI"], ["INCR", "n"], ["BITOP", "OR", "out", *keys]):
                connection.request(*command)
            with pytest.raises(RaftKVError, match="fewer keys"):
                connection.request("RAFT.ONCE", "name", "")
        with pytest.raises(ResponseError, match="max_request_bytes"):  # at once, and not after its deadline
            session.set("out", bytes(8 * resources.MIB))
        assert (session.incr("n"), db.exists("out")) == (3, 0)
        assert db.eval("for _, key in ipairs(KEYS) do redis.call('APPEND', key, 'x') end return 1", 600, *keys) == 1


def test_other_routes_and_client_state_stay_within_the_memory(make_target):
    (port,) = free_ports(1)
    target = make_target(maxmemory_policy="noeviction", eventual=1, api_listen=f"127.0.0.1:{port}")
    target.start()
    address, names = target.cluster.shards[0].ports[0], [b"%d" % number + bytes(200_000) for number in range(700)]
    with redis.Redis(port=address, db=1) as eventual, target.connect() as subscriber, target.connect() as watcher:
        watcher.call("SET", "k", "v")
        with pytest.raises(redis.OutOfMemoryError, match="this request needs"):
            eventual.sadd("wide", *range(250_000))
        with closing(HTTPConnection("127.0.0.1", port, timeout=120)) as web:
            web.request("POST", "/json/k", '{"ttl": 60.0, "value": [' + "{}," * 2_000_000 + "0]}")
            assert web.getresponse().status == 507
        assert (watcher.call("GET", "k"), eventual.exists("wide")) == (b"v", 0)
        assert [subscriber.call("SUBSCRIBE", name) for name in names][-1].startswith("OOM the subscriptions")
        with pytest.raises(ConnectionError):
            [watcher.call("WATCH", name) for name in names]
    resources.check_peaks(target, "all")


def test_turning_tiering_on_lowers_only_the_default_limit_on_replies(make_cluster):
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

        assert limit(db) == 80 * resources.MIB // 3
        db.config_set("maxmemory", resources.MAXMEMORY, "maxmemory-policy", "tier")
        cluster.wait_until(lambda: limit(db) == limit(follower) == resources.RAM // 8, "the lower limit")
        follower.config_set("client-output-buffer-limit", "256mb")
        db.set("large", bytes(resources.MIB))
        transaction = follower.pipeline().incr("n")
        for _ in range(23):  # within the budget of a request
            transaction.get("large")
        assert transaction.execute() == [1, *[bytes(resources.MIB)] * 23]  # from the follower's own apply
        assert limit(follower) == 256 * resources.MIB
