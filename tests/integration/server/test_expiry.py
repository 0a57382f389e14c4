"""Expiry on real nodes with skewed clocks while leadership moves: a key seen as expired never reappears."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import pytest

from chaos.checkers.linearizability import check
from chaos.history import Operation
from chaos.patches import NO_PATCH, Patch
from chaos.trouble import FailingDisk
from tests.injected import bugs, faults
from tests.integration.load_checks import check_load
from tests.repetition import scaled

SKEW_MS = (0, -2000, 2000)
SLOW_SYNC_S = 0.02
"""A key can reappear only if it expires while a write to it is in flight. A slow disk makes that frequent."""


def start(make_cluster: Any, folder: Path, sync_s: float, patch: Patch = NO_PATCH) -> Any:
    cluster, disk = make_cluster(start=False), FailingDisk(folder / "disk")
    for place, apart_ms in enumerate(SKEW_MS):
        cluster.start_patched(place, disk.patch + Patch.of(faults.skew_clock, apart_ms) + patch)
    cluster.wait_ready()
    for place, apart_ms in enumerate(SKEW_MS):
        with cluster.connect(place) as connection:
            before = time.time()
            seconds, microseconds = map(int, connection.request("TIME"))
            assert before - 0.01 <= seconds + microseconds / 1e6 - apart_ms / 1000 <= time.time(), "no skew"
    if sync_s:
        disk.inject(f"slow-sync {sync_s}")
    return cluster


def count_ttls(operations: list[Operation]) -> int:
    """Return the number of TTLs that were set successfully."""
    return sum(
        operation.model == "expiring" and operation.outcome == "ok" and operation.action in {"write", "prolong"}
        for operation in operations
    )


def transfer_leadership(cluster: Any) -> None:
    """Transfer leadership to the next node, which has a different clock."""
    leader = cluster.leader()
    with cluster.connect(leader) as connection:
        connection.call("RAFT.TRANSFER", f"n{(leader + 1) % 3 + 1}")


@pytest.mark.parametrize(
    ("wanted", "sync_s"), [(300, SLOW_SYNC_S), pytest.param(scaled(3000), 0, marks=pytest.mark.soak)]
)
def test_all_clients_observe_expiry_in_the_same_order(make_cluster, load_on, tmp_path, wanted, sync_s):
    cluster = start(make_cluster, tmp_path, sync_s)
    load = load_on(cluster, clients=12, expiring=1.0)
    while count_ttls(load.recorder.operations()) < wanted:
        transfer_leadership(cluster)
        load.wait_acknowledged(min(wanted // 10, 1000))
    check_load(cluster, load)


def test_checker_detects_injected_clock_based_reads(make_cluster, load_on, tmp_path):
    cluster = start(make_cluster, tmp_path, SLOW_SYNC_S, Patch.of(bugs.expire_reads_by_own_clock))
    load = load_on(cluster, clients=12, expiring=1.0)
    while count_ttls(operations := load.recorder.operations()) < 1500 and not check(operations).violations:
        load.wait_acknowledged(100)
    load.stop()
    assert check(load.recorder.operations()).violations, "keys reappeared, but the checker did not detect it"
