"""The commands from kvlite's README work when sent as inline commands, as netcat sends them."""

from __future__ import annotations

import json

import pytest
import redis

from chaos.patches import Patch
from raftkv.client import RaftKV
from raftkv.protocol.typed import ErrorText
from tests.injected import limits


def send_inline(connection, line: str):
    connection.send(line.encode() + b"\n")
    return connection.read()


def fields(reply) -> dict:
    return {name.decode(): value for name, value in zip(reply[::2], reply[1::2], strict=True)}


@pytest.fixture
def nc(shared_cluster):
    for place in range(3):
        with shared_cluster.connect(place) as connection:
            connection.request("CONFIG", "RESETSTAT")
    with shared_cluster.connect(shared_cluster.follower()) as connection:
        yield lambda line: send_inline(connection, line)


def test_the_quick_start_and_the_operations_on_keys(nc):
    for line, reply in [
        ('SET greeting "Hello, World!"', "OK"),
        ("GET greeting", b"Hello, World!"),
        ("SET name Alice", "OK"),
        ("GET name", b"Alice"),
        ("EXISTS name", 1),
        ("EXPIRE name 60", 1),
        ("DELETE name", 1),
        ("EXISTS name", 0),
        ("GET name", None),
        ("DELETE name", 0),
        ("SET user:1 x", "OK"),
        ("KEYS user:*", [b"user:1"]),
        ("SETEX session 3600 data", "OK"),
        ("TTL session", pytest.approx(3600, abs=60)),
        ("PERSIST session", 1),
        ("TTL session", -1),
        ("MSET a 1 b 2 c 3", "OK"),
        ("MGET a b c", [b"1", b"2", b"3"]),
        ("MDEL a b c", 3),
        ("INCR counter", 1),
        ("DECR counter", 0),
        ('APPEND msg " world"', 6),
        ("STRLEN msg", 6),
    ]:
        assert nc(line) == reply, line


def test_the_server_operations(nc, wait_until):
    assert nc("PING") == "PONG"
    assert b"raftkv_version" in nc("INFO")
    for line in ("SET a 1", "SELECT 1", "SETEX b 600 2", "GET b", "GET c"):
        nc(line)
    assert fields(nc("STATS")).items() >= {"keys": 2, "keys_with_ttl": 1, "hits": 1, "misses": 1}.items()
    wait_until(lambda: json.loads(nc("HEALTH"))["status"] == "healthy", "health")
    assert not isinstance(nc("SYNC"), ErrorText)
    assert not isinstance(nc("COMPACT"), ErrorText)
    assert [nc(line) for line in ("CLEAR", "DBSIZE", "SELECT 0", "DBSIZE", "QUIT")] == ["OK", 0, "OK", 1, "OK"]


def test_analytics_count_each_access_once_on_any_node_and_path(shared_cluster, nc):
    for port in shared_cluster.ports:
        with redis.Redis(port=port) as client:
            client.set("popular_key", 1)
            client.get("popular_key")
            client.pipeline(transaction=False).get("popular_key").mget("popular_key", "cache_key").execute()
            client.pipeline().incr("popular_key").select(2).get("popular_key").select(0).execute()
            client.blpop("queue", 0.01)
    with RaftKV(shared_cluster.addresses) as ours:
        ours.incr("popular_key")
        ours.pipeline(transaction=True).incr("popular_key").execute()
    found = fields(nc("ANALYZE popular_key"))
    assert [found[name] for name in ("reads", "writes", "uses_at_least", "uses_at_most")] == [9, 8, 17, 17]
    assert (found["observed"], len(found["nodes"]), found["nodes_missing"]) == (b"every command", 3, [])
    hot = [(item["key"], item["uses"]) for item in map(fields, fields(nc("HOTKEYS 10"))["keys"])]
    assert hot[:3] == [(b"popular_key", 17), (b"cache_key", 3), (b"queue", 3)]
    assert len(fields(nc("HOTKEYS 1"))["keys"]) == 1
    assert "from 1 to 1000" in nc("HOTKEYS 0")
    assert "always tracks hot keys" in nc("HOTKEYS START METRICS 1 CPU")
    suggested = fields(nc("SUGGEST-TTL cache_key"))
    assert (suggested["ttl_s"] >= 60, suggested["confidence"]) == (True, b"low")
    assert fields(nc("SUGGEST-TTL unused"))["ttl_s"] is None
    found = fields(nc("ANOMALIES"))
    assert (found["anomalies"], found["nodes_learning"]) == ([], found["nodes"])
    nc("SELECT 2")
    assert fields(nc("ANALYZE popular_key"))["uses"] == 3


