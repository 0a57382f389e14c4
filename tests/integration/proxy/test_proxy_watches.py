"""RAFT.WATCH on the proxy port delivers each key's changes once and in order, whichever shards the key passes through."""

from __future__ import annotations

import re

import pytest

from chaos.cluster import wait_until
from raftkv.client import RaftKV
from raftkv.protocol.change_merge import ENDED
from tests.integration.proxy.listener import Listener
from tests.integration.proxy.test_proxy_changes import client_of


def connect(sharded, shard=0):
    return Listener(sharded.proxy_ports[shard][0])


def next_changes(watcher):
    """Return the position and the rows of the next message that is not just progress."""
    while True:
        kind, position, rows = watcher.push()
        assert kind == b"changes", rows
        if rows:
            return position, rows


def values(watcher, count):
    found = []
    while len(found) < count:
        found += [int(row[3]) for row in next_changes(watcher)[1]]
    return found


def wander(sharded, client, key, shards):
    for shard in shards:
        if sharded.owner(key) != shard:
            sharded.move_key(key, shard)
        client.incr(key)


def test_a_prefix_covers_all_shards(sharded, other):
    with connect(sharded) as watcher:
        other.request("SET", "p:before", 0)
        assert re.fullmatch(rb"0:\d+,1:\d+", watcher.do("RAFT.WATCH", "PREFIX", "p:"))
        for shard in (1, 0):
            key = sharded.key_in(shard, "p:").encode()
            other.request("SET", "unrelated", 0)
            other.request("MSET", key, 1, twin := b"p:{%b}" % key, 2)
            assert next_changes(watcher)[1] == [
                [key, b"mset", b"string", b"1", None],
                [twin, b"mset", b"string", b"2", None],
            ]
        assert watcher.do("GET", key) == b"1"
        assert watcher.push()[::2] == [b"changes", []], "progress is reported"
        assert "already has a RAFT.WATCH" in str(watcher.do("RAFT.WATCH", "KEY", "k"))
        assert [watcher.do("RAFT.UNWATCH"), watcher.do("RAFT.UNWATCH")] == [1, 0]


def test_it_resumes_on_any_node_at_every_position_through_moves(sharded):
    home = sharded.owner("k")
    with connect(sharded) as watcher, client_of(sharded) as client:
        positions = [watcher.do("RAFT.WATCH", "KEY", "k")]
        wander(sharded, client, "k", [home, 1 - home, home])
        for value in (1, 2, 3):
            position, rows = next_changes(watcher)
            assert [int(row[3]) for row in rows] == [value]
            positions.append(position)
    for delivered, position in enumerate(positions[:-1]):
        with connect(sharded, delivered % 2) as watcher:
            watcher.do("RAFT.WATCH", "KEY", "k", "AFTER", position)
            assert values(watcher, 3 - delivered) == [1, 2, 3][delivered:]
    with RaftKV(sharded[0].addresses) as client, client.changes("k", after=positions[1].decode()) as changes:
        assert next(changes).value == b"2", "the Python client has the same positions"


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ("AFTER x", "AFTER requires"),
        ("AFTER 0:1,7:1", "names shard 7"),
        ("AFTER 0:99999999,1:99999999", "is not an index of this cluster"),
        ("AFTER 0:1 FROM 1", "syntax error"),
        ("MOVES", "use the client port"),
    ],
)
def test_a_wrong_start_is_refused(sharded, options, error):
    with connect(sharded) as watcher:
        assert error in str(watcher.do("RAFT.WATCH", "KEY", "k", *options.split()))
        assert watcher.do("RAFT.UNWATCH") == 0


def test_a_slow_watcher_misses_nothing(sharded, key):
    """The changes exceed what the proxy and the sockets buffer."""
    count, padding = 100, b" " * 200_000
    with connect(sharded) as watcher, client_of(sharded) as client:
        watcher.do("RAFT.WATCH", "KEY", key)
        for value in range(count):
            client.set(key, b"%d%b" % (value, padding))
        assert values(watcher, count) == [*range(count)]


