"""Eventual databases while members are added and removed."""

from __future__ import annotations

import threading
import time

import pytest
import redis

from chaos.cluster import wait_until
from tests.integration.eventual.nodes import (
    clients,
    cluster_wait,
    wait_on_all_nodes,
    wait_served,
)


def try_membership_change(cluster, *args):
    """Try a membership change. Return False if another is in progress, as when a new cluster records its disks."""
    with redis.Redis(port=cluster.ports[cluster.leader()]) as client:
        try:
            client.execute_command(*args)
        except redis.exceptions.TryAgainError:
            return False
    return True


def test_new_member_gets_the_data_and_a_damaged_log_is_reported(make_cluster):
    cluster = make_cluster(spares=1, eventual="1")
    wait_served(cluster)
    with clients(cluster)[0].pipeline(transaction=False) as pipe:
        for number in range(500):
            pipe.hset(f"h{number}", mapping={"f": number, "g": "x"})
        pipe.execute()
    cluster.join(3)
    name, port = cluster.members[3].node_id, cluster.members[3].peer_port
    wait_until(lambda: try_membership_change(cluster, "RAFT.ADD", name, f"127.0.0.1:{port}"), "it is added")
    new = clients(cluster)[3]
    cluster_wait(lambda: new.dbsize() == 501, "all keys at the new member")
    assert new.hgetall("h499") == {"f": "499", "g": "x"}

    cluster.kill(3)
    log = next((cluster.members[3].directory / "data" / "eventual-log").glob("*.wal"))
    damaged = bytearray(log.read_bytes())
    damaged[20] ^= 1  # in the header: damage at the end could be a torn write
    log.write_bytes(damaged)
    cluster.start(3)
    cluster_wait(lambda: 3 not in cluster.running, "the end of the start")
    assert "The other members have this data" in cluster.log(3, 50)
    for name in ("eventual-log", "eventual-snapshots"):
        (cluster.members[3].directory / "data" / name).rename(cluster.members[3].directory / name)
    cluster.start(3)
    cluster_wait(lambda: new.dbsize() == 501, "all keys again")


def test_removed_member_has_replicated_all_its_writes(make_cluster, wait_until):
    """The member is killed, and its disk lost, as soon as its removal is acknowledged."""
    cluster = make_cluster(eventual="1")
    wait_served(cluster)
    leader, leaving = cluster.leader(), cluster.follower()
    staying = next(index for index in range(3) if index not in {leader, leaving})
    written = 0
    stop = threading.Event()

    def write():
        nonlocal written
        client = redis.Redis(port=cluster.ports[leaving], db=1)
        while not stop.is_set():
            try:
                pipe = client.pipeline(transaction=False)
                for _ in range(200):
                    pipe.incr("count")
                written += sum(isinstance(item, int) for item in pipe.execute(raise_on_error=False))
            except redis.RedisError:
                return

    writer = threading.Thread(target=write)
    writer.start()
    wait_until(lambda: written > 500, "it takes writes")
    wait_until(lambda: try_membership_change(cluster, "RAFT.REMOVE", f"n{leaving + 1}"), "it is removed")
    cluster.kill(leaving)
    stop.set()
    writer.join()
    with redis.Redis(port=cluster.ports[staying], db=1) as client:
        wait_until(lambda: int(client.get("count")) == written, "nothing that was acknowledged is lost")


def refuses_writes(client):
    try:
        client.sadd("lost", "x")
    except redis.exceptions.ClusterDownError:
        return True
    return False


def first_reply_to_a_write(client):
    """Return whether a starting node refuses the first write that it replies to."""
    deadline = time.monotonic() + 30
    while True:
        try:
            return refuses_writes(client)
        except redis.ConnectionError:  # redis-py raises this for LOADING too
            if time.monotonic() > deadline:
                raise


@pytest.mark.parametrize("down", [False, True], ids=["running", "down"])
def test_removed_member_refuses_writes_permanently(make_cluster, wait_until, down):
    cluster = make_cluster(eventual="1")
    wait_served(cluster)
    leaving = cluster.follower()
    client = clients(cluster)[leaving]
    wait_on_all_nodes(cluster, lambda item: item.execute_command("CRDT.STATUS")[0]["connected"])
    if down:
        cluster.kill(leaving)
    wait_until(lambda: try_membership_change(cluster, "RAFT.REMOVE", f"n{leaving + 1}"), "it is removed")
    if down:
        cluster.start(leaving)
    assert first_reply_to_a_write(client)
    wait_until(lambda: "no longer accepts writes" in cluster.log(leaving, 500), "the fence")
    cluster.kill(*cluster.running)  # no member is left to notify it again
    cluster.start(leaving)
    assert first_reply_to_a_write(client)
    assert client.get("served") == "1"
