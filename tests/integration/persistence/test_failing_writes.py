"""Fails a chosen write or sync of the log in real processes, so that the page cache and the disk disagree.

The bugs targeted are: trusting a retried sync, acknowledging a record whose write failed, a restart that trusts pages
which never reach the disk, and a half-written record that blocks the next one.
"""

from __future__ import annotations

import secrets
from typing import Any

from chaos.cluster import wait_until
from chaos.power import Power
from raftkv.errors import RaftKVError
from raftkv.server.disk.failure import EXIT_DISK
from tests.integration.disks import log_of
from tests.integration.load_checks import both_paces, check_load, describe

WRITE = "write+sync /log/*.wal"
SYNC = "sync /log/*.wal"
FAULT_TIMEOUT_S = 60.0
PAD_BYTES = 100_000


def pad(cluster: Any, place: int) -> None:
    """Write a megabyte of log to trigger a compaction, which syncs the whole log file."""
    try:
        with cluster.connect(place) as client:
            for number in range(12):
                client.request("SET", f"pad{number}", secrets.token_bytes(PAD_BYTES))
    except (OSError, RaftKVError):
        pass  # the fault fired


def fail_and_await_exit(cluster: Any, load: Any, power: Power, place: int, what: str) -> None:
    """Inject the failure ``what`` under load, and check that the node exits because of it."""
    process = cluster.processes[place]
    began = len(log_of(cluster, place))

    def is_over() -> bool:
        if process.poll() is None and what.endswith(f" {SYNC}"):
            pad(cluster, place)
        return process.poll() is not None

    load.wait_acknowledged(20)
    power.fail(what)
    wait_until(is_over, f"an end because of {what!r}", FAULT_TIMEOUT_S)
    assert process.returncode == EXIT_DISK, cluster.log(place)
    output = log_of(cluster, place)[began:]
    assert "failed and must be opened again: [Errno 5] Input/output error" in output
    assert f"exit_code={EXIT_DISK}" in output
    print(f"\n{what}: {power.struck()}", end="")


@both_paces
def test_members_exit_one_after_another_and_the_cluster_stays_available(powered, load_on):
    cluster, powers = powered(3)
    cluster.start_all()
    cluster.wait_ready()
    load = load_on(cluster)
    for number, (leads, what) in enumerate(
        [
            (True, f"3 EIO {WRITE}"),
            (False, f"5 torn {WRITE}"),
            (True, f"4 unsynced {WRITE}"),
            (False, f"1 EIO {SYNC}"),
        ]
    ):
        place = cluster.leader() if leads else cluster.follower()
        fail_and_await_exit(cluster, load, powers[place], place, what)
        load.wait_acknowledged(50)
        if number % 2:
            powers[place].cut()  # as if the kernel had dropped the pages that it could not write
        cluster.start(place)
        cluster.wait_ready()
    place = cluster.leader()
    powers[place].fail(f"3 short {WRITE}")
    wait_until(powers[place].struck, "a short write", FAULT_TIMEOUT_S)
    load.wait_acknowledged(50)
    assert cluster.processes[place].poll() is None, "the node continues after a short write"
    print(f"\n{describe(check_load(cluster, load))}")


@both_paces
def test_a_single_node_does_not_trust_pages_that_may_not_be_on_disk(powered, load_on):
    """The node restarts with unwritten pages in the cache, continues, and then loses power, with no peer to recover
    from.
    """
    cluster, (power,) = powered(1)
    cluster.start_all()
    cluster.wait_ready()
    load = load_on(cluster)
    for what in (f"5 unsynced {WRITE}", f"1 EIO {SYNC}", f"5 torn {WRITE}"):
        fail_and_await_exit(cluster, load, power, 0, what)
        cluster.start(0)
        cluster.wait_ready()
        load.wait_acknowledged(30)
        cluster.kill(0)
        power.cut()
        cluster.start(0)
        cluster.wait_ready()
        load.wait_acknowledged(30)
    print(f"\n{describe(check_load(cluster, load, expect_known=False))}")
