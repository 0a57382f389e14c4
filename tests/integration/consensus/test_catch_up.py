"""A node that was down while the log was compacted catches up from a snapshot, which is installed atomically.

Failure classes: a gap between snapshot and log, a panic on restart, and a snapshot that omits non-keyspace state.
"""

from __future__ import annotations

import secrets
import shutil
import signal
from typing import Any

import pytest

from chaos.cluster import Cluster, wait_until
from chaos.patches import Patch
from raftkv.admin.connection import as_fields
from raftkv.protocol.typed import ErrorText
from tests.injected import faults
from tests.integration.disks import info, wait_for_exit
from tests.repetition import in_soak, scaled

SEGMENT_BYTES = 1024 * 1024
TINY = {"segment_bytes": SEGMENT_BYTES, "snapshot_log_bytes": "1mb", "log_retain_bytes": 0}
"""Settings under which the log is compacted almost immediately."""
VALUE_BYTES = 16 * 1024
BATCH = 32


def status_int(cluster: Cluster, index: int, name: str) -> int:
    return int((cluster.status(index) or {}).get(name, "-1"))


def write(cluster: Cluster, index: int, prefix: str, count: int, size: int = VALUE_BYTES) -> dict[bytes, bytes]:
    """Write ``count`` keys with incompressible values, BATCH at a time, and return them."""
    written = {f"{prefix}:{number}".encode(): secrets.token_bytes(size) for number in range(count)}
    items = list(written.items())
    with cluster.connect(index) as connection:
        for at in range(0, count, BATCH):
            words = [word for item in items[at : at + BATCH] for word in item]
            assert connection.request("MSET", *words) == "OK"
    return written


