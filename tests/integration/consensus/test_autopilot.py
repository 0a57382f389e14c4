"""Autopilot on real processes under a checked load, without manual membership changes."""

from __future__ import annotations

import json
import shutil
from contextlib import suppress

import pytest

from raftkv.admin.autopilot import observe, request_restart
from raftkv.admin.connection import Connection
from raftkv.admin.endpoint import Endpoint
from raftkv.errors import RaftKVError
from tests.forks import FORKS
from tests.integration.load_checks import check_load
from tests.ports import free_ports
from tests.repetition import in_soak


def run(cluster, *words, at=None):
    place = cluster.running[0] if at is None else at
    return FORKS.run("cluster", *words, "-p", str(cluster.ports[place]))


def succeed(cluster, *words, at=None):
    done = run(cluster, *words, at=at)
    assert done.returncode == 0, done.stderr
    return done.stdout


def listed(cluster, *places):
    return [f"{cluster.members[place].node_id}=127.0.0.1:{cluster.members[place].peer_port}" for place in places]


def endpoints(cluster):
    return [Endpoint(*member.client) for member in cluster.members]


def state(cluster):
    return observe(endpoints(cluster))


def turn_on(cluster):
    succeed(cluster, "autopilot", "on")
    cluster.wait_ready()


def wipe(cluster, *places):
    cluster.kill(*places)
    for place in places:
        shutil.rmtree(cluster.members[place].directory)
        cluster.start(place)


def wait_voter(cluster, place):
    """Wait until the node votes with the disk that it has now."""

    def votes():
        status = cluster.status(place) or {}
        return status.get("voter") == "1" and status["configuration_index"] != "0" and state(cluster).settled

    cluster.wait_until(votes, "the node is a voter again", 60)


def test_three_members_grow_to_five_and_shrink_across_a_leader_crash(make_cluster, load_on):
    cluster = make_cluster(3, 2)
    load = load_on(cluster)
    succeed(cluster, "autopilot", "members", *listed(cluster, 0, 1, 2, 3, 4))
    leader = cluster.leader()
    cluster.kill(leader)
    cluster.join(3)
    cluster.join(4)
    cluster.wait_until(lambda: state(cluster).settled, "five voters", 60)
    cluster.start(leader)
    cluster.wait_ready()
    load.wait_acknowledged(50)

    leader = cluster.leader()
    leaving = [leader, next(place for place in range(3) if place != leader)]
    staying = [place for place in range(5) if place not in leaving]
    shown = succeed(cluster, "autopilot", "members", *listed(cluster, *staying), "--wait", "--json", at=leader)
    assert json.loads(shown)["voters"] == [f"n{place + 1}" for place in staying]
    cluster.absent.update(leaving)
    load.wait_acknowledged(50)
    check_load(cluster, load)


def test_a_dead_member_stays_until_its_replacement_has_caught_up(make_cluster):
    cluster = make_cluster(3, 1)
    cluster.kill(2)
    cluster.absent.add(2)
    succeed(cluster, "autopilot", "members", *listed(cluster, 0, 1, 3))
    done = run(cluster, "autopilot", "members", *listed(cluster, 0, 1, 3), "--wait", "--wait-timeout", "2")
    assert (done.returncode, "n4 does not respond" in done.stderr) == (1, True)
    assert state(cluster).voters == ("n1", "n2", "n3")
    assert "desired members of autopilot: n4 does not respond" in succeed(cluster, "status")
    cluster.join(3)
    cluster.wait_until(lambda: state(cluster).settled, "the replacement")
    assert state(cluster).voters == ("n1", "n2", "n4")