def test_another_node_reports_a_burst_and_missing_members(make_cluster, wait_until):
    cluster = make_cluster(start=False)
    cluster.start_patched(0, Patch.of(limits.shorten_analytics_windows))
    cluster.start(1)
    cluster.start(2)
    cluster.wait_ready()
    with cluster.connect(1) as asked, redis.Redis(port=cluster.ports[0]) as client:
        wait_until(lambda: len(fields(asked.request("ANOMALIES"))["nodes_learning"]) < 3, "something to compare with")
        burst = client.pipeline(transaction=False)
        for _ in range(500):
            burst.get("viral")
        burst.execute()
        found = {(item["kind"], item["key"]) for item in map(fields, fields(asked.request("ANOMALIES"))["anomalies"])}
        assert found == {(b"key-burst", b"viral"), (b"read-spike", None)}
        cluster.kill(0)
        assert len(fields(asked.request("HOTKEYS"))["nodes_missing"]) == 1
        wait_until(lambda: json.loads(asked.request("HEALTH"))["status"] == "degraded", "a missing member")
        cluster.kill(2)
        assert json.loads(asked.request("HEALTH"))["status"] == "unavailable"


def test_the_flags_and_variables_have_counterparts(make_cluster):
    """kvlite's --host, --port and --wal-path map to --listen and --data, which every test cluster already uses."""
    cluster = make_cluster(1, start=False, fsync="always", analytics="yes")
    cluster.extra_env = {0: {"RAFTKV_MAXCLIENTS": "500"}}
    cluster.start_all()
    cluster.wait_ready()
    with cluster.connect(0) as connection:
        assert send_inline(connection, "CONFIG GET maxclients") == [b"maxclients", b"500"]
        assert send_inline(connection, "CONFIG SET analytics no") == "OK"
        assert "CONFIG SET analytics yes" in send_inline(connection, "HOTKEYS 10")


def test_a_restricted_user_sees_analytics_only_for_its_own_keys(make_cluster):
    with make_cluster(1).connect(0) as connection:
        for line in ("ACL SETUSER app on nopass ~app:* +@all", "AUTH app any", "EVAL return 1 app:1"):
            assert not isinstance(send_inline(connection, line), ErrorText)
        assert fields(send_inline(connection, "ANALYZE app:1"))["uses"] == 1
        for line in ("HOTKEYS", "ANOMALIES", "ANALYZE other", "SUGGEST-TTL other"):
            assert send_inline(connection, line).startswith("NOPERM")


def test_delete_and_clear_are_del_and_flushdb_in_events_and_eventual_databases(make_cluster, wait_until):
    cluster = make_cluster(eventual="1", notify_keyspace_events="Eg")
    with cluster.connect(0) as here, cluster.connect(1) as there, cluster.connect(2) as listener:
        for ours, theirs in (("DELETE", "DEL"), ("CLEAR", "FLUSHDB")):
            one, other = here.request("COMMAND", "INFO", ours, theirs)
            one[2].remove("noscript")  # scripts in old logs did not know these names
            assert (one[1:7], one[8]) == (other[1:7], other[8])
        listener.request("PSUBSCRIBE", "__keyevent@0__:*")
        for line in ("SET flushed 1", "CLEAR", "SET name 1", "DELETE name"):
            send_inline(here, line)
        assert listener.read()[2:] == [b"__keyevent@0__:del", b"name"]
        for connection in (here, there):
            connection.request("SELECT", 1)
        for lines, keys in (
            (["MSET a 1 b 2"], [b"a", b"b"]),
            (["DELETE a"], [b"b"]),
            (["MULTI", "SET c 1", "CLEAR", "SET d 1", "EXEC"], [b"d"]),
        ):
            for line in lines:
                send_inline(here, line)
            wait_until(lambda keys=keys: sorted(there.request("KEYS", "*")) == keys, str(lines))
        assert fields(there.request("ANALYZE", "a"))["writes"] == 2
