"""Commands that run longer than an election timeout do not trigger an election, but a hung leader is replaced."""

from __future__ import annotations

import threading

import pytest

from tests.integration.wire import OK, QUEUED, Wire, resp

LONG_TIMEOUT = {"request_timeout_ms": 60_000}
"""A request timeout long enough for a busy machine."""
LARGE = 200_000
"""A number of elements that takes a second or more to process."""
BATCH = 20_000
HANGS = """
import time
import raftkv.commands
from raftkv.commands.registry import TABLE
object.__setattr__(TABLE[b"LCS"], "function", lambda _context, _argv: time.sleep(60))
"""


def connect(cluster, place):
    client = Wire(cluster.ports[place])
    client.socket.settimeout(120.0)
    return client


def leadership_views(cluster):
    """Return each node's term, leader and leader change count, waiting for busy nodes to reply."""
    fields = ("term", "leader", "leader_changes")
    return [cluster.wait_until(lambda place=place: cluster.status(place, *fields), "an answer") for place in range(3)]


def transaction(client, count):
    """Run a transaction of ``count`` writes and check its replies."""
    sender = threading.Thread(
        target=client.send,
        args=(
            b"".join([resp("MULTI"), *(resp("SET", f"k{number}", number) for number in range(count)), resp("EXEC")]),
        ),
    )
    sender.start()
    assert client.read() == OK
    assert all(client.read() == QUEUED for _ in range(count))
    kind, replies = client.read()
    sender.join()
    assert (kind, len(replies)) == ("array", count)
    assert set(replies) == {OK}


@pytest.mark.parametrize("count", [LARGE, pytest.param(1_000_000, marks=pytest.mark.soak)])
def test_large_transaction_triggers_no_election(make_cluster, count):
    cluster = make_cluster(**LONG_TIMEOUT)
    leader, follower = cluster.leader(), cluster.follower()
    before = leadership_views(cluster)
    for place in (leader, follower):
        with connect(cluster, place) as client:
            transaction(client, count)
            assert client.do("GET", f"k{count - 1}") == ("bulk", b"%d" % (count - 1))
    assert leadership_views(cluster) == before


def test_other_long_commands_trigger_no_election(make_cluster):
    cluster = make_cluster(**LONG_TIMEOUT)
    with connect(cluster, cluster.leader()) as client:
        for at in range(0, LARGE, BATCH):
            numbers = range(at, at + BATCH)
            client.do("SADD", "s1", *numbers)
            client.do("SADD", "s2", *(LARGE // 2 + number for number in numbers))
            client.do("HSET", "h", *(word for number in numbers for word in (number, number)))
            client.do("ZADD", "z", *(word for number in numbers for word in (7 * number % 1009, number)))
        before = leadership_views(cluster)
        assert client.do("SUNIONSTORE", "s3", "s1", "s2") == ("integer", LARGE * 3 // 2)
        assert client.do("ZUNIONSTORE", "z2", 2, "z", "s3") == ("integer", LARGE * 3 // 2)
        assert len(client.do("ZRANGE", "z2", 0, -1)[1]) == LARGE * 3 // 2
        assert len(client.do("SMEMBERS", "s3")[1]) == LARGE * 3 // 2
        assert len(client.do("HGETALL", "h")[1]) == 2 * LARGE
        assert client.do("MSET", *(word for number in range(LARGE) for word in (number, number))) == OK
        assert len(client.do("KEYS", "*")[1]) == LARGE + 6
        assert client.do("FLUSHALL") == OK
    assert leadership_views(cluster) == before


def test_a_leader_that_hangs_is_replaced(make_cluster):
    cluster = make_cluster(**LONG_TIMEOUT)
    leader = cluster.leader()
    cluster.kill(leader)
    cluster.start_patched(leader, HANGS)
    cluster.wait_ready()
    with connect(cluster, cluster.leader()) as client:
        client.do("RAFT.TRANSFER", f"n{leader + 1}")
    cluster.wait_until(lambda: cluster.leader() == leader, "the patched node to lead")
    with connect(cluster, leader) as client:
        client.send(resp("LCS", "a", "b"))
        others = {0, 1, 2} - {leader}
        cluster.wait_until(
            lambda: any((cluster.status(place) or {}).get("role") == "leader" for place in others),
            "another leader",
            10.0,
        )
    cluster.kill(leader)
