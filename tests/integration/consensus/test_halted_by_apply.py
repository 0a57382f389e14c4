"""Nodes that release 412f4ba left halted by a request start and serve after an upgrade, with every
acknowledged write.
"""

from __future__ import annotations

from contextlib import suppress

import pytest
import redis

from chaos.cluster import wait_until
from tests.injected.buggy_command import BROKEN
from tests.integration.consensus.test_failed_apply import client
from tests.integration.releases import CURRENT, SECOND

PLACES = range(3)


def odd_reply(cluster, _releases):
    client(cluster, cluster.leader()).eval("return {double='n/a'}", 0)


def odd_log_level(cluster, _releases):
    client(cluster, cluster.leader()).eval("redis.log(1.5, 'x')", 0)


def script_load(cluster, _releases):
    db = client(cluster, cluster.leader())
    for number in range(50):
        db.eval("return #ARGV[1]", 0, f"{number:06}" * 100_000)
    for number in range(300):
        db.script_load(f"return {number}")


def stream_counter(cluster, _releases):
    db = client(cluster, cluster.leader())
    db.xadd("s", {"a": 1})
    db.xadd("s", {"a": 2})
    db.xgroup_create("s", "g", "0", entries_read=2**63 - 1)
    db.xreadgroup("g", "c", {"s": ">"}, count=1)
    db.copy("s", "t")


def huge_number(cluster, releases):
    """The two writes are concurrent, because n3 never runs at the same time as its peers between them."""
    for place in PLACES:
        wait_until(lambda place=place: eventual(cluster, place, "GET", "kept") == b"1", "the eventual write")
    cluster.stop(2)
    assert eventual(cluster, 0, "SET", "k", "12e4567") == "OK"
    cluster.stop(0)
    cluster.stop(1)
    releases.start(cluster, 2, SECOND)
    wait_until(lambda: cluster.status(2), "n3 is up")
    wait_until(lambda: eventual(cluster, 2, "INCR", "k") == 1, "the increment")
    releases.start(cluster, 0, SECOND)
    releases.start(cluster, 1, SECOND)


def eventual(cluster, place, *words):
    with cluster.connect(place) as connection:
        connection.call("SELECT", "1")
        return connection.call(*words)


def is_halted(cluster, place):
    return cluster.processes[place].poll() is not None or bool((cluster.status(place) or {}).get("halted"))


@pytest.mark.parametrize(
    ("trigger", "rolling"),
    [
        pytest.param(trigger, rolling, marks=() if (trigger, rolling) == (odd_reply, True) else pytest.mark.soak)
        for trigger in (odd_reply, odd_log_level, script_load, stream_counter, huge_number)
        for rolling in (False, True)
    ],
)
def test_halted_nodes_serve_again_with_every_acknowledged_write(make_cluster, releases, trigger, rolling):
    cluster = releases.found(make_cluster(start=False, eventual=1), SECOND)
    for place in PLACES:
        assert client(cluster, place).rpush("acknowledged", place) == place + 1
    wait_until(lambda: eventual(cluster, 0, "SET", "kept", "1") == "OK", "an eventual database")
    with suppress(redis.RedisError):
        trigger(cluster, releases)
    wait_until(lambda: any(is_halted(cluster, place) for place in PLACES), "the old release has halted")

    if not rolling:
        cluster.kill(*PLACES)
    for place in PLACES:
        cluster.kill(place)
        releases.start(cluster, place, CURRENT)
        if rolling:
            wait_until(lambda place=place: cluster.status(place), "the upgraded node is up")
        if rolling and place == 1:
            wait_until(lambda: serves(cluster, 0) and serves(cluster, 1), "the upgraded majority serves")
    cluster.wait_ready()

    for place in PLACES:
        db = client(cluster, place)
        assert db.lrange("acknowledged", 0, 2) == [b"0", b"1", b"2"]
        assert db.rpush("acknowledged", "after") == place + 4
        assert db.save()
        wait_until(lambda place=place: eventual(cluster, place, "GET", "kept") == b"1", "the eventual write")
        assert trigger is not stream_counter or db.xpending("s", "g")["pending"] == 1
    if trigger is huge_number:
        wait_until(lambda: {eventual(cluster, place, "GET", "k") for place in PLACES} == {b"12e4567"}, "the merge")
    cluster.wait_converged()


def serves(cluster, place):
    with cluster.connect(place, timeout_s=30) as connection:
        return connection.call("SET", "probe", "1") == "OK"


@pytest.mark.soak
def test_a_write_of_the_old_release_that_fails_after_the_upgrade_is_not_aborted_automatically(make_cluster, releases):
    """The old release did not record its applied index, so any entry in its log may have been acknowledged."""
    cluster = releases.found(make_cluster(start=False), SECOND)
    assert client(cluster, 0).incrbyfloat("bug:before:raise", 1) == 1
    cluster.wait_converged()
    cluster.kill(*PLACES)
    cluster.patches = dict.fromkeys(PLACES, BROKEN)
    cluster.start_all()

    def waits_for_the_operator():
        found = [cluster.status(place) or {} for place in PLACES]
        assert not any("was aborted" in member.log.read_text() for member in cluster.members)
        return any(item.get("role") == "leader" for item in found) and all(
            "an older release may have applied it" in item.get("apply_paused", "") for item in found
        )

    wait_until(waits_for_the_operator, "all replicas report the failure")
    index = int(cluster.status(0)["failed_index"])
    cluster.stop(0)  # the remaining steps follow the runbook
    releases.start(cluster, 0, SECOND)
    wait_until(lambda: cluster.applied(0) >= index, "the old release has applied the entry")
    assert client(cluster, 0).save()
    releases.restart(cluster, 0, CURRENT)
    assert [client(cluster, place).get("bug:before:raise") for place in PLACES] == [b"1"] * 3
    cluster.wait_converged()