def compact(cluster: Cluster, beyond: int) -> None:
    """Write until every running node has compacted its log past ``beyond``. Only whole segments are dropped."""

    def gone() -> bool:
        if all(status_int(cluster, index, "first_index") > beyond for index in cluster.running):
            return True
        with cluster.connect(cluster.running[0]) as connection:
            for _ in range(3):
                connection.request("SET", "compact", secrets.token_bytes(SEGMENT_BYTES // 2))
        return False

    wait_until(gone, f"entries up to {beyond} are compacted away")


def read_local(cluster: Cluster, index: int, written: dict[bytes, bytes]) -> None:
    with cluster.connect(index) as connection:
        for key, value in written.items():
            assert connection.request("GET", key) == value, key


@pytest.mark.quick
def test_a_node_that_was_down_catches_up_from_a_snapshot(make_cluster):
    cluster = make_cluster(**TINY)
    leader = cluster.leader()
    away = cluster.follower()
    before = write(cluster, leader, "before", 8)
    cluster.wait_converged()
    known = cluster.applied(away)
    cluster.kill(away)
    during = write(cluster, leader, "during", 96)
    compact(cluster, known)
    cluster.start(away)
    cluster.wait_ready()
    cluster.wait_converged()
    assert status_int(cluster, away, "snapshot_index") > known, "it was served from the log, not from a snapshot"
    assert int(info(cluster, away)["snapshot_age_seconds"]) >= 0, "its newest snapshot is not from before its start"
    read_local(cluster, away, before | during)
    # State from a snapshot must survive the next restart, and be enough to lead with.
    cluster.kill(0, 1, 2)
    cluster.start_all()
    cluster.wait_ready()
    cluster.wait_converged()
    read_local(cluster, away, before | during)


def incoming(cluster: Cluster, index: int) -> bool:
    return any(cluster.members[index].directory.rglob("incoming-*"))


def part_bytes(cluster: Cluster, index: int) -> int:
    """Return the size of the partially received snapshot, or 0 if there is none."""
    return sum(path.stat().st_size for path in cluster.members[index].directory.rglob("incoming-*"))


@pytest.mark.parametrize("keys", [160, in_soak(1536)])
def test_killed_in_the_middle_of_receiving(make_cluster, keys):
    cluster = make_cluster(**TINY)
    leader = cluster.leader()
    away = cluster.follower()
    cluster.wait_converged()
    known = cluster.applied(away)
    cluster.kill(away)
    written = write(cluster, leader, "big", keys, 32 * 1024)
    compact(cluster, known)
    kept = [0]
    for _ in range(3):
        cluster.start_patched(away, Patch.of(faults.die_while_receiving_snapshot))
        assert wait_for_exit(cluster, away) == -signal.SIGKILL
        kept.append(part_bytes(cluster, away))
        # Newer snapshots replace the one being sent; the leader must keep sending the file it started with.
        for turn in range(3):
            with cluster.connect(leader) as connection:
                connection.request("SET", f"turn{turn}", secrets.token_hex(8))
                wait_until(lambda: not isinstance(connection.call("RAFT.SNAPSHOT"), ErrorText), "a snapshot is written")
        assert status_int(cluster, leader, "applied_index") > 0
        assert not (cluster.status(leader) or {}).get("halted"), cluster.status(leader)
    print(f"\nbytes of the part after each kill: {kept[1:]}")
    assert kept[1], "the node was never killed while it received"
    assert kept[1] < kept[2] < kept[3], "a restarted node resumes the transfer"
    cluster.patches.clear()  # a patched cluster's logs are not checked for internal errors
    cluster.start(away)
    cluster.wait_ready()
    cluster.wait_converged()
    read_local(cluster, away, dict(list(written.items())[::50]))
    assert not incoming(cluster, away)


def fill_all_types(connection: Any) -> None:
    """Every type, in several databases, small and large, with and without a time to live."""
    ask = connection.request
    ask("SET", "string", b"\x00\xff\r\n binary")
    ask("SET", "counter", 41)
    ask("SET", "expires", "late", "PXAT", 4_000_000_000_000)
    ask("SET", "gone", "soon", "PX", 1)
    ask("RPUSH", "list", *range(500))
    ask("SADD", "set", *range(300), "word")
    ask("HSET", "hash", *[f"field{number}" for number in range(400)])
    ask(
        "ZADD",
        "zset",
        *[word for number in range(300) for word in (number / 7, f"member{number}")],
        "-inf",
        "low",
        "+inf",
        "high",
    )
    ask("PEXPIREAT", "zset", 4_000_000_000_001)
    ask("SELECT", 7)
    ask("SET", "elsewhere", "7")
    ask("SELECT", 0)


def read_all_types(connection: Any) -> list[Any]:
    ask = connection.request
    reads = [
        ("GET", "string"),
        ("GET", "counter"),
        ("PEXPIRETIME", "expires"),
        ("EXISTS", "gone"),
        ("LRANGE", "list", 0, -1),
        ("SMISMEMBER", "set", 0, 299, "word", "no"),
        ("SCARD", "set"),
        ("HGETALL", "hash"),
        ("ZRANGE", "zset", 0, -1, "WITHSCORES"),
        ("PEXPIRETIME", "zset"),
        ("TYPE", "zset"),
        ("DBSIZE",),
    ]
    replies = [ask(*words) for words in reads]
    ask("SELECT", 7)
    replies.append(ask("GET", "elsewhere"))
    ask("SELECT", 0)
    return replies


def test_everything_survives_a_snapshot(make_cluster):
    """Types, expiry, sessions and watches; read on a node whose only source was the leader's snapshot."""
    cluster = make_cluster(**TINY)
    away = cluster.follower()
    leader = cluster.leader()
    watcher_at = next(index for index in cluster.running if index not in {away, leader})
    cluster.wait_converged()
    known = cluster.applied(away)
    cluster.kill(away)
    with cluster.connect(leader) as connection, cluster.connect(watcher_at) as watcher, cluster.connect(leader) as free:
        fill_all_types(connection)
        session = connection.request("RAFT.SESSION", "OPEN")
        assert connection.request("RAFT.SESSION", "RUN", session, 1, 0, "INCR", "counter") == 42
        watcher.request("WATCH", "counter")
        free.request("WATCH", "list")
        compact(cluster, known)
        cluster.start(away)
        cluster.wait_ready()
        cluster.wait_converged()
        assert status_int(cluster, away, "snapshot_index") > known
        expected = read_all_types(connection)
        with cluster.connect(away) as restarted:
            assert read_all_types(restarted) == expected
            assert restarted.request("GET", "gone") is None
        # Make the node that learned of the session only from a snapshot the leader.
        with cluster.connect(cluster.leader()) as current:
            assert current.request("RAFT.TRANSFER", f"n{away + 1}") == "OK"
        wait_until(lambda: cluster.leader() == away, "the reborn node leads")
        with cluster.connect(away) as restarted:
            again = restarted.request("RAFT.SESSION", "RUN", session, 1, 0, "INCR", "counter")
            assert again == 42, "a retried request of a session must get its first answer"
            assert restarted.request("GET", "counter") == b"42"
            assert restarted.request("SET", "counter", 100) == "OK"
        watcher.request("MULTI")
        watcher.request("SET", "watched", "must not be")
        assert watcher.call("EXEC") is None, "the watched key changed"
        free.request("MULTI")
        free.request("SET", "unwatched", "must be")
        assert free.call("EXEC") == ["OK"], "the watch of an unchanged key must survive the snapshot"


@pytest.mark.quick
def test_sessions_survive_when_every_node_restarts_from_its_snapshot(make_cluster):
    cluster = make_cluster(**TINY)
    with cluster.connect(cluster.leader()) as connection:
        session = connection.request("RAFT.SESSION", "OPEN")
        assert connection.request("RAFT.SESSION", "RUN", session, 1, 0, "RPUSH", "list", "once") == 1
    last = max(cluster.applied(index) for index in cluster.running)
    compact(cluster, last)
    cluster.kill(0, 1, 2)
    cluster.start_all()
    cluster.wait_ready()
    with cluster.connect(cluster.follower()) as connection:
        assert connection.request("RAFT.SESSION", "RUN", session, 1, 0, "RPUSH", "list", "once") == 1
        assert connection.request("LRANGE", "list", 0, -1) == [b"once"]
        assert connection.request("RAFT.SESSION", "RUN", session, 2, 1, "RPUSH", "list", "twice") == 2
    cluster.wait_converged()


def test_a_wiped_node_loses_nothing_silently(make_cluster):
    """Rejoining with an empty disk under the same id is unsupported, but must lose no acknowledged write.

    One follower of three is wiped, and the other two continue with all the data. The wiped node must either recover all
    the data or refuse reads; it must never serve reads from its empty state.
    """
    cluster = make_cluster(**TINY)
    leader = cluster.leader()
    written = write(cluster, leader, "kept", 96)
    cluster.wait_converged()
    wiped = cluster.follower()
    cluster.kill(wiped)
    shutil.rmtree(cluster.members[wiped].directory)
    cluster.start(wiped)
    wait_until(lambda: cluster.status(wiped) is not None or cluster.processes[wiped].poll() is not None, "it is there")
    with cluster.connect(cluster.leader()) as connection:
        assert connection.request("DBSIZE") == len(written)
        assert connection.request("SET", "after", "wiped") == "OK"
    read_local(cluster, cluster.leader(), dict(list(written.items())[::10]))
    state = cluster.status(wiped)
    if state is None:
        assert cluster.processes[wiped].returncode
        return
    with cluster.connect(wiped) as connection:
        reply = connection.call("GET", "kept:0")
        print(f"\nwiped follower: GET answers {str(reply)[:60]!r}; {state}")
        assert isinstance(reply, ErrorText) or reply == written[b"kept:0"], "it must not answer from nothing"


@pytest.mark.soak
def test_repeated_catch_up_under_load(make_cluster):
    cluster = make_cluster(**TINY)
    for turn in range(scaled(4)):
        leader = cluster.leader()
        away = cluster.follower()
        known = cluster.applied(away)
        cluster.kill(away)
        written = write(cluster, leader, f"turn{turn % 20}", 512)
        compact(cluster, known)
        cluster.start(away)
        cluster.wait_ready()
        cluster.wait_converged()
        read_local(cluster, away, dict(list(written.items())[::20]))
        with cluster.connect(leader) as connection:
            fields = as_fields(connection.call("RAFT.STATUS"))
        assert fields["halted"] == ""