def test_a_wiped_leader_is_readmitted_although_it_crashes_meanwhile(make_cluster, load_on):
    cluster = make_cluster(3, eventual="5")
    load = load_on(cluster)
    turn_on(cluster)
    load.wait_acknowledged(50)
    victim = cluster.leader()
    with cluster.connect(cluster.follower()) as connection:
        connection.request("SELECT", 5)
        connection.request("SET", "cart", "full")
    wipe(cluster, victim)
    cluster.wait_until(lambda: (cluster.status(victim) or {}).get("repairing"), "the node knows of its loss")
    cluster.kill(victim)
    cluster.start(victim)
    wait_voter(cluster, victim)
    with cluster.connect(victim) as connection:
        connection.request("SELECT", 5)
        cluster.wait_until(lambda: connection.call("GET", "cart") == b"full", "the eventual database is back")
    cluster.kill(next(place for place in range(3) if place != victim))
    load.wait_acknowledged(50)
    check_load(cluster, load)


def test_a_wiped_member_that_has_halted_is_readmitted_once_autopilot_is_on(make_cluster):
    cluster = make_cluster(3)
    victim = cluster.follower()
    wipe(cluster, victim)
    cluster.wait_until(lambda: (cluster.status(victim) or {}).get("halted"), "the node halts")
    succeed(cluster, "autopilot", "on", at=(victim + 1) % 3)
    cluster.wait_until(lambda: state(cluster).learners, "the leader readmits it")
    cluster.kill(victim)
    cluster.start(victim)
    wait_voter(cluster, victim)


def test_two_wiped_members_neither_found_a_cluster_nor_force_a_recovery(make_cluster):
    cluster = make_cluster(3, bootstrap="all")
    with cluster.connect(0) as connection:
        connection.request("SET", "precious", "1")
    turn_on(cluster)
    wipe(cluster, 1, 2)
    for place in (1, 2):
        cluster.wait_until(lambda at=place: (cluster.status(at) or {}).get("repairing"), "the node knows of its loss")
    cluster.wait_until(lambda: not state(cluster).leader, "the survivor steps down")
    found = state(cluster)
    assert (found.voters, found.waiting) == (("n1", "n2", "n3"), "there is no leader")
    assert {name: node.has_data for name, node in found.nodes.items()} == {"n1": True, "n2": False, "n3": False}
    # They remember the loss, so they do not even consider themselves founders once the survivor is gone.
    cluster.kill(0, 1, 2)
    for place in (1, 2):
        cluster.start(place)
        assert cluster.wait_until(lambda at=place: cluster.status(at), "the node starts")["voter"] == "0"


def test_a_wiped_member_of_a_shard_is_readmitted(make_sharded):
    sharded = make_sharded(2, 3, shard_only="no")
    shard, key = sharded[1], sharded.key_in(1)
    with sharded.connect(1) as connection:
        connection.request("SET", key, "kept")
    turn_on(shard)
    victim = shard.follower()
    wipe(shard, victim)
    wait_voter(shard, victim)
    succeed(shard, "transfer", shard.members[victim].node_id)
    with shard.connect(victim) as connection:
        assert connection.request("GET", key) == b"kept"
    sharded.assert_one_owner_per_slot()


def test_one_member_at_a_time_may_restart(make_cluster):
    cluster = make_cluster(3)
    leader = cluster.leader()
    first, second = (place for place in range(3) if place != leader)
    names = [member.node_id for member in cluster.members]
    assert "may restart now" in succeed(cluster, "restart-permit", names[leader], at=first)
    # The permit outlives the leader that granted it.
    succeed(cluster, "transfer", names[first])
    done = run(cluster, "restart-permit", names[second], "--timeout", "1")
    assert (done.returncode, f"{names[leader]} holds the restart permit" in done.stderr) == (1, True)
    cluster.stop(leader)
    cluster.start(leader)
    succeed(cluster, "restart-permit", names[second], "--timeout", "30", at=first)
    assert state(cluster).restarting == names[second]


