"""Runs a case that uses the extensions, and checks their promises (:mod:`chaos.fuzz.oracles`) after each command.

Other modes show that replicas agree, so one state machine is enough here. It uses the fast path, and often restarts
from its snapshot.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from chaos.fuzz.cases import Step
from chaos.fuzz.contents import Contents, live_contents
from chaos.fuzz.oracles.base import Applied, Oracle
from chaos.fuzz.oracles.branches import BranchOracle
from chaos.fuzz.oracles.history import HistoryOracle
from chaos.fuzz.oracles.hooks import CheckOracle, StreamOracle
from chaos.sim.cluster.fast_path import FastPathMachine
from raftkv.store.keyspace import Keyspace

_RESTART_INTERVAL: Final = 200


def _contents(keyspace: Keyspace, now_ms: int, slots: set[int]) -> Contents:
    """Return all live keys. Cases use few slots, so ``slots`` collects those that have held a key."""
    for database in keyspace.databases:
        if database.size and database.size != sum(map(len, map(database.bucket, slots))):
            slots.update(database.used_slots())
    return live_contents(keyspace, now_ms, slots)


def run(steps: Sequence[Step]) -> None:
    """Apply the steps, each of which holds one command or request. Raises CheckError if a check fails."""
    machine = FastPathMachine()
    oracles: list[Oracle] = [HistoryOracle(), BranchOracle(), CheckOracle(), StreamOracle()]
    slots: set[int] = set()
    contents: Contents = {}
    for step in steps:
        if step.fault or step.position % _RESTART_INTERVAL == 0:
            machine.load([*(machine.dump() if step.position % 3 else machine.dump(large_bytes=0))])
        before = (
            _contents(machine.keyspace, step.timestamp_ms, slots) if step.timestamp_ms > machine.stamp_ms else contents
        )
        blocked = machine.blocked.checksum
        results = machine.apply(step.position, step.entry())
        contents = _contents(machine.keyspace, machine.stamp_ms, slots)
        result = results[-1] if results else None
        applied = Applied(step, result, before, contents, machine, machine.blocked.checksum != blocked)
        for oracle in oracles:
            oracle.check(applied)
