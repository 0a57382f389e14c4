"""A write across shards is reported like the same write within one slot."""

from __future__ import annotations

import re
from collections import defaultdict

import pytest

from chaos.cluster import wait_until
from tests.integration.proxy.listener import Listener
from tests.integration.wire import Wire, resp

SCRIPT = "redis.call('INCR', KEYS[1]) redis.call('RENAME', KEYS[1], KEYS[2]) redis.call('EXPIRE', KEYS[2], 100)"
CASES = {
    "split": ["MSET A 1 B 2", "DEL A B", "MSETNX A 1 B 2"],
    "transaction": ["MULTI", "INCR A", "RPUSH B x", "DEL A", "EXEC"],
    "rename": ["HSET A f v", "RENAME A B", "COPY B A", "SET B 1", "RENAME B A"],
    "move an element": ["RPUSH A x", "LMOVE A B LEFT RIGHT", "BLPOP A B 1", "SADD A x", "SMOVE A B x"],
    "store": ["SADD A x", "SUNIONSTORE B A", "SDIFFSTORE B A A", "SORT A ALPHA STORE B", "ZUNIONSTORE B 1 A"],
    "script": [["EVAL", SCRIPT, 2, "A", "B"]],
}


def run(connection, lines, keys):
    """Run the commands with ``keys`` for A and B, and then mark the end on each key."""
    names = dict(zip("AB", keys, strict=True))
    for line in lines:
        connection.request(*(names.get(word, word) for word in (line.split() if isinstance(line, str) else line)))
    for key in keys:
        connection.request("SET", key, "end")
        connection.request("APPEND", key, ".")


def until_the_end(keys, next_items):
    """Collect what ``next_items`` reports for each key, up to its APPEND."""
    found = defaultdict(list)
    while not all(found[key] and found[key][-1][0] == b"append" for key in keys):
        for key, *item in next_items():
            found[key].append(item)
    return [found[key] for key in keys]


@pytest.fixture
def key_pairs(sharded):
    """Two keys of one slot, and two of different shards."""
    return [b"{o}:a", b"{o}:b"], [sharded.key_in(shard, "o:").encode() for shard in (0, 1)]


@pytest.fixture
def notifications(sharded):
    def configure(classes):
        for shard in (0, 1):
            with sharded.connect(shard) as connection:
                connection.request("CONFIG", "SET", "notify-keyspace-events", classes)

    configure("KAn")
    yield
    configure("")


@pytest.mark.usefixtures("notifications")
@pytest.mark.parametrize("lines", CASES.values(), ids=CASES)
def test_subscribers_and_watchers_see_the_command_that_was_sent(sharded, proxy, key_pairs, lines):
    port, reports = sharded.proxy_ports[1][0], []
    with Listener(port) as subscriber, Listener(port) as watcher:
        subscriber.send(("PSUBSCRIBE", "__keyspace@0__:*"))
        assert subscriber.push()[0] == b"psubscribe"
        watcher.do("RAFT.WATCH", "PREFIX", "")

        def next_event():
            *_, channel, event = subscriber.push()
            return [(channel.removeprefix(b"__keyspace@0__:"), event)]

        def next_changes():
            return [(*row[:4], row[4] is None) for row in watcher.push()[2]]

        for keys in key_pairs:
            run(proxy, lines, keys)
            reports.append((until_the_end(keys, next_event), until_the_end(keys, next_changes)))
    assert reports[1] == reports[0]


def test_reads_across_shards_are_tracked_and_writes_invalidate(sharded, other, key_pairs):
    keys = key_pairs[1]
    with Listener(sharded.proxy_ports[0][0]) as reader:
        reader.do("CLIENT", "TRACKING", "ON")
        for reads in ([("MGET", *keys)], [("MULTI",), *(("GET", key) for key in keys), ("EXEC",)]):
            for words in reads:
                reader.do(*words)
            other.request("MSET", keys[0], 1, keys[1], 2)
            assert sorted(reader.push()[1] + reader.push()[1]) == sorted(keys)


def test_redis_replicas_get_their_shards_part(sharded, proxy, key_pairs):
    source, target = key_pairs[1]
    proxy.request("SET", source, "moved-value")
    with Wire(sharded[0].ports[0]) as first, Wire(sharded[1].ports[0]) as second:
        streams = {first: bytearray(), second: bytearray()}

        def has_received(replica, data):
            streams[replica] += replica.socket.recv(1 << 16)
            return data in streams[replica]

        for replica in streams:
            replica.send(resp("PSYNC", "?", -1))
            wait_until(lambda replica=replica: has_received(replica, b"REDIS0"), "the snapshot arrives")
        proxy.request("RENAME", source, target)
        wait_until(lambda: has_received(first, resp("DEL", source)), "the source is deleted")
        wait_until(lambda: has_received(second, b"moved-value"), "the target is written")
        assert target in streams[second]


def calls(connection, name):
    found = re.search(rb"cmdstat_%b:calls=(\d+)" % name, connection.request("INFO", "commandstats"))
    return int(found[1]) if found else 0


def test_the_node_of_the_client_accounts_for_it(sharded, proxy, key_pairs):
    first, second = (key.decode() for key in key_pairs[1])
    with sharded.connect() as node, Wire(sharded[0].ports[0]) as monitor:
        before = [calls(node, name) for name in (b"mset", b"exec")]
        node.request("SLOWLOG", "RESET")  # earlier tests on this cluster may have had slow commands
        monitor.do("MONITOR")
        threshold = node.request("CONFIG", "GET", "slowlog-log-slower-than")[1]
        node.request("CONFIG", "SET", "slowlog-log-slower-than", 0)
        try:
            for line in (f"MSET {first} 1 {second} 2", "MULTI", f"INCR {first}", f"INCR {second}", "EXEC"):
                proxy.request(*line.split())
            slow = [entry[3][0] for entry in node.request("SLOWLOG", "GET", 10)]
        finally:
            node.request("CONFIG", "SET", "slowlog-log-slower-than", threshold)
        assert slow.count(b"MSET") == 1
        assert [calls(node, name) for name in (b"mset", b"exec")] == [count + 1 for count in before]
        shown = []
        while shown[-1:] != ["EXEC"]:
            shown.append(monitor.read()[1].split('"')[1])
        assert [name for name in shown if name not in {"PING", "RAFT.TOKEN"}] == [
            "MSET",
            "MULTI",
            "INCR",
            "INCR",
            "EXEC",
        ]