def test_it_ends_with_the_permission_for_it(sharded, proxy):
    proxy.request("ACL", "SETUSER", "watcher", "on", ">secret", "~app:*", "+@read")
    try:
        with connect(sharded) as watcher:
            watcher.do("AUTH", "watcher", "secret")
            assert watcher.do("RAFT.WATCH", "PREFIX", "").code == "NOPERM"
            watcher.do("RAFT.WATCH", "PREFIX", "app:")
            proxy.request("SET", sharded.key_in(1, "app:"), 1)
            assert values(watcher, 1) == [1]
            proxy.request("ACL", "SETUSER", "watcher", "resetkeys")
            with pytest.raises(AssertionError, match="closed the connection"):
                next_changes(watcher)
    finally:
        proxy.request("ACL", "DELUSER", "watcher")


def test_it_outlives_adding_the_first_shard_and_removing_it(make_sharded):
    sharded = make_sharded(1, spares=1, proxy=True, fsync="no", session_ttl_s=1)
    with connect(sharded) as watcher, client_of(sharded) as client:
        index = watcher.do("RAFT.WATCH", "PREFIX", "")
        client.incr("k")
        sharded.add(1)
        wander(sharded, client, "k", [1, 0, 1])
        assert values(watcher, 4) == [1, 2, 3, 4]
        with connect(sharded, 1) as late:
            late.do("RAFT.WATCH", "KEY", "k", "FROM", index + 1)
            assert values(late, 4) == [1, 2, 3, 4], "an index from before the first shard stays valid"
        sharded.remove(1)
        client.incr("k")
        assert values(watcher, 1) == [5]
        wait_until(lambda: watcher.push()[1].endswith(b"1:%d" % ENDED), "the stream of the removed shard has ended")
        sharded[1].kill(0)
        position = watcher.push()[1]
        client.incr("k")
        with connect(sharded) as late:
            late.do("RAFT.WATCH", "KEY", "k", "AFTER", position)
            assert values(late, 1) == [6]


def test_the_python_client_leaves_the_proxy_port_at_the_first_shard(make_sharded):
    """Its released versions cannot read a position in a message."""
    sharded = make_sharded(1, spares=1, proxy=True, fsync="no")
    with connect(sharded) as watcher:
        watcher.do("RAFT.STATUS")
        watcher.do("RAFT.WATCH", "PREFIX", "")
        sharded.add(1)
        with pytest.raises(AssertionError, match="closed the connection"):
            next_changes(watcher)


def test_after_takes_the_index_of_its_own_shard_on_the_client_port(sharded):
    key = sharded.key_in(1)
    with Listener(sharded[1].ports[0]) as watcher:
        token = watcher.do("RAFT.TOKEN")
        watcher.do("INCR", key)
        assert "no index for shard 1" in str(watcher.do("RAFT.WATCH", "KEY", key, "AFTER", "0:1"))
        watcher.do("RAFT.WATCH", "KEY", key, "AFTER", b"0:1," + token)
        assert values(watcher, 1) == [1]


def test_a_failover_is_invisible_and_a_lost_shard_ends_the_watch(make_sharded):
    sharded = make_sharded(2, nodes=3, proxy=True, fsync="no", request_timeout_ms=2000)
    key = sharded.key_in(1)
    with connect(sharded) as watcher, RaftKV(sharded[1].addresses) as client:
        watcher.do("RAFT.WATCH", "KEY", key)
        client.incr(key)
        assert values(watcher, 1) == [1]
        sharded[1].pause(sharded[1].leader())
        client.incr(key)
        client.incr(key)
        assert values(watcher, 2) == [2, 3]
        for node in sharded[1].running:
            sharded[1].kill(node)
        while (message := watcher.push())[0] == b"changes":
            assert not message[2]
        assert message[2].startswith(b"CLUSTERDOWN shard 1")
        assert watcher.do("RAFT.UNWATCH") == 0
