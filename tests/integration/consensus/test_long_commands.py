"""Commands that run longer than an election timeout do not trigger an election, but a hung leader is replaced."""

from __future__ import annotations

import threading
import time

import pytest

from chaos.patches import NO_PATCH, Patch
from tests.injected import faults
from tests.integration.conftest import wait_for_version
from tests.integration.wire import OK, QUEUED, Wire, resp
from tests.repetition import in_soak

LONG_TIMEOUT = {"request_timeout_ms": 60_000}
"""A request timeout long enough for a busy machine."""
LARGE = 200_000
"""A number of elements that takes a second or more to process."""
SMALL = 10_000
"""A number of elements that is processed quickly, so that some commands must be prolonged."""
WORK_S = 2.0
"""Longer than the longest randomized election timeout."""


def start(make_cluster, size, *prolonged):
    """Start a cluster. If ``size`` is too small to make commands long, the ``prolonged`` ones take ``WORK_S`` each."""
    cluster = make_cluster(start=False, **LONG_TIMEOUT)
    if size == SMALL:
        patch = sum((Patch.of(faults.prolong_command, name, WORK_S) for name in prolonged), NO_PATCH)
        cluster.patches = dict.fromkeys(range(3), patch)
    cluster.start_all()
    cluster.patches.clear()  # a patched cluster's logs are not checked for internal errors
    cluster.wait_ready()
    wait_for_version(cluster)
    return cluster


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
    writes = [
        resp("RENAME", "k0", "k0") if number == 1 else resp("SET", f"k{number}", number) for number in range(count)
    ]
    sender = threading.Thread(target=client.send, args=(b"".join([resp("MULTI"), *writes, resp("EXEC")]),))
    sender.start()
    assert client.read() == OK
    assert all(client.read() == QUEUED for _ in range(count))
    kind, replies = client.read()
    sender.join()
    assert (kind, len(replies)) == ("array", count)
    assert set(replies) == {OK}


@pytest.mark.parametrize("count", [SMALL, in_soak(LARGE), in_soak(1_000_000)])
def test_large_transaction_triggers_no_election(make_cluster, count):
    cluster = start(make_cluster, count, "RENAME")
    leader, follower = cluster.leader(), cluster.follower()
    before = leadership_views(cluster)
    for place in (leader, follower):
        with connect(cluster, place) as client:
            began = time.monotonic()
            transaction(client, count)
            assert count > SMALL or time.monotonic() - began > WORK_S
            assert client.do("GET", f"k{count - 1}") == ("bulk", b"%d" % (count - 1))
    assert leadership_views(cluster) == before


@pytest.mark.parametrize("size", [SMALL, in_soak(LARGE)])
def test_other_long_commands_trigger_no_election(make_cluster, size):
    cluster = start(make_cluster, size, "SUNIONSTORE", "KEYS")  # a write on all nodes, and a read on the leader
    with connect(cluster, cluster.leader()) as client:
        for at in range(0, size, SMALL):
            numbers = range(at, at + SMALL)
            client.do("SADD", "s1", *numbers)
            client.do("SADD", "s2", *(size // 2 + number for number in numbers))
            client.do("HSET", "h", *(word for number in numbers for word in (number, number)))
            client.do("ZADD", "z", *(word for number in numbers for word in (7 * number % 1009, number)))
        before, began = leadership_views(cluster), time.monotonic()
        assert client.do("SUNIONSTORE", "s3", "s1", "s2") == ("integer", size * 3 // 2)
        assert client.do("ZUNIONSTORE", "z2", 2, "z", "s3") == ("integer", size * 3 // 2)
        assert len(client.do("ZRANGE", "z2", 0, -1)[1]) == size * 3 // 2
        assert len(client.do("SMEMBERS", "s3")[1]) == size * 3 // 2
        assert len(client.do("HGETALL", "h")[1]) == 2 * size
        assert client.do("MSET", *(word for number in range(size) for word in (number, number))) == OK
        assert len(client.do("KEYS", "*")[1]) == size + 6
        assert client.do("FLUSHALL") == OK
    assert size > SMALL or time.monotonic() - began > 2 * WORK_S
    assert leadership_views(cluster) == before


def test_a_leader_that_hangs_is_replaced(make_cluster):
    cluster = make_cluster(**LONG_TIMEOUT)
    leader = cluster.leader()
    cluster.kill(leader)
    cluster.start_patched(leader, Patch.of(faults.hang_command, "LCS"))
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
