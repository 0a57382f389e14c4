"""A follower with no disk space or quota for a snapshot raises an alarm, keeps its state, and installs it later.

Failure classes covered: a snapshot resent endlessly, a flapping alarm, state or log corrupted by the transfer, and a
node that exits over a file that could wait.
"""

from __future__ import annotations

import secrets
from typing import Any

import pytest

from chaos.cluster import wait_until
from chaos.trouble import FailingDisk, bytes_below
from tests.integration.disks import fill_up, grow_log_with_deletes, info, log_of, move_to, start_on
from tests.integration.load_checks import both_paces, check_load, describe

MIB = 1 << 20
SIZES = {
    "segment_bytes": MIB,
    "snapshot_log_bytes": MIB,
    "log_retain_bytes": 0,
    "disk_reserve_bytes": MIB,
    "disk_low_bytes": MIB // 4,
    "disk_high_bytes": MIB // 2,
}
SNAPSHOT_BYTES = 8 * MIB
"""The minimum snapshot size. The data is random, so it does not compress."""
FREE_BYTES = 3 * MIB
"""Enough space for the next log segment, but not for the snapshot, even with the reserve and a compacted log."""

REFUSED = "the leader's snapshot cannot be installed; will retry"


@pytest.fixture
def behind(make_cluster, load_on):
    """A factory that returns a cluster under load, the load, and a stopped follower that needs a snapshot."""

    def make() -> tuple[Any, Any, int]:
        cluster = make_cluster(**SIZES)
        load = load_on(cluster)
        place = cluster.follower()
        with cluster.connect(cluster.leader()) as client:
            for number in range(SNAPSHOT_BYTES // MIB):
                assert client.call(b"SET", b"big:%d" % number, secrets.token_bytes(MIB)) == "OK"
            assert client.call(b"SET", b"key", b"old") == "OK"
        wait_until(lambda: read_local(cluster, place) == b"old", "the follower has it")
        tidy(cluster, place)
        known = cluster.applied(place)
        cluster.kill(place)
        with cluster.connect(cluster.leader()) as client:
            assert client.call(b"SET", b"key", b"new") == "OK"

            def compacted() -> bool:
                client.call(b"SET", b"pad", secrets.token_bytes(MIB // 2))
                return all(first_index(cluster, item) > known for item in cluster.running)

            wait_until(compacted, "the log does not hold what the follower lacks")
        return cluster, load, place

    return make


def tidy(cluster: Any, place: int) -> None:
    """Compact the node until a restart would neither write nor delete files, so that its free space is stable."""
    data = cluster.members[place].data

    def is_tidy() -> bool:
        with cluster.connect(place) as client:
            client.call(b"COMPACT")
        return bytes_below(data / "log") <= 3 * MIB and not list(data.glob("snapshots/*.part"))

    wait_until(is_tidy, "a short log and a new snapshot", 60.0)


def read_local(cluster: Any, place: int) -> Any:
    with cluster.connect(place) as client:
        assert client.call(b"READ", b"LOCAL") == "OK"
        return client.call(b"GET", b"key")


def first_index(cluster: Any, place: int) -> int:
    return int((cluster.status(place) or {}).get("first_index", "-1"))


def alarms(cluster: Any, place: int) -> list[list[bytes]]:
    with cluster.connect(place) as client:
        return client.call(b"RAFT.ALARM", b"LIST")


def wait_alarmed(cluster: Any, place: int) -> str:
    """Wait until the leader sees this follower's NOSPACE alarm, and return the alarm list as text."""
    leader, node = cluster.leader(), cluster.members[place].node_id
    wait_until(lambda: info(cluster, leader)["disk_alarms"] == f"{node}:NOSPACE", "the alarm of the follower")
    return str(alarms(cluster, leader))


def assert_only_growth_is_refused(cluster: Any, place: int) -> None:
    """Assert that the follower serves local reads, and that the cluster allows reads and deletes but not growth."""
    assert read_local(cluster, place) == b"old"
    assert cluster.processes[place].poll() is None, log_of(cluster, place)
    with cluster.connect(cluster.leader()) as client:
        answer = client.call(b"SET", b"more", b"1")
        assert str(answer).startswith(f"NOSPACE the disk of {cluster.members[place].node_id} is full ("), answer
        assert client.call(b"STRLEN", b"big:0") == MIB
        assert client.call(b"DEL", b"pad") in {0, 1}


def parts(cluster: Any, place: int) -> list[str]:
    return [path.name for path in cluster.members[place].data.glob("snapshots/incoming-*")]


def assert_snapshot_installed(cluster: Any, load: Any, place: int) -> None:
    """Assert that the follower installs the snapshot, the alarm clears, and no acknowledged write is lost."""
    leader = cluster.leader()
    taken = "installed the leader's snapshot"
    wait_until(lambda: taken in log_of(cluster, place).rpartition(REFUSED)[2], "the snapshot is taken", 60.0)
    wait_until(lambda: info(cluster, leader)["disk_alarms"] == "", "the alarm is cleared", 60.0)
    load.wait_acknowledged(50)
    cluster.wait_ready()
    with cluster.connect(place) as client:
        assert client.call(b"GET", b"key") == b"new"
    alarm_counts = log_of(cluster, leader).count("alarm raised"), log_of(cluster, leader).count("alarm cleared")
    print(
        "\n" + "\n".join(line for line in log_of(cluster, place).splitlines() if "snapshot" in line or "alarm" in line)
    )
    print(f"{describe(check_load(cluster, load))}; the leader said (raised, cleared): {alarm_counts}")
    assert alarm_counts == (1, 1), "the alarm comes once, and goes once"


@both_paces
def test_a_full_disk_at_a_follower_that_needs_a_snapshot(small_disk, behind):
    cluster, load, place = behind()
    disk = small_disk(64 * MIB)
    move_to(cluster, place, disk)
    ballast = fill_up(disk, leave=FREE_BYTES)
    cluster.start(place)
    alarm_text = wait_alarmed(cluster, place)
    assert "from the leader: No space left on device: " in alarm_text
    assert alarm_text.count("bytes are needed") == 1
    wait_until(lambda: REFUSED in log_of(cluster, place), "it says why")
    assert_only_growth_is_refused(cluster, place)
    assert parts(cluster, place) == [], "a transfer that cannot fit must not start"
    ballast.unlink()
    assert_snapshot_installed(cluster, load, place)


@pytest.mark.soak
def test_quota_exhausted_in_the_middle_of_a_snapshot(behind, tmp_path):
    """A quota does not show in the file system's free space, and it limits the log as well as the snapshot."""
    cluster, load, place = behind()
    data = cluster.members[place].data
    disk = FailingDisk(tmp_path / "orders", data)
    disk.inject(f"quota-space {bytes_below(data) + FREE_BYTES}")
    start_on(cluster, place, disk)
    assert "Disk quota exceeded" in wait_alarmed(cluster, place)
    log = wait_until(lambda: REFUSED in log_of(cluster, place) and log_of(cluster, place), "it says why")
    assert 'reason="Disk quota exceeded"' in log
    assert_only_growth_is_refused(cluster, place)
    grow_log_with_deletes(cluster, cluster.leader(), 50)
    wait_until(lambda: parts(cluster, place) == [], "the part is deleted")
    disk.heal()
    assert_snapshot_installed(cluster, load, place)
