"""A real Redis replicates from a node, and redis-cli can dump the node as an RDB file."""

from __future__ import annotations

import shutil
import subprocess
import time
from contextlib import contextmanager
from random import Random

import pytest
import redis

from tests.differential.test_import import contents_of_redis, differences, fill, random_commands, running
from tests.integration.conftest import wait_for_version
from tests.repetition import in_soak

pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(shutil.which("redis-server") is None, reason="redis-server is not installed"),
]
WITHIN_S = 60


def pending(client: redis.Redis) -> list[dict]:
    """Return the node's INFO entries for its Redis replicas."""
    found = client.info("replication")
    return [found[f"redis_replica{at}"] for at in range(found["redis_replicas"])]


def caught_up(client: redis.Redis) -> bool:
    client.exists("any")  # a read waits until this node has applied every acknowledged write
    replicas = pending(client)
    return bool(replicas) and all(
        replica["state"] == "online" and replica["pending_keys"] == 0 and replica["offset"] == replica["taken"]
        for replica in replicas
    )


@contextmanager
def following(folder, port):
    folder.mkdir(exist_ok=True)
    with running(folder, replicaof=f"127.0.0.1 {port}", repl_diskless_load="disabled") as copy:
        yield copy


@pytest.mark.parametrize("place", [in_soak("leader"), "follower"])
def test_redis_replica_syncs_and_streams_from_a_node(shared_cluster, tmp_path, wait_until, place):
    rng, now_ms = Random(7), time.time_ns() // 1_000_000
    number = shared_cluster.leader() if place == "leader" else shared_cluster.follower()
    node = redis.Redis(port=shared_cluster.ports[number])
    fill(node, random_commands(rng, now_ms))
    with following(tmp_path, shared_cluster.ports[number]) as copy:
        wait_until(lambda: caught_up(node), "the first copy")
        ours = contents_of_redis(node)
        assert len(ours) > 100
        assert not differences(ours, contents_of_redis(copy))
        assert copy.info("replication")["master_link_status"] == "up"
        # Cover every kind of change: values of all types, expiry times and whole databases.
        fill(node, random_commands(rng, now_ms))
        for command in (
            "RENAME counter other",
            "SET counter 1 EX 500",
            "PERSIST counter",
            "SPOP set 2",
            "SWAPDB 0 3",
            "COPY list copied",
            "LPOP list",
            "EXPIRE list 300",
            "DEL hash",
            "GETEX counter PX 90000",
            "MOVE counter 9",
        ):
            node.rpush("list", *range(100))
            node.sadd("set", *range(100))
            node.hset("hash", "field", command)
            node.incr("counter")
            node.execute_command(*command.split())
        pipeline = node.pipeline(transaction=True)
        for _ in range(1000):
            pipeline.incr("many")
        pipeline.execute()
        wait_until(lambda: caught_up(node), "all changes")
        assert not differences(contents_of_redis(node), contents_of_redis(copy))
        node.set("soon", "gone", px=700)
        wait_until(lambda: caught_up(node), "a key with a deadline")
        wait_until(lambda: copy.exists("soon") == 0, "the end of a key")
        node.flushall()
        wait_until(lambda: not copy.info("keyspace"), "the end of all keys")
        assert [line for line in node.client_list() if "S" in line["flags"]]
    wait_until(lambda: not pending(node), "the end of the link")
    node.close()


def test_redis_replica_resyncs_after_the_node_is_killed(make_cluster, tmp_path, wait_until):
    cluster = make_cluster(nodes=1)
    node = redis.Redis(port=cluster.ports[0])
    node.set("a", 1)
    with following(tmp_path, cluster.ports[0]) as copy:
        wait_until(lambda: caught_up(node), "the first copy")
        cluster.kill(0)
        cluster.start(0)
        cluster.wait_ready()
        node.mset({"a": 2, "b": 3})
        wait_until(lambda: copy.mget("a", "b") == [b"2", b"3"], "the second copy", WITHIN_S)
        # Cut over to the replica: stop replication there, then write to it.
        copy.execute_command("REPLICAOF", "NO", "ONE")
        assert copy.incr("a") == 3
    node.close()


def test_values_above_the_output_buffer_limit_are_replicated(make_cluster, tmp_path, wait_until):
    cluster = make_cluster(nodes=1, client_output_buffer_limit="5mb")
    node = redis.Redis(port=cluster.ports[0])
    node.set("before", b"x" * 30_000_000)
    with following(tmp_path, cluster.ports[0]) as copy:
        wait_until(lambda: caught_up(node), "the first copy", WITHIN_S)
        node.set("after", b"y" * 30_000_000)
        wait_until(lambda: caught_up(node), "the change", WITHIN_S)
        assert copy.strlen("before") == copy.strlen("after") == 30_000_000
    node.close()


@pytest.mark.parametrize("way", ["--rdb", "--cluster backup"])
def test_redis_cli_saves_a_file_that_redis_loads(shared_cluster, tmp_path, way):
    port = shared_cluster.ports[0]
    node = redis.Redis(port=port)
    fill(node, random_commands(Random(8), time.time_ns() // 1_000_000))
    if way == "--rdb":
        words = ["-p", port, "--rdb", tmp_path / "dump.rdb"]
    else:
        words = ["--cluster", "backup", f"127.0.0.1:{port}", tmp_path]
    done = subprocess.run(["redis-cli", *map(str, words)], capture_output=True, timeout=WITHIN_S, check=False)
    assert done.returncode == 0, done.stderr
    files = list(tmp_path.glob("*.rdb"))
    assert files
    files[0].rename(tmp_path / "dump.rdb")
    with running(tmp_path) as copy:
        assert not differences(contents_of_redis(node), contents_of_redis(copy))
    done = subprocess.run(
        ["redis-cli", "-p", str(port), "--functions-rdb", str(tmp_path / "none.rdb")],
        capture_output=True,
        timeout=WITHIN_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "none.rdb").stat().st_size < 200
    node.close()


def test_sync_from_a_normal_client_fsyncs_the_log(shared_cluster):
    node = redis.Redis(port=shared_cluster.ports[0])
    node.set("k", "v")
    assert node.execute_command("SYNC") > 0
    node.close()


def test_a_replica_with_the_json_module_gets_other_module_types_in_plain_form(make_cluster, tmp_path, wait_until):
    cluster = make_cluster(1, redis_replica_json="module")
    wait_for_version(cluster)
    with redis.Redis(port=cluster.ports[0]) as node:

        def write(suffix):
            node.execute_command("VADD", f"vectors:{suffix}", "VALUES", 1, 1, "a")
            node.execute_command("TS.ADD", f"series:{suffix}", 1, 1)

        write("copied")
        with following(tmp_path, cluster.ports[0]) as copy:
            wait_until(lambda: caught_up(node), "the first copy")
            write("streamed")
            wait_until(lambda: copy.dbsize() == 4, "the changes")
            assert [copy.type(key) for key in sorted(copy.keys())] == [b"string", b"string", b"hash", b"hash"]
