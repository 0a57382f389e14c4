"""Divergence and bad values in real processes: the majority wins, the minority is repaired, and no node halts.

The bugs are injected by patching a command's function in the node's process before it starts, because the product has
no hook for this. INCRBYFLOAT is used because the fast path does not bypass its function.
"""

from __future__ import annotations

import re
import time
from contextlib import suppress

import pytest

from chaos.cluster import Cluster, wait_until
from chaos.patches import Patch
from raftkv.client import RaftKV
from raftkv.errors import NoLeaderError
from raftkv.protocol.typed import ErrorText
from tests.forks import FORKS
from tests.injected import bugs
from tests.injected.values import lose_a_paged_row


def start(make_cluster, nodes: int, buggy: list[int], **settings: object) -> Cluster:
    cluster: Cluster = make_cluster(nodes, start=False, **settings)
    cluster.may_diverge = True
    cluster.patches.update(dict.fromkeys(buggy, Patch.of(bugs.diverge_on_incrbyfloat)))
    cluster.start_all()
    cluster.wait_ready()
    return cluster


def call(cluster: Cluster, place: int, *words: object) -> object:
    with cluster.connect(place) as connection:
        return connection.call(*words)


def metric(cluster: Cluster, place: int, name: str) -> float:
    lines = call(cluster, place, "RAFT.METRICS").decode().splitlines()
    return next(float(line.split()[1]) for line in lines if line.startswith(f"raftkv_{name} "))


def elected(cluster: Cluster) -> int:
    """Wait for a leader, which need not serve."""

    def leaders() -> list[int]:
        return [place for place in cluster.running if (cluster.status(place) or {}).get("role") == "leader"]

    return wait_until(leaders, "a leader")[0]


def verify_until(cluster: Cluster, condition, what: str) -> None:
    wait_until(lambda: condition() or (call(cluster, elected(cluster), "RAFT.VERIFY") and False), what)


def lead(cluster: Cluster, place: int) -> None:
    assert call(cluster, cluster.leader(), "RAFT.TRANSFER", f"n{place + 1}") == "OK"
    wait_until(lambda: cluster.leader() == place, f"node {place} leads")


@pytest.mark.parametrize("leader", [0, pytest.param(1, marks=pytest.mark.soak)], ids=["leader", "follower"])
def test_a_diverged_replica_is_repaired_under_writes_and_keeps_its_old_snapshot(make_cluster, leader):
    cluster = start(make_cluster, 3, [0], digest_interval=32)
    lead(cluster, leader)
    call(cluster, leader, "INCRBYFLOAT", "poisoned", 1)
    assert call(cluster, 0, "GET", "poisoned") == b"2"
    assert call(cluster, 0, "SAVE") == "OK"
    acknowledged = []

    def repaired() -> bool:
        if call(cluster, 2, "SADD", "written", len(acknowledged)) in (0, 1):
            acknowledged.append(len(acknowledged))
        return metric(cluster, 0, "state_repairs_total") == 1

    wait_until(repaired, "the diverged node is repaired")
    assert [metric(cluster, place, "digest_mismatches_total") for place in range(3)] == [1, 0, 0]
    assert "this replica has diverged from the majority" in cluster.log(0)
    assert len(list((cluster.members[0].data / "snapshots" / "replaced").iterdir())) == 1
    assert "internal error" not in cluster.log(0)
    cluster.kill(0)
    cluster.patches.clear()
    cluster.heal()
    cluster.wait_converged()
    for place in range(3):
        assert not cluster.status(place)["halted"]
        assert call(cluster, place, "GET", "poisoned") == b"1"
        assert set(map(int, call(cluster, place, "SMEMBERS", "written"))) >= set(acknowledged)


@pytest.mark.parametrize("leader", [0, pytest.param(1, marks=pytest.mark.soak)], ids=["leader", "follower"])
def test_a_script_with_other_results_is_caught_without_digests_and_acknowledged_writes_stay(make_cluster, leader):
    cluster = make_cluster(3, start=False, digest_interval=1_000_000)
    cluster.may_diverge = True
    cluster.patches[0] = Patch.of(bugs.skew_scripts)
    cluster.start_all()
    cluster.wait_ready()
    lead(cluster, leader)
    script = "local key = redis.call('ECHO', 'usual') redis.call('RPUSH', key, 'job') return key"
    queue = call(cluster, leader, "EVAL", script, 0)
    assert call(cluster, leader, "LMOVE", queue, "done", "LEFT", "LEFT") == b"job"
    expected = [0, 1, 1] if queue == b"odd" else [1, 0, 0]
    wait_until(lambda: [metric(cluster, place, "state_repairs_total") for place in range(3)] == expected, "repairs")
    assert [metric(cluster, place, "digest_mismatches_total") for place in range(3)] == expected
    assert "than the leader acknowledged" in cluster.log(expected.index(1))
    cluster.wait_converged()
    assert [call(cluster, place, "LRANGE", "done", 0, -1) for place in range(3)] == [[b"job"]] * 3


