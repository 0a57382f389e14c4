"""Power cuts and kills at chosen file operations, with real processes and a file system that keeps only synced data.

The bugs targeted are: acknowledging before fsync, an unsynced directory entry, syncing the wrong file or only part of
it, compacting before the snapshot is durable, and unreadable leftovers of an interrupted start, rollover or snapshot.
"""

from __future__ import annotations

import itertools
import signal
from random import Random
from typing import Any

import pytest

from chaos.checkers.linearizability import check
from chaos.patches import Patch
from chaos.power import Power
from raftkv.errors import RaftKVError
from tests.injected import bugs
from tests.injected.machine import lack_pwritev2
from tests.integration.load_checks import both_paces, check_load, describe

PAD_BYTES = 100_000
FAULT_TIMEOUT_S = 60.0


def fill(cluster: Any, rng: Random) -> None:
    """Write a megabyte of log, stopping early if the node dies."""
    try:
        with cluster.connect(0) as client:
            for number in range(12):
                client.request("SET", f"pad{number}", rng.randbytes(PAD_BYTES))
    except (OSError, RaftKVError):
        pass  # killed, or not serving yet


# ---------------------------------------------------------------- all at once


def outage(cluster: Any, powers: list[Power], load: Any) -> None:
    """Cut the power of all nodes under load, and restart them."""
    load.wait_acknowledged(20)
    cluster.kill(*range(len(powers)))
    for power in powers:
        power.cut()
    cluster.start_all()
    cluster.wait_ready()
    load.wait_acknowledged(50)


def violations(cluster: Any, load: Any) -> list[Any]:
    load.stop()
    return check(load.read_all(cluster.addresses[cluster.leader()])).violations


@both_paces
def test_power_of_all_nodes_at_once(powered, load_on):
    cluster, powers = powered(3)
    cluster.start_all()
    cluster.wait_ready()
    load = load_on(cluster)
    fill(cluster, Random(1))
    outage(cluster, powers, load)
    print(f"\n{describe(check_load(cluster, load))}")


def test_writes_survive_where_the_system_lacks_pwritev2(powered, load_on):
    cluster, powers = powered(3)
    cluster.patches = dict.fromkeys(range(3), Patch.of(lack_pwritev2))
    cluster.start_all()
    cluster.wait_ready()
    load = load_on(cluster)
    outage(cluster, powers, load)
    assert not violations(cluster, load)


def test_a_power_cut_without_fsync_loses_acknowledged_writes(powered, load_on):
    cluster, powers = powered(3, fsync="no")
    cluster.start_all()
    cluster.wait_ready()
    load = load_on(cluster)
    outage(cluster, powers, load)
    assert violations(cluster, load), "nothing was synced and nothing is lost: the power did not go"


def test_an_injected_missing_directory_sync_is_detected(powered, load_on):
    cluster, powers = powered(1)
    cluster.start_patched(0, Patch.of(bugs.skip_directory_syncs))
    cluster.wait_ready()
    load = load_on(cluster)
    outage(cluster, powers, load)
    assert violations(cluster, load), "no name was synced and nothing is lost: the power did not go"


# -------------------------------------------------------- at a file operation
FIRST_START = [
    "1 rename /identity.part -> /identity",
    "1 write+sync /log/*.wal",
]
UNDER_LOAD = [
    "30 write+sync /log/*.wal",
    "1 rename /log/*.spare -> /log/*.wal",
    "1 rename /snapshots/*.part -> /snapshots/*.snap",
    "2 sync /snapshots",
    "1 unlink /log/*.wal",
]


def crash_at(cluster: Any, power: Power, where: str, rng: Random, *, cut: bool) -> str:
    """Start node 0, wait for it to be killed at the call that matches ``where``, and return that call."""
    cluster.extra_env[0] = power.environment(where)
    cluster.start(0)
    process = cluster.processes[0]

    def dead() -> bool:
        if process.poll() is None:
            fill(cluster, rng)
        return process.poll() is not None

    cluster.wait_until(dead, f"a call like {where!r}", FAULT_TIMEOUT_S)
    assert process.returncode == -signal.SIGKILL, cluster.log(0)
    hit = power.struck()
    assert hit, f"it died without reaching {where!r}"
    if cut:
        power.cut()
    cluster.extra_env[0] = power.environment()
    return hit


def crash_repeatedly(powered: Any, load_on: Any, first: list[str], later: list[str], *, cuts: list[bool]) -> None:
    """Kill a single node at each of the given calls in turn, and check the resulting history."""
    cluster, (power,) = powered(1)
    rng, cut = Random(1), itertools.cycle(cuts)
    for where in first:
        print("\n" + crash_at(cluster, power, where, rng, cut=next(cut)), end="")
    cluster.start(0)
    cluster.wait_ready()
    load = load_on(cluster)
    cluster.kill(0)
    with load.full_speed():
        for where in later:
            print("\n" + crash_at(cluster, power, where, rng, cut=next(cut)), end="")
    cluster.start(0)
    cluster.wait_ready()
    load.wait_acknowledged(50)
    print(f"\n{describe(check_load(cluster, load, expect_known=False))}")


@both_paces
def test_crashes_during_starts_rollovers_snapshots_and_compactions(powered, load_on):
    crash_repeatedly(powered, load_on, FIRST_START, UNDER_LOAD, cuts=[True, False])


# ------------------------------------------------------------------------- soak
ALL_OF_A_START = [f"{number} *" for number in range(1, 31)]
MORE_SITES = [
    "1 create /log/*.prep",
    "1 preallocate /log/*.prep",
    "1 sync /log/*.prep",
    "1 rename /log/*.prep -> /log/*.spare",
    "2 rename /log/*.spare -> /log/*.wal",
    "2 sync /log",
    "1 create /snapshots/*.part",
    "2 write /snapshots/*.part",
    "1 sync /snapshots/*.part",
    "2 unlink /log/*.wal",
    "1 unlink /snapshots/*.snap",
]


@pytest.mark.soak
@pytest.mark.parametrize("cut", [False, True], ids=["killed", "power"])
def test_crashes_at_every_call_of_a_start(powered, load_on, cut):
    crash_repeatedly(powered, load_on, ALL_OF_A_START, ALL_OF_A_START, cuts=[cut])


@pytest.mark.soak
@pytest.mark.parametrize("cut", [False, True], ids=["killed", "power"])
def test_crashes_at_every_kind_of_call(powered, load_on, cut):
    crash_repeatedly(powered, load_on, FIRST_START, UNDER_LOAD + MORE_SITES, cuts=[cut])
