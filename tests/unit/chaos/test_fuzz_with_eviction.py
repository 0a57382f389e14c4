"""Adds the leader's eviction orders to a fuzzed log. ``raftkv fuzz`` omits them, because they depend on the
hash seed.
"""

from __future__ import annotations

from random import Random

import pytest

from chaos.fuzz.modes import Case
from chaos.fuzz.replicated import Replicas
from raftkv.config import Settings
from raftkv.machine.memory import settings_group
from raftkv.server.memory.budget import MemoryBudget
from tests.repetition import scaled, soak_after

POLICIES = [
    "noeviction",
    "allkeys-lru",
    "allkeys-lfu",
    "allkeys-learned",
    "allkeys-random",
    "volatile-ttl",
    "volatile-lru",
]


@pytest.mark.extended
@pytest.mark.parametrize("seed", soak_after(1, range(1 + scaled(3))))
def test_replicas_agree(seed):
    """To reproduce a failure exactly, set PYTHONHASHSEED."""
    rng, replicas = Random(seed), Replicas()
    leader = replicas.leader
    budget = MemoryBudget(Settings(), leader, dict, 1 << 30, Random(seed))
    leader.memory.on_settings = budget.read_settings
    for step in Case("replicated", seed, 4000).steps():
        orders, done = budget.directives(step.timestamp_ms, 1000) or ([], lambda: None)
        if step.position % 5 == 0:
            policy = POLICIES[step.position // 5 % len(POLICIES)]
            orders.append(
                settings_group({"maxmemory": rng.choice(["0", "3000", "3000", "12000"]), "maxmemory_policy": policy})
            )
        replicas.apply(step._replace(groups=[*step.groups, *orders]))
        done()
    replicas.check_round_trips(leader)
    assert leader.memory.evicted_keys
