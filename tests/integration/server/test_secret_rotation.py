"""Rotating the password and the peer secret of running nodes."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Event

import pytest

from chaos.cluster import wait_until
from chaos.shards import ShardedCluster
from raftkv.admin.connection import Connection, ReplyError
from raftkv.util.secret_files import fingerprint
from tests.integration.conftest import CLUSTERS, SHORT_SEGMENTS, assert_no_internal_errors, kill_cluster
from tests.integration.grpc_api.calls import connect, failure, with_grpc
from tests.integration.releases import BEFORE_AUTOPILOT, CURRENT
from tests.integration.web import ApiClient
from tests.ports import free_ports

NAMES = {"password": "RAFTKV_REQUIREPASS_FILE", "peer_secret": "RAFTKV_PEER_SECRET_FILE"}
BEFORE, ADDED, SWAPPED, AFTER = ("old",), ("old", "new"), ("new", "old"), ("new",)


def write_files(cluster, place, stage):
    """Give a node the files of a stage, with values such as ``old-password``."""
    folder = cluster.members[place].directory
    folder.mkdir(parents=True, exist_ok=True)
    for name, variable in NAMES.items():
        (folder / name).write_text(f"{stage[0]}-{name}\n")
        (folder / f"{name}.extra").write_text("".join(f"{age}-{name}\n" for age in stage if len(stage) > 1))
        cluster.extra_env.setdefault(place, {})[variable] = str(folder / name)


def prepare(cluster, stage=BEFORE):
    cluster.password = "old-password"
    for place in range(len(cluster.members)):
        write_files(cluster, place, stage)
    return cluster


def wait_for_stage(cluster, place, stage):
    expected = [
        item for name in NAMES for item in (name.encode(), [fingerprint(f"{age}-{name}").encode() for age in stage])
    ]
    with cluster.connect(place) as connection:
        wait_until(lambda: connection.request("RAFT.SECRETS") == expected, f"node {place} accepts {stage}")


def wait_linked(cluster):
    def is_linked(place):
        with cluster.connect(place) as connection:
            return b"raft_connected_peers:2" in connection.request("INFO", "raft")

    cluster.wait_ready()
    wait_until(lambda: all(map(is_linked, range(3))), "every pair is linked in both directions")


@pytest.fixture
def sharded(tmp_path, request):
    cluster = ShardedCluster(tmp_path, 3, ports=free_ports, proxy=True, election_timeout_ms=2000, **SHORT_SEGMENTS)
    request.node.stash.setdefault(CLUSTERS, []).extend(prepare(cluster.prepare()) for _ in range(2))
    try:
        cluster.start(2)
        yield cluster
    finally:
        for shard in cluster.shards:
            kill_cluster(shard)
    for shard in cluster.shards:
        assert_no_internal_errors(shard)


@contextmanager
def writing(sharded, shard, place, keys):
    """Increment ``keys`` through a proxy port without retries, on a connection that stays open and on new ones."""
    stopped = Event()

    def work():
        count = 0
        with sharded.connect_proxy(shard, place) as lasting:
            while not stopped.wait(0.02):
                with sharded.connect_proxy(shard, place) as fresh:
                    for connection in (lasting, fresh):
                        count += 1
                        assert [connection.request("INCR", key) for key in keys] == [count] * len(keys)
        return count

    with ThreadPoolExecutor(1) as thread:
        writer = thread.submit(work)
        try:
            yield
        finally:
            stopped.set()
            assert writer.result() > 0


def test_a_sharded_cluster_rotates_without_a_failed_request_and_with_crashes_at_every_stage(sharded):
    keys = [sharded.key_in(shard, prefix) for prefix in "abc" for shard in (0, 1)]
    # A crash fails the requests that pass through that node, so only followers without clients are killed.
    victims = [shard.follower() for shard in sharded.shards]
    served = [
        next(place for place in range(3) if place not in {victims[index], shard.leader()})
        for index, shard in enumerate(sharded.shards)
    ]

    def crash(index):
        sharded[index].kill(victims[index])
        sharded[index].start(victims[index])
        wait_linked(sharded[index])
        with sharded.connect_proxy(index, victims[index]) as connection:  # this needs a new tunnel
            connection.request("INCR", keys[5 - index])

    with writing(sharded, 0, served[0], keys[:2]), writing(sharded, 1, served[1], keys[2:4]):
        for stage in (ADDED, SWAPPED, AFTER):
            write_files(sharded[0], victims[0], stage)
            crash(0)  # it is a stage ahead of all others
            behind = (1, victims[1])
            others = [(index, place) for index in (0, 1) for place in range(3) if (index, place) != behind]
            for index, place in others:
                write_files(sharded[index], place, stage)
            for index, place in others:
                wait_for_stage(sharded[index], place, stage)
            crash(1)  # it is a stage behind
            write_files(sharded[1], victims[1], stage)
            wait_for_stage(sharded[1], victims[1], stage)
            for shard in sharded.shards:
                shard.password = "new-password"

    for shard in sharded.shards:
        shard.wait_converged()
        for member in shard.members:
            assert "peer secret differs" not in member.log.read_text()


def test_every_port_follows_the_file_without_being_told(make_cluster):
    cluster, (api, proxy) = prepare(make_cluster(1, start=False)), free_ports(2)
    (address,) = with_grpc(cluster)
    cluster.extra_args[0] += ["--api-listen", f"127.0.0.1:{api}", "--proxy-listen", f"127.0.0.1:{proxy}"]
    cluster.heal()

    def accepts(password):
        found = [ApiClient(api, password)("GET /kv/a").status != 401]
        for port in (cluster.ports[0], proxy):
            for words in (["AUTH"], ["HELLO", "3", "AUTH", "default"]):
                with Connection("127.0.0.1", port, timeout_s=10) as connection:
                    found.append("WRONGPASS" not in str(connection.call(*words, password)))
        with connect(address, f"Bearer {password}") as client:
            found.append(failure(client.get, b"a", database="unknown")[0] != "UNAUTHENTICATED")
        return set(found)

    with cluster.connect(0) as lasting:
        assert (accepts("old-password"), accepts("new-password")) == ({True}, {False})
        write_files(cluster, 0, ADDED)
        wait_until(lambda: accepts("new-password") == {True}, "the extra password is accepted")
        assert accepts("old-password") == {True}
        write_files(cluster, 0, AFTER)
        wait_until(lambda: accepts("old-password") == {False}, "the old password is refused")
        assert accepts("new-password") == {True}

        lasting.request("ACL", "SETUSER", "new-peer_secret", "on", "nopass", "role:readwrite")
        lasting.request("AUTH", "new-peer_secret", "")
        with pytest.raises(ReplyError, match="no permissions"):
            lasting.request("RAFT.SECRETS")
    assert "SETUSER ***" in cluster.log(0, 1000), "the log masks a secret that arrived after startup"


@pytest.mark.parametrize("stage", [ADDED, SWAPPED], ids=["added", "swapped"])
def test_the_previous_release_connects_if_its_value_is_an_extra_one(make_cluster, releases, stage):
    cluster = prepare(make_cluster(start=False), stage)
    write_files(cluster, 0, stage[::-1])
    for place, release in enumerate((BEFORE_AUTOPILOT, CURRENT, CURRENT)):
        releases.start(cluster, place, release)
    cluster.password = f"{stage[1]}-password"
    wait_linked(cluster)


def test_a_shard_of_the_previous_release_opens_tunnels_with_an_extra_value(tmp_path, releases, request):
    sharded = ShardedCluster(tmp_path, ports=free_ports, proxy=True, max_cluster_version=9, **SHORT_SEGMENTS)
    old, new = prepare(sharded.prepare()), prepare(sharded.prepare())
    request.node.stash.setdefault(CLUSTERS, []).extend(sharded.shards)
    try:
        releases.start(old, 0, BEFORE_AUTOPILOT)
        sharded.start(1, spares=1)
        write_files(new, 0, SWAPPED)
        wait_for_stage(new, 0, SWAPPED)
        sharded.add(1)
        keys = [sharded.key_in(shard) for shard in (0, 1)]
        new.kill(0)  # so that it forgets which value the other has
        new.heal()
        for shard in (0, 1):
            with sharded.connect_proxy(shard) as connection:
                assert connection.request("INCR", keys[1 - shard]) == 1
    finally:
        for shard in sharded.shards:
            kill_cluster(shard)
