"""Loss of quorum with real processes: two of three nodes lose their data under load, and the third is recovered.

Each writer writes its keys in order, so the survivor holds a prefix of them. A former leader has all acknowledged
writes. A former follower has at least those that it had applied.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import threading
from pathlib import Path
from typing import Any

import pytest

from raftkv.admin.connection import ReplyError, as_fields
from tests.forks import FORKS

WRITERS = 4
NEW = "c-after-the-fire"


class Writers:
    """Threads that write ``w<i>:<n>`` = n for n = 1, 2, ... and count what was acknowledged."""

    def __init__(self, cluster: Any, place: int) -> None:
        self.acknowledged = [0] * WRITERS
        self._connections = [cluster.connect(place) for _ in range(WRITERS)]
        self._threads = [threading.Thread(target=self._write, args=(number,)) for number in range(WRITERS)]
        for thread in self._threads:
            thread.start()

    def _write(self, number: int) -> None:
        connection = self._connections[number]
        try:
            while (
                connection.request("SET", f"w{number}:{self.acknowledged[number] + 1}", self.acknowledged[number] + 1)
                == "OK"
            ):
                self.acknowledged[number] += 1
        except (OSError, ReplyError):
            return

    def join(self) -> None:
        for thread in self._threads:
            thread.join()
        for connection in self._connections:
            connection.close()


def recover(cluster: Any, place: int, *args: str) -> subprocess.CompletedProcess[str]:
    return FORKS.run("recover", "--data", str(cluster.members[place].data), *args, timeout=60)


def start_as(cluster: Any, place: int, *args: str, peers: bool = True) -> None:
    """Start a node with extra flags added to its usual command line."""
    member = cluster.members[place]
    if peers:
        cluster.processes[place] = FORKS.spawn(member, cluster.members, args, cluster.env)
    else:
        cluster.processes[place] = FORKS.spawn(member, [member], args, cluster.env)


def prefix_of(connection: Any, number: int) -> int:
    """Return how many of a writer's keys exist, checking that they form a prefix."""
    present = 0
    while (value := connection.request("GET", f"w{number}:{present + 1}")) is not None:
        assert int(value) == present + 1
        present += 1
    later = [connection.request("EXISTS", f"w{number}:{present + further}") for further in range(2, 60)]
    assert not any(later)
    return present


def lose_quorum(cluster: Any, survivor: int, wait_until: Any) -> tuple[Writers, list[int], str]:
    """Kill the cluster under load. Return (writers, counts known to be on the survivor's disk, a session id)."""
    with cluster.connect(survivor) as connection:
        session = connection.request("RAFT.SESSION", "OPEN")
        assert connection.request("RAFT.SESSION", "RUN", session, 1, 0, "INCR", "visits") == 1
    writers = Writers(cluster, survivor)
    wait_until(lambda: min(writers.acknowledged) > 50, "the writers have written")
    safe = list(writers.acknowledged)
    committed = int(cluster.status(cluster.leader())["commit_index"])
    wait_until(lambda: int(cluster.status(survivor)["durable_index"]) >= committed, "the survivor's disk has it too")
    others = [place for place in range(3) if place != survivor]
    cluster.kill(*others)
    cluster.kill(survivor)  # its clients would wait for the quorum
    writers.join()
    return writers, safe, session


