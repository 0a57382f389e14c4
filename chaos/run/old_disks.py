"""Brings members back on old copies of their data directories, as a restore of volume snapshots does.

A member cannot tell that its whole disk is old, so Raft promises nothing for the writes that it has forgotten. To keep
the clients' history checkable, either a majority keeps those writes, or they are not the clients'.
"""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from pathlib import Path
from random import Random
from typing import Final

from chaos.cluster import wait_until
from chaos.run.targets import LocalCluster
from raftkv.errors import RaftKVError
from raftkv.server.disk import EXIT_DISK

KEY: Final = "chaos:old-disks"
WRITES_MAX: Final = 20


def revert_minority(target: LocalCluster, nodes: Sequence[int], rng: Random) -> None:
    """Make a minority forget entries that it has acknowledged, while the leader and the clients keep running."""
    _copy(target, nodes, rng)
    _commit(target, "RAFT.SESSION", "OPEN")  # a write that needs no slot, since a shard may be idle
    target.heal()
    for node in nodes:
        target.replicate_eventual_writes(node)
        target.kill(node)
    target.cluster.wait_ready(target.timeout_s)  # all others have the entries now, so even an election loses none
    _restore(target, nodes)


def revert_any(target: LocalCluster, nodes: Sequence[int], absent: Sequence[int], rng: Random) -> None:
    """Make ``nodes`` forget some writes, and wait until all members hold the same data. The clients must be paused.

    The ``absent`` members keep their disks, but return only after the others have committed different entries.
    """
    for node in nodes:  # the copies differ in age
        _copy(target, [node], rng)
        _write(target, rng)
    target.heal()
    target.kill(*nodes, *absent)
    _restore(target, nodes)
    if absent:
        _write(target, rng)
        target.cluster.start_all()
    _await_serving(target)
    _write(target, rng)
    target.heal()
    target.settle()


def _copy_of(target: LocalCluster, node: int) -> Path:
    return target.cluster.members[node].data.with_suffix(".old")


def _copy(target: LocalCluster, nodes: Sequence[int], rng: Random) -> None:
    """Copy each data directory after a crash or a clean shutdown, which leaves no hint that anything is missing."""
    target.wait_registered()
    for node in nodes:
        if rng.random() < 0.5:
            target.kill(node)
        else:
            target.stop(node)
        shutil.rmtree(_copy_of(target, node), ignore_errors=True)  # that of an interrupted turn
        shutil.copytree(target.cluster.members[node].data, _copy_of(target, node))
    target.heal()


def _restore(target: LocalCluster, nodes: Sequence[int]) -> None:
    for node in nodes:
        target.wipe(node, replacement=_copy_of(target, node))
        target.start(node)


def _write(target: LocalCluster, rng: Random) -> None:
    """Commit entries that each leave a trace in the digest, so that replicas of different histories never match."""
    for _ in range(rng.randint(1, WRITES_MAX)):
        _commit(target, "INCRBY", KEY, str(rng.getrandbits(32)))


def _commit(target: LocalCluster, *command: str) -> None:
    def is_acknowledged() -> bool:
        try:
            target.execute(target.leader(), *command)
        except (RaftKVError, OSError):
            return False
        return True

    wait_until(is_acknowledged, "a write is acknowledged", target.timeout_s)


def _await_serving(target: LocalCluster) -> None:
    """Wait until all serve. A member whose committed entries conflict with the leader's exits; restart it once."""
    cluster, restarted = target.cluster, set[int]()

    def all_serve() -> bool:
        for node, code in target.exit_codes().items():
            if code != EXIT_DISK or node in restarted:
                raise AssertionError(f"{target.names[node]} exited with code {code}:\n{cluster.log(node)}")
            restarted.add(node)
            target.start(node)
        return all(map(cluster.serves, target.present)) and not target.exit_codes()

    wait_until(all_serve, "every member serves", target.timeout_s)