def lose_row(make_cluster, nodes: int, buggy: list[int]) -> Cluster:
    """Fill a hash that is larger than the memory, and let a snapshot find that a field is missing."""
    cluster: Cluster = make_cluster(nodes, start=False, maxmemory="8mb", maxmemory_policy="tier")
    cluster.patches.update(dict.fromkeys(buggy, Patch.of(lose_a_paged_row)))
    cluster.start_all()
    cluster.wait_ready()
    with RaftKV(cluster.addresses) as db:
        for start in range(0, 14_000, 200):
            db.hset("big", mapping=dict.fromkeys(range(start, start + 200), "x" * 1000))
    call(cluster, cluster.leader(), "HSET", "big", "lost", "found")  # a session would put the reply into the digest
    for place in buggy:
        assert call(cluster, place, "HLEN", "big") == 14_000
    for place in buggy:
        assert isinstance(call(cluster, place, "SAVE"), ErrorText)
    return cluster


def test_a_replica_that_has_lost_a_row_of_a_paged_hash_is_repaired(make_cluster):
    cluster = lose_row(make_cluster, 3, [0])
    wait_until(lambda: metric(cluster, 0, "state_repairs_total") == 1, "the repair")
    assert "refuses reads and writes" in cluster.log(0)
    assert "delete its key" not in cluster.log(0)
    cluster.wait_ready()
    assert call(cluster, 0, "HGET", "big", "lost") == b"found"
    wait_until(lambda: call(cluster, 0, "SAVE") == "OK", "a snapshot")


@pytest.mark.parametrize("nodes", [1, 2])
@pytest.mark.parametrize("remedy", ["restart", "delete"])
def test_without_an_intact_peer_a_lost_row_waits_for_the_operator(make_cluster, nodes, remedy):
    places = [*range(nodes)]
    cluster = lose_row(make_cluster, nodes, places)
    wait_until(lambda: all("RAFT.REPAIR NO ONE" in str(call(cluster, at, "HLEN", "big")) for at in places), "refusals")
    if remedy == "restart":
        cluster.kill(*places)
        cluster.patches.clear()
        cluster.start_all()
        cluster.wait_ready()
        wait_until(lambda: call(cluster, 0, "HGET", "big", "lost") == b"found", "the rebuilt hash")
    else:
        for place in places:
            assert call(cluster, place, "RAFT.REPAIR", "NO", "ONE") == "OK"
        cluster.wait_ready()
        assert isinstance(call(cluster, 0, "SAVE"), ErrorText)
        assert call(cluster, 0, "DEL", "big") == 1
    cluster.wait_ready()
    wait_until(lambda: call(cluster, 0, "SAVE") == "OK", "a snapshot")


def assert_refuses_data(cluster: Cluster, place: int) -> None:
    requests = [
        ["GET poisoned"],
        ["READ LOCAL", "GET poisoned"],
        ["READ BOUNDED 100000", "SCAN 0"],
        ["SET refused 1"],
        ["MULTI", "INCR refused", "EXEC"],
        ["EVAL return(1) 0"],
        ["BLPOP refused 0"],
        ["XREAD BLOCK 0 STREAMS refused 0"],
    ]
    for commands in requests:
        with cluster.connect(place) as connection:
            reply = [str(connection.call(*command.split())) for command in commands][-1]
        assert re.search(r"CLUSTERDOWN the replicas differ.* nothing was done.* RAFT\.REPAIR", reply), commands


@pytest.mark.parametrize("returns", [True, False], ids=["it returns", "an operator gives it up"])
def test_replicas_wait_for_the_leader_whose_acknowledged_results_differ(make_cluster, returns):
    cluster = make_cluster(3, start=False)
    cluster.may_diverge = True
    cluster.patches[0] = Patch.of(bugs.skew_scripts_and_repair_nobody)
    cluster.start_all()
    cluster.wait_ready()
    lead(cluster, 0)
    assert "not disputed" in str(call(cluster, 1, "RAFT.REPAIR", "NO", "ONE"))
    assert call(cluster, 0, "EVAL", "return redis.call('SET', 'result', redis.call('ECHO', 'usual'))", 0) == "OK"
    wait_until(lambda: all(metric(cluster, place, "state_repair_active") for place in (1, 2)), "both wait for n1")
    cluster.kill(0)
    elected(cluster)
    for place in (1, 2):
        assert_refuses_data(cluster, place)
    if returns:
        cluster.patches[0] = Patch.of(bugs.skew_scripts)
        cluster.start(0)
    else:
        assert "syntax" in str(call(cluster, 1, "RAFT.REPAIR", "n1", "n3"))
        assert call(cluster, 1, "RAFT.REPAIR", "no", "one") == call(cluster, 2, "RAFT.REPAIR", "n2") == "OK"
    expected = [b"odd" if returns else b"usual", None]
    wait_until(lambda: all(call(cluster, place, "MGET", "result", "refused") == expected for place in (1, 2)), "reads")