@pytest.mark.parametrize("role", ["leader", pytest.param("follower", marks=pytest.mark.soak)])
def test_a_survivor_forms_a_new_cluster_with_all_its_data(cluster, wait_until, role):
    survivor = cluster.leader() if role == "leader" else cluster.follower()
    me = cluster.members[survivor].node_id
    others = [place for place in range(3) if place != survivor]
    writers, safe, session = lose_quorum(cluster, survivor, wait_until)
    old_data = cluster.members[others[0]].directory / "kept"
    shutil.move(cluster.members[others[0]].data, old_data)
    shutil.rmtree(cluster.members[others[1]].data)

    found = json.loads(recover(cluster, survivor, "--json").stdout)
    old_id = found["cluster_id"]
    assert found["node_id"] == me
    assert sorted(item["node_id"] for item in found["members"]) == ["n1", "n2", "n3"]
    done = recover(cluster, survivor, "--force-new-cluster", "--cluster-id", NEW, "--yes-i-accept-data-loss")
    assert done.returncode == 0, done.stderr
    for place in others:
        assert f"{cluster.members[place].node_id} at 127.0.0.1:{cluster.members[place].peer_port}" in done.stdout

    cluster.start(survivor)  # with the settings that it had
    assert cluster.processes[survivor].wait(20) == 2
    assert f"cluster_id = {NEW}" in cluster.log(survivor)
    start_as(cluster, survivor, "--cluster-id", NEW)
    cluster.wait_ready()
    recovered_counts = assert_data_recovered(cluster, survivor, role, writers, safe, session)

    assert_old_member_rejected(cluster, survivor, others[0], old_data, old_id, wait_until)
    grow(cluster, survivor, others, wait_until)
    assert cluster.wait_converged()
    cluster.kill(survivor)
    with cluster.connect(cluster.leader()) as connection:
        assert [prefix_of(connection, number) for number in range(WRITERS)] == recovered_counts
        assert connection.request("RAFT.SESSION", "RUN", session, 3, 2, "INCR", "visits") == 3


def assert_data_recovered(
    cluster: Any, survivor: int, role: str, writers: Writers, safe: list[int], session: str
) -> list[int]:
    with cluster.connect(survivor) as connection:
        recovered_counts = [prefix_of(connection, number) for number in range(WRITERS)]
        for number, present in enumerate(recovered_counts):
            assert present >= (writers.acknowledged[number] if role == "leader" else safe[number])
            assert present <= writers.acknowledged[number] + 1
        assert connection.request("RAFT.SESSION", "RUN", session, 1, 0, "INCR", "visits") == 1
        assert connection.request("RAFT.SESSION", "RUN", session, 2, 0, "INCR", "visits") == 2
        assert connection.request("SET", "after", "the fire") == "OK"
        assert connection.request("GET", "after") == b"the fire"
        status = cluster.status(survivor)
        assert (status["role"], status["cluster"]) == ("leader", NEW)
    return recovered_counts


def assert_old_member_rejected(
    cluster: Any, survivor: int, place: int, old_data: Path, old_id: str, wait_until: Any
) -> None:
    """Check that an old member's directory cannot join, with either its old settings or the new cluster id."""
    member, new_node = cluster.members[place], cluster.members[survivor].node_id
    shutil.copytree(old_data, member.data)
    start_as(cluster, place)
    reason = f"cluster id '{old_id}', but node '{new_node}' belongs to '{NEW}'"
    wait_until(lambda: reason in cluster.log(place) and reason in cluster.log(survivor), "both say why")
    assert cluster.status(place)["role"] != "leader"
    cluster.kill(place)
    start_as(cluster, place, "--cluster-id", NEW)
    assert cluster.processes[place].wait(20) == 2
    assert f"belongs to cluster '{old_id}'" in cluster.log(place)
    shutil.rmtree(member.data)


def grow(cluster: Any, survivor: int, places: list[int], wait_until: Any) -> None:
    """Add fresh nodes under the ids of those that were lost, and wait until they vote."""
    for place in places:
        member = cluster.members[place]
        start_as(cluster, place, "--join", "--cluster-id", NEW, peers=False)
        with cluster.connect(survivor) as connection:
            args = ("RAFT.ADD", member.node_id, f"127.0.0.1:{member.peer_port}")
            # The previous node may see itself as a voter just before that change is committed.
            wait_until(lambda ask=connection.call, args=args: ask(*args) == "OK", f"{member.node_id} is added")
        wait_until(lambda place=place: is_voter(cluster, place), f"{member.node_id} votes")
    cluster.wait_ready()


def is_voter(cluster: Any, place: int) -> bool:
    """Return whether the node reports itself as a voter."""
    try:
        with cluster.connect(place) as connection:
            nodes = connection.request("RAFT.NODES")
    except (OSError, ReplyError):  # not there yet, or LOADING
        return False
    return any(item["self"] == item["voter"] == "1" for item in map(as_fields, nodes))
