"""Real members that come back with less than they acknowledged."""

from __future__ import annotations

import shutil

from chaos.cluster import wait_until
from persistence.loss_marker import FILE_NAME
from raftkv.consensus.appends import DIVERGED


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