def test_a_leader_that_may_be_wrong_refuses_the_writes_of_a_follower_that_serves(make_cluster):
    cluster = start(make_cluster, 2, [0], election_timeout_ms=1000)
    call(cluster, 0, "INCRBYFLOAT", "poisoned", 1)
    verify_until(cluster, lambda: all(metric(cluster, item, "digest_conflict") for item in (0, 1)), "both see it")

    def write() -> str:
        call(cluster, follower := 1 - elected(cluster), "RAFT.REPAIR", "NO", "ONE")  # until the next comparison
        reply = str(call(cluster, follower, "SET", "refused", 1))
        assert reply != "OK"
        return reply

    wait_until(lambda: "TRYAGAIN the leader refuses writes: the replicas differ" in write(), "the leader's refusal")


def dispute(cluster: Cluster) -> None:
    call(cluster, 0, "INCRBYFLOAT", "poisoned", 1)
    verify_until(cluster, lambda: all(metric(cluster, item, "digest_conflict") for item in (0, 1)), "both see it")


def test_a_dispute_invalidates_the_caches_of_clients(make_cluster):
    cluster = start(make_cluster, 2, [0])
    with cluster.connect(0) as connection:
        connection.handshake(resp3=True)
        connection.request("CLIENT", "TRACKING", "ON")
        connection.request("GET", "cached")
        dispute(cluster)
        assert b"invalidate" in connection.receive()


def test_a_dispute_disconnects_redis_replicas(make_cluster):
    cluster = start(make_cluster, 2, [0])
    with cluster.connect(0) as connection:
        connection.send(b"PSYNC ? -1\r\n")
        wait_until(lambda: "full sync to a Redis replica finished" in cluster.log(0), "the full sync")
        dispute(cluster)
        with suppress(ConnectionError):
            while b"PING" not in connection.receive():
                pass
            pytest.fail("the stream goes on")


def test_a_dispute_deletes_search_cursors(make_cluster):
    cluster = start(make_cluster, 2, [0])
    call(cluster, 0, "FT.CREATE", "index", "SCHEMA", "n", "NUMERIC")
    for number in range(3):
        call(cluster, 0, "HSET", f"row{number}", "n", number)
    _, cursor = call(cluster, 0, "FT.AGGREGATE", "index", "*", "LOAD", 1, "n", "WITHCURSOR", "COUNT", 1)
    assert cursor
    dispute(cluster)
    assert "Cursor not found" in call(cluster, 0, "FT.CURSOR", "READ", "index", cursor)


def test_a_disputed_replica_compacts_its_log(make_cluster):
    dispute(cluster := start(make_cluster, 2, [0]))
    assert not isinstance(call(cluster, 0, "COMPACT"), ErrorText)
    assert b"rdb_last_bgsave_status:ok" in call(cluster, 0, "INFO", "persistence")


def test_a_disputed_snapshot_does_not_become_a_base_of_the_archive(make_cluster, tmp_path):
    cluster, archive = make_cluster(2, start=False), tmp_path / "archive"
    cluster.patches[0] = Patch.of(bugs.diverge_on_incrbyfloat)
    cluster.extra_args[0] = ["--archive-dir", str(archive), "--archive-file-s", "1"]
    cluster.heal()
    dispute(cluster)
    assert call(cluster, 0, "SAVE") == "OK"
    time.sleep(2)  # the archiver must do nothing, so there is no condition to wait for
    assert call(cluster, 0, "RAFT.REPAIR", "n2") == "OK"
    cluster.wait_ready()
    assert [cluster.stop(place) for place in (0, 1)] == [0, 0]
    difference = FORKS.run("diff", str(archive), str(cluster.members[1].data))
    assert difference.returncode == 0, difference


def test_the_client_reports_a_dispute_whichever_node_it_tried_last(make_cluster):
    dispute(cluster := start(make_cluster, 2, [0]))
    for address in cluster.addresses * 3:
        with RaftKV([address], deadline_s=1) as client, pytest.raises(NoLeaderError, match="replicas differ"):
            client.get("poisoned")