@pytest.mark.parametrize("release", ["", in_soak("61f1494d"), "26f3cce1"], ids=["current", "61f1494d", "26f3cce1"])
def test_only_the_broken_member_may_restart(make_cluster, releases, release):
    cluster = releases.found(make_cluster(3, start=False), release) if release else make_cluster(3)
    broken = cluster.follower()
    cluster.kill(broken)
    cluster.wait_until(lambda: "degraded" in run(cluster, "status").stdout, "the leader misses the member")
    for place in cluster.running:
        with pytest.raises(RaftKVError, match=f"TRYAGAIN .* down or behind: n{broken + 1}"):
            request_restart(endpoints(cluster), f"n{place + 1}")
    request_restart(endpoints(cluster), f"n{broken + 1}")
    with pytest.raises(RaftKVError, match="n9 is not a member"):
        request_restart(endpoints(cluster), "n9")


def test_a_node_without_a_leader_cannot_permit_the_restart_of_another(make_cluster):
    cluster = make_cluster(1, 1)
    cluster.join(1)
    done = run(cluster, "restart-permit", "n1", "--timeout", "5", at=1)
    assert (done.returncode, "no leader was found" in done.stderr) == (1, True)


def test_a_caller_that_reaches_only_a_minority_cannot_restart_a_member_of_the_majority(make_cluster):
    cluster = make_cluster(3, faults=True)
    with cluster.connect(0) as connection:
        connection.request("FAULT", "CUT", "*")
    cluster.wait_until(lambda: not cluster.status(0)["leader_id"], "n1 is alone")
    nodes = [endpoints(cluster)[0], *(Endpoint("127.0.0.1", port) for port in free_ports(2))]
    with pytest.raises(RaftKVError, match="no leader was found"):
        request_restart(nodes, "n2")
    cluster.kill(2)
    request_restart(nodes, "n2", stopped=["n3"])


def test_invalid_requests_name_their_cause(make_cluster):
    cluster = make_cluster(1, max_cluster_version=9)
    with cluster.connect(0) as connection:
        for words, cause in [
            (["n1"], "'n1' is not id=host:port"),
            (["N1=a:1"], "is not a node id"),
            (["n1=a:1", "n1=b:1"], "listed twice"),
            (["n2=0.0.0.0:1"], "no node can connect"),
            ([""], "no members are listed"),
            ([b"\xff=a:1"], "is not a node id"),
            (["n1=a:1"], "needs cluster version 10, and this cluster is at"),
        ]:
            assert cause in str(connection.call("RAFT.AUTOPILOT", "MEMBERS", *words))
        assert connection.call("RAFT.AUTOPILOT", "OFF") == "OK"


def test_a_wiped_member_serves_no_data_before_it_knows_the_users(make_cluster):
    """The log makes the database eventual long before it disables the default user."""
    cluster = make_cluster(3, eventual="5")
    turn_on(cluster)
    victim = cluster.follower()
    with cluster.connect(cluster.leader()) as admin:
        for _ in range(300):
            admin.request("SET", "filler", "x" * 50_000)
        admin.request("ACL", "SETUSER", "admin", "on", ">secret", "role:admin")
        admin.request("AUTH", "admin", "secret")
        admin.request("ACL", "SETUSER", "default", "off")
        wipe(cluster, victim)
        replies = set()

        def is_refused():
            with suppress(OSError), Connection(*cluster.members[victim].client, timeout_s=30) as anonymous:
                anonymous.call("SELECT", 5)
                for words in (("PUBLISH", "news", "fake"), ("SET", "forged", "1"), ("GET", "forged")):
                    replies.add(str(anonymous.call(*words)).split()[0])
            return "NOAUTH" in replies

        cluster.wait_until(is_refused, "the member enforces the users")
        assert replies <= {"LOADING", "CLUSTERDOWN", "TRYAGAIN", "NOAUTH"}
    with Connection(*cluster.members[victim].client, timeout_s=30) as admin:
        admin.handshake(user="admin", password="secret", database="5")
        assert admin.request("GET", "forged") is None
