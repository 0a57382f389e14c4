"""A run in which an eviction function keeps each shard at ``maxmemory``, while slots move and scripts are rolled back.

Besides those of :mod:`chaos.sim.workloads.memory`, it reports this violation:

* ``not counted``: a key is missing from a node's memory accounting, so that it could never be evicted.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Final, cast

from chaos.sim.checkers.invariants import Violation
from chaos.sim.cluster.member import SimMember
from chaos.sim.profiles import Profile
from chaos.sim.shards.group import ShardGroup, ShardNode
from chaos.sim.shards.simulation import ShardedSimulation, scaled_down
from chaos.sim.shards.workloads import MODELS
from chaos.sim.simulation import Result, run_checked
from chaos.sim.workloads.memory import CacheClient
from raftkv.server.shards import Task
from raftkv.store.slots import key_slot
from raftkv.util.callbacks import ignore

SHARDS: Final = 2
TAGS: Final = tuple(b"{%b}" % name.strip(b"{}") for name in MODELS)
"""The administrator moves their slots."""


class ShardCacheClient(CacheClient):
    """Fills one shard, in the slots that it owns or is giving away. The catalog takes its function to all shards."""

    def __init__(self, group: ShardGroup, cluster: ShardedSimulation) -> None:
        super().__init__(group, f"cache-{group.cluster_id}", group.memory)
        self._group, self._cluster, self._tag = group, cluster, b""

    def next(self) -> None:
        if self._cluster.draining:
            return
        owner = self._cluster.ownership.owner
        if tags := [tag for tag in TAGS if owner(key_slot(tag)) == self._group.cluster_id]:
            self._tag = self.rng.choice(tags)
            super().next()
        else:
            self.pause(0.05)

    def _key(self) -> bytes:
        return self._tag + super()._key()

    def _propose(self, leader: SimMember, kind: int, commands: list[list[bytes]], number: int) -> None:
        if commands[0][0] == b"FUNCTION" and leader.machine.shards.number is not None:
            leader.call(Task, leader.later, cast("ShardNode", leader).catalog.run(0, commands[0]), ignore)
            self.world.scheduler.after(0.0, self._finish, number)
        else:
            super()._propose(leader, kind, commands, number)


class EvictingSimulation(ShardedSimulation):
    """The caches are the only data."""

    ballast_keys = 0

    def __init__(self, seed: int, profile: Profile, nodes: int) -> None:
        super().__init__(seed, profile, nodes, SHARDS)
        for group in self.groups:
            group.profile = replace(group.profile, maxmemory=profile.maxmemory)
        self.clients = [ShardCacheClient(group, self) for group in self.groups]

    def on_boot(self, node: ShardNode) -> None:
        node.group.memory.budget_of(node)

    def start(self) -> None:
        """Add the second shard before the faults, so that a short run has several moves."""
        super().start()
        self._rebalance_again()

    def drain(self) -> None:
        super().drain()
        for group in self.groups:
            group.memory.check_keys(lambda key: self.query(0, key, [b"EXISTS", key]) == 1)
            for node in group.nodes:
                database = node.machine.keyspace[0]
                group.guards["evicted_keys"] += node.machine.memory.evicted_keys
                if database.ledger is not None and len(database.ledger) != database.size:
                    raise Violation("not counted", f"{node.id} counts {len(database.ledger)} of {database.size} keys")


def simulate_eviction(seed: int, profile: Profile, nodes: int) -> Result:
    """Run and check one simulation of a profile with ``eviction_function``."""
    return run_checked(partial(EvictingSimulation, seed, profile, nodes), 60, scaled_down(seed, profile, nodes))
