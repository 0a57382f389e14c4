"""Real members that come back with less than they acknowledged."""

from __future__ import annotations

import shutil

import pytest

from chaos.cluster import wait_until
from persistence.loss_marker import FILE_NAME
from raftkv.consensus.appends import DIVERGED
from raftkv.protocol.typed import ErrorText
from tests.integration.consensus.test_upgrades import lead
from tests.repetition import in_soak


def roles(cluster):
    cluster.wait_founded()
    leader = cluster.leader()
    return leader, *(node for node in range(3) if node != leader)


def request(cluster, node, *command):
    with cluster.connect(node) as client:
        return client.request(*command)


def copy_disk(cluster, node, folder):
    """Take a volume snapshot, and return a function that kills the node and returns to it."""
    data, copy = cluster.members[node].data, folder / f"copy{node}"
    cluster.kill(node)
    shutil.copytree(data, copy)
    cluster.start(node)
    cluster.wait_ready()

    def go_back():
        cluster.kill(node)
        shutil.rmtree(data)
        shutil.copytree(copy, data)

    return go_back


def await_waiting(cluster, *nodes):
    wait_until(lambda: any("the election waits for" in cluster.log(node) for node in nodes), "a waiting election")


def test_a_follower_on_an_old_copy_catches_up(cluster, tmp_path):
    leader, follower, other = roles(cluster)
    go_back = copy_disk(cluster, follower, tmp_path)
    request(cluster, leader, "INCR", "counter")
    cluster.wait_converged()
    go_back()
    cluster.start(follower)
    cluster.wait_converged()
    cluster.kill(other)
    assert request(cluster, cluster.leader(), "INCR", "counter") == 2


def test_a_power_cut_of_one_member_loses_no_write_without_fsync(powered):
    cluster, powers = powered(3, fsync="no")
    cluster.start_all()
    cluster.wait_ready()
    leader, follower, other = roles(cluster)
    cluster.stop(other)
    request(cluster, leader, "INCR", "counter")
    cluster.kill(leader, follower)
    powers[follower].cut()
    cluster.start(follower)
    cluster.start(other)
    await_waiting(cluster, follower, other)
    cluster.start(leader)
    cluster.wait_ready()
    assert request(cluster, other, "INCR", "counter") == 2


def test_an_operator_can_end_the_wait_for_a_member_that_is_gone(make_cluster):
    cluster = make_cluster(fsync="everysec")
    leader, follower, gone = roles(cluster)
    request(cluster, leader, "INCR", "counter")
    cluster.kill(leader, gone)
    cluster.start(leader)
    await_waiting(cluster, leader, follower)
    cluster.stop(leader)
    (cluster.members[leader].data / "log" / FILE_NAME).unlink()
    cluster.start(leader)
    assert request(cluster, cluster.leader(), "INCR", "counter") == 2


def test_a_member_that_missed_the_rollback_of_the_others_keeps_its_data_aside(cluster, tmp_path):
    current, *others = roles(cluster)
    copies = [copy_disk(cluster, node, tmp_path) for node in others]
    request(cluster, current, "SET", "history", "abandoned")
    request(cluster, current, "SAVE")
    cluster.kill(current)
    for go_back in copies:
        go_back()
    for node in others:
        cluster.start(node)
    assert request(cluster, cluster.leader(), "SETNX", "history", "new") == 1
    cluster.start(current)
    wait_until(lambda: cluster.processes[current].poll() == 74, "the exit of the diverged member")
    assert DIVERGED in cluster.log(current)
    cluster.kill(current)
    cluster.start(current)
    cluster.wait_converged()
    assert request(cluster, current, "GET", "history") == b"new"
    assert list(cluster.members[current].data.glob("damaged-1/snapshots/*.snap"))


def grow(cluster, folder, *, copy_has_learners):
    """Add the spares as voters to a sole founder and take a lock. Return what takes the founder back to before that."""
    cluster.wait_founded()
    go_back = None if copy_has_learners else copy_disk(cluster, 0, folder)
    joiners = cluster.members[1:]

    def change(*command):
        with cluster.connect(0) as client:
            wait_until(lambda: not isinstance(client.call(*command), ErrorText), command[0])

    for node, member in enumerate(joiners, 1):
        cluster.join(node)
        change("RAFT.ADD", member.node_id, f"127.0.0.1:{member.peer_port}", "LEARNER")
    cluster.wait_converged()
    go_back = go_back or copy_disk(cluster, 0, folder)
    for member in joiners:
        change("RAFT.PROMOTE", member.node_id)
    request(cluster, 0, "SET", "lock", "held")
    cluster.wait_converged()
    return go_back


@pytest.mark.parametrize("copy_has_learners", [in_soak(False), True])
def test_a_copy_from_before_the_cluster_grew_yields_to_the_first_voter_that_it_meets(
    make_cluster, tmp_path, copy_has_learners
):
    cluster = make_cluster(1, spares=2)
    go_back = grow(cluster, tmp_path, copy_has_learners=copy_has_learners)
    cluster.kill(1, 2)
    go_back()
    cluster.start(0)
    assert cluster.leader() == 0  # alone, it cannot know better

    cluster.start(1)
    wait_until(lambda: "before a change of members" in cluster.status(0)["election_waiting"], "the copy stands down")
    with cluster.connect(0) as client:
        assert isinstance(client.call("SETNX", "lock", "second"), ErrorText)

    cluster.start(2)
    wait_until(lambda: cluster.processes[0].poll() == 74, "the exit of the diverged member")
    cluster.kill(0)
    cluster.start(0)
    cluster.wait_converged()
    assert request(cluster, 0, "GET", "lock") == b"held"


def test_a_cluster_that_has_continued_from_a_copy_reports_the_member_that_it_has_forgotten(make_cluster, tmp_path):
    cluster = make_cluster(1, spares=1)
    go_back = grow(cluster, tmp_path, copy_has_learners=False)
    cluster.kill(1)
    go_back()
    cluster.start(0)
    request(cluster, cluster.leader(), "INCR", "counter")
    cluster.start(1)

    def reports(node):
        return "from before n2 joined" in (cluster.status(node) or {}).get("incarnation_conflict", "")

    wait_until(lambda: reports(0) and reports(1), "a report on both nodes")
    assert request(cluster, 0, "INCR", "counter") == 2


def test_a_removal_that_was_rolled_back_halts_no_member(cluster, tmp_path):
    cluster.wait_founded()
    copies = [copy_disk(cluster, node, tmp_path) for node in (0, 1)]
    lead(cluster, 2)
    with cluster.connect(2) as client:
        wait_until(lambda: not isinstance(client.call("RAFT.REMOVE", "n1"), ErrorText), "the removal")
    request(cluster, 2, "GET", "counter")
    request(cluster, 2, "SAVE")
    cluster.kill(2)
    for go_back in copies:
        go_back()
    cluster.start(0)
    cluster.start(1)
    request(cluster, cluster.leader(), "INCR", "counter")
    cluster.kill(1)  # so that the returning node meets the member that it has removed
    cluster.start(2)
    wait_until(lambda: cluster.processes[2].poll() == 74, "the exit of the diverged member")
    cluster.kill(2)
    cluster.start(1)
    cluster.start(2)
    cluster.wait_converged()
    assert request(cluster, 0, "INCR", "counter") == 2
