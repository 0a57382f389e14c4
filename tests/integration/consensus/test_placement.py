"""Zones and leader priorities on real processes. ``tests/simulation/test_placement.py`` covers the timing rules."""

from __future__ import annotations

import json

import pytest

from chaos.cluster import wait_until
from raftkv.client.conversion import report
from tests.forks import FORKS
from tests.integration.load_checks import check_load
from tests.integration.releases import BEFORE_AUTOPILOT, CURRENT

RETURN_WITHIN_S = 180.0
"""A hiccup of a busy machine restarts the stable period, and an election doubles it."""


def call(cluster, node, *command):
    with cluster.connect(node) as connection:
        return connection.request(*command)


def zones(cluster, node):
    return [report(member)["zone"] for member in report(call(cluster, node, "RAFT.MEMBERS"))["members"]]


def status(cluster, *flags):
    return FORKS.run("cluster", "status", "-p", str(cluster.ports[0]), *flags).stdout


def wait_leads(cluster, node):
    wait_until(lambda: cluster.leader() == node, f"node {node} leads", RETURN_WITHIN_S)


def test_leadership_moves_and_the_status_shows_the_placement(make_cluster):
    cluster = make_cluster(zone="a")
    preferred = cluster.follower()
    call(cluster, preferred, "CONFIG", "SET", "leader-priority", "5", "zone", "b")
    wanted = ["b" if node == preferred else "a" for node in range(3)]
    wait_until(lambda: all(zones(cluster, node) == wanted for node in range(3)), "all know the zones")
    assert b"availability_zone:b" in call(cluster, preferred, "INFO", "server")
    assert report(call(cluster, preferred, "HELLO"))["availability_zone"] == "b"
    wait_until(lambda: "warning: losing zone a would lose the quorum" in status(cluster), "the warning")

    def measured():
        return [len(times) for times in json.loads(status(cluster, "--json"))["round_trips_us"].values()] == [2] * 3

    wait_until(measured, "all links are measured")
    wait_leads(cluster, preferred)


@pytest.mark.soak
def test_a_chosen_leader_stays_and_leadership_returns_after_restarts_under_load(make_cluster, load_on):
    cluster = make_cluster(start=False)
    cluster.extra_args = {1: ["--leader-priority", "1"], 2: ["--leader-priority", "2"]}
    cluster.start_all()
    wait_leads(cluster, 2)
    cluster.wait_converged()
    load = load_on(cluster, clients=4)
    call(cluster, 2, "RAFT.TRANSFER", "n1")
    wait_until(lambda: "RAFT.TRANSFER chose n1" in status(cluster), "the leader is pinned")
    cluster.stop(0)
    wait_leads(cluster, 2)
    cluster.start(0)
    cluster.wait_ready()
    cluster.stop(2)
    wait_leads(cluster, 1)
    cluster.start(2)
    wait_leads(cluster, 2)
    check_load(cluster, load, expect_known=False)


@pytest.mark.soak
def test_an_older_member_has_no_zone_and_keeps_its_links(make_cluster, releases):
    cluster = releases.found(make_cluster(start=False), BEFORE_AUTOPILOT)
    releases.restart(cluster, 1, CURRENT, "--zone", "b")
    releases.restart(cluster, 2, CURRENT, "--zone", "c", "--leader-priority", "1")
    wait_until(lambda: zones(cluster, 1) == ["", "b", "c"], "the zones are known")
    if cluster.leader() == 0:
        call(cluster, 0, "RAFT.TRANSFER", "n2")
    wait_leads(cluster, 2)
    wait_until(lambda: "no zone is known for n1" in status(cluster), "the warning")
    assert "bad frame" not in cluster.log(0, 1000)
    releases.restart(cluster, 1, BEFORE_AUTOPILOT)
    wait_until(lambda: zones(cluster, 2) == ["", "", "c"], "the zone of the downgraded member is forgotten")


@pytest.mark.soak
def test_each_shard_follows_its_priorities_and_reports_its_zones(make_sharded):
    sharded = make_sharded(shards=2, nodes=3, zone="a")
    preferred = [sharded[shard].follower() for shard in (0, 1)]
    for shard, node in enumerate(preferred):
        call(sharded[shard], node, "CONFIG", "SET", "leader-priority", "1")
    for node, zone in enumerate("abc"):
        call(sharded[0], node, "CONFIG", "SET", "zone", zone)
    for shard, node in enumerate(preferred):
        wait_leads(sharded[shard], node)

    def warns():
        text = FORKS.run("shards", "status", "-p", str(sharded[0].ports[0])).stdout
        return "warning: shard 1: losing zone a" in text and "warning: shard 0" not in text

    wait_until(warns, "only shard 1 has a warning")