def test_two_diverged_voters_refuse_data_until_an_operator_chooses(make_cluster):
    cluster = start(make_cluster, 2, [0])
    assert call(cluster, 0, "ACL", "SETUSER", "operator", "on", ">secret", "+@all") == "OK"
    call(cluster, 0, "INCRBYFLOAT", "poisoned", 1)
    verify_until(cluster, lambda: all(metric(cluster, item, "digest_conflict") for item in (0, 1)), "both see it")
    assert "no majority" in cluster.status(1)["digest_conflict"]
    assert "RAFT.REPAIR" in cluster.log(1)
    for place in (0, 1):
        assert_refuses_data(cluster, place)
        cluster.kill(place)
        cluster.start(place)
        wait_until(lambda place=place: (cluster.status(place) or {}).get("leader_id"), "a leader")
        assert_refuses_data(cluster, place)
        assert call(cluster, place, "AUTH", "operator", "secret") == call(cluster, place, "SAVE") == "OK"
    assert "only the leader" in str(call(cluster, 1 - elected(cluster), "RAFT.VERIFY"))
    for source in ("n1", "n9", b"\xff"):
        assert "must be another member (n2); nothing was done" in str(call(cluster, 0, "RAFT.REPAIR", source))
    assert call(cluster, 0, "RAFT.REPAIR", "n2") == "OK"
    wait_until(lambda: metric(cluster, 0, "state_repairs_total"), "n1 is repaired")
    wait_until(lambda: not any(metric(cluster, item, "digest_conflict") for item in (0, 1)), "both agree")
    assert call(cluster, 0, "GET", "poisoned") == b"1"
    cluster.kill(1)
    wait_until(lambda: cluster.status(0)["role"] != "leader" and not cluster.status(0)["leader_id"], "n2 is missed")
    assert "n2 is not connected" in str(call(cluster, 0, "RAFT.REPAIR", "n2"))


def test_a_bad_value_is_reported_by_key_and_snapshots_resume_once_it_is_deleted(make_cluster):
    cluster = start(make_cluster, 1, [0])
    named = "key 'bad' in database 0 (TypeError)"
    assert call(cluster, 0, "INCRBYFLOAT", "bad", 1) == b"1"
    verify_until(cluster, lambda: metric(cluster, 0, "bad_values") == 1, "the digest has met it")
    refusal = call(cluster, 0, "SAVE")
    assert isinstance(refusal, ErrorText)
    assert named in str(refusal)
    assert call(cluster, 0, "RAFT.STATUS", "bad_values") == [b"bad_values", [named.encode()]]
    assert f"raft_bad_values:{named}" in call(cluster, 0, "INFO", "raft").decode()
    for finder in ("digest", "snapshot"):
        assert f"a value cannot be serialized for a {finder}" in cluster.log(0)
    assert call(cluster, 0, "DEL", "bad") == 1
    assert metric(cluster, 0, "bad_values") == 0
    wait_until(lambda: call(cluster, 0, "SAVE") == "OK", "a snapshot is written")


def test_matching_replicas_are_not_repaired_regardless_of_history(make_cluster):
    """Covers expiry, random choices, every value type and non-key state, with one replica restored from a snapshot."""
    cluster = make_cluster()
    leader, restarted = cluster.leader(), cluster.follower()
    with cluster.connect(leader) as connection, cluster.connect(leader) as watcher:
        watcher.request("WATCH", "list", "zset")
        connection.request("ACL", "SETUSER", "reader", "on", "nopass", "~*", "+@read")
        connection.request("XGROUP", "CREATE", "stream", "group", "$", "MKSTREAM")
        for number in range(60):
            connection.request("SET", f"short:{number}", number, "PX", 20 + number * 10)
            connection.request("SADD", f"set:{number % 7}", *range(number, number + 9))
            connection.request("ZADD", "zset", number / 3, f"m{number % 50}")
            connection.request("HINCRBYFLOAT", "hash", f"f{number % 9}", "0.1")
            connection.request("SPOP", f"set:{number % 7}", 2)
            connection.request("EVAL", f"return redis.call('RPUSH', KEYS[1], {number % 5})", 1, "list")
            connection.request("XADD", "stream", "*", "field", number)
            connection.request("XREADGROUP", "GROUP", "group", f"c{number % 3}", "STREAMS", "stream", ">")
            connection.request("JSON.SET", f"document:{number % 4}", "$", f'{{"n": {number}}}')
            if number == 30:
                assert call(cluster, restarted, "SAVE") == "OK"
                cluster.kill(restarted)
                cluster.heal()
    began = [metric(cluster, place, "uptime_seconds") for place in range(3)]

    def verified(place: int) -> bool:
        return (
            metric(cluster, place, "uptime_seconds") - metric(cluster, place, "digest_verified_age_seconds")
            > began[place]
        )

    verify_until(cluster, lambda: all(map(verified, range(3))), "every replica agreed with a majority")
    cluster.wait_converged()
