"""The client port of a sharded node, as Redis Cluster clients and tools use it."""

from __future__ import annotations

import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import count

import pytest
import redis
from redis.cluster import RedisCluster

from chaos.shards import slot_of
from raftkv.admin.connection import ReplyError
from raftkv.protocol.encoder import encode_commands
from tests.integration.resharding import assert_old_keys, grow_and_shrink, redis_py_load, upgraded


def run(*words):
    done = subprocess.run([*map(str, words)], capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_redis_py_runs_through_growing_and_shrinking(make_sharded, releases):
    sharded = make_sharded(0, fsync="no")
    upgraded(sharded, releases, 500)
    with redis_py_load(sharded[0].ports[0]) as wait_for_progress:
        grow_and_shrink(sharded, wait_for_progress)
    with RedisCluster("127.0.0.1", sharded[2].ports[0]) as db:
        assert_old_keys(db, 500)
        assert len(db.get_primaries()) == 2


def test_followers_redirect_to_the_other_leader_and_the_tools_agree_on_the_map(make_sharded, wait_until):
    sharded = make_sharded(2, nodes=3, fsync="no", cluster_enabled="no")
    key, port = sharded.key_in(1), sharded[0].ports[sharded[0].follower()]
    leaders = [shard.ports[shard.leader()] for shard in sharded.shards]

    def slot_map(shard, node):
        with shard.connect(node) as connection:
            return [
                (first, last, master[1], len(replicas))
                for first, last, master, *replicas in connection.call("CLUSTER", "SLOTS")
            ]

    expected = [
        (first, last, leaders[shard["number"]], 2)
        for shard in sharded.status()["shards"]
        for first, last in shard["ranges"]
    ]
    wait_until(
        lambda: all(slot_map(shard, node) == sorted(expected) for shard in sharded.shards for node in shard.running),
        "every node has the same slot map",
    )
    moved = f"MOVED {slot_of(key)} 127.0.0.1:{leaders[1]}"
    with sharded[0].connect(sharded[0].follower()) as connection:
        session = connection.call("RAFT.SESSION", "OPEN")
        for words in (
            ("GET", key),
            ("INCR", key),
            ("WATCH", key),
            ("BLPOP", key, 0),
            ("SSUBSCRIBE", key),
            ("ANALYZE", key),
            ("MIGRATE", "127.0.0.1", leaders[1], key, 0, 1000),
            ("RAFT.SESSION", "RUN", session, 1, 0, "INCR", key),
        ):
            assert str(connection.call(*words)) == moved, words
        connection.send(encode_commands([[b"MULTI"], [b"INCR", key.encode()], [b"EXEC"]]))
        assert str([connection.read() for _ in range(3)][-1]) == moved
        with pytest.raises(ReplyError, match="no single master"):
            connection.request("SENTINEL", "MASTERS")
        assert b"WRONGSHARD" not in connection.call("INFO", "errorstats")

    with redis.Redis(port=port) as db, redis.Redis(port=leaders[1]) as other:
        assert (db.info()["redis_mode"], db.info()["cluster_enabled"]) == ("cluster", 1)
        info = db.cluster("INFO")
        assert (info["cluster_state"], info["cluster_size"], info["cluster_known_nodes"]) == ("ok", "2", "6")
        assert len(db.cluster("REPLICAS", other.cluster("MYID"))) == 2
        assert db.cluster("MYSHARDID") != other.cluster("MYSHARDID")
        assert len(db.cluster("SHARDS")) == 2
        assert run("redis-cli", "-c", "-p", port, "INCR", key) == "1\n"
        assert [node.cluster("COUNTKEYSINSLOT", slot_of(key)) for node in (db, other)] == [0, 1]
    report = run("redis-cli", "--cluster", "check", f"127.0.0.1:{port}")
    assert "All nodes agree" in report
    assert "All 16384 slots covered" in report
    assert "1 keys in 2 masters" in report
    report = run("redis-benchmark", "--cluster", "-p", port, "-c", 4, "-n", 400, "-t", "set,get,mset", "-q")
    assert report.count("requests per second") == 3


def test_subscribers_blocked_clients_and_watches_follow_a_move(make_sharded, wait_until):
    sharded = make_sharded(2, fsync="no")
    key = sharded.key_in(0).encode()
    moved = f"MOVED {slot_of(key)} 127.0.0.1:{sharded[1].ports[0]}"
    with ExitStack() as stack:
        writer, follower, blocked, watcher, *subscribers = [
            stack.enter_context(sharded.connect(shard)) for shard in (0, 0, 0, 0, 0, 1)
        ]
        for subscriber in subscribers:
            subscriber.call("SUBSCRIBE", "news", f"__keyspace@0__:{key.decode()}")
            subscriber.read()
        writer.call("CONFIG", "SET", "notify-keyspace-events", "KA")
        writer.call("DEL", key)
        writer.call("SET", key, 1)
        assert subscribers[0].read()[2] == b"set"  # keyspace notifications stay on their shard
        writer.call("CONFIG", "SET", "notify-keyspace-events", "")
        writer.call("DEL", key)
        writer.call("PUBLISH", "news", "plain")
        writer.call("EVAL", "redis.call('PUBLISH', 'news', 'script')", 0)
        for words in (("MULTI",), ("PUBLISH", "news", "transaction"), ("EXEC",)):
            writer.call(*words)
        for subscriber in subscribers:
            assert [subscriber.read()[2] for _ in range(3)] == [b"plain", b"script", b"transaction"]

        follower.call("SSUBSCRIBE", key)
        watcher.call("WATCH", key)
        blocked.send(encode_commands([[b"BLPOP", key, b"0"]]))
        wait_until(lambda: b"blocked_clients:1" in writer.call("INFO", "clients"), "the client is blocked")
        sharded.move_key(key, 1)
        assert follower.read() == [b"sunsubscribe", key, 0]
        assert str(follower.call("SSUBSCRIBE", key)) == str(blocked.read()) == moved
        watcher.call("MULTI")
        watcher.call("SET", key, 1)
        assert str(watcher.call("EXEC")) == moved


def test_a_redis_replica_follows_the_keys_of_its_shard(make_sharded):
    sharded = make_sharded(2, fsync="no")
    key = sharded.key_in(0).encode()
    with sharded.connect(0) as writer, sharded.connect(0) as source, sharded.connect(1) as target:
        writer.call("SET", key, 1)
        for replica in (source, target):
            replica.call("REPLCONF", "capa", "eof")
            replica.send(encode_commands([[b"PSYNC", b"?", b"-1"]]))
            received = b""
            while b"REDIS00" not in received:
                received += replica.stream.recv(1 << 16)
        sharded.move_key(key, 1)
        for replica, command in ((source, b"DEL"), (target, b"RESTORE")):
            received = b""
            while b"%b\r\n$%d\r\n%b" % (command, len(key), key) not in received:
                received += replica.stream.recv(1 << 16)


@pytest.mark.soak
def test_a_stream_of_writes_through_a_follower_keeps_its_order_while_its_slot_comes_and_goes(make_sharded):
    sharded = make_sharded(2, nodes=3, fsync="no")
    key, accepted = sharded.key_in(0).encode(), []

    def move_back_and_forth():
        for turn in range(1, 21):
            sharded.move_key(key, turn % 2)

    with sharded[0].connect(sharded[0].follower()) as connection, ThreadPoolExecutor(1) as thread:
        moves, numbers, redirects = thread.submit(move_back_and_forth), count(), 0
        while not moves.done():
            sent = [b"%d" % next(numbers) for _ in range(20)]
            for number in sent:  # separate packets, so that several requests are in flight
                connection.send(encode_commands([[b"RPUSH", key, number]]))
            for number in sent:
                if (reply := connection.read()) == len(accepted) + 1:
                    accepted.append(number)
                else:
                    assert str(reply).startswith(("MOVED", "TRYAGAIN")), reply
                    redirects += 1
        moves.result()
        assert redirects
        assert connection.call("LRANGE", key, 0, -1) == accepted
