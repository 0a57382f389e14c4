"""Faults of a node's disk tier. Each lasts for a while, or until the node's process ends."""

from __future__ import annotations

from functools import partial
from random import Random
from typing import Final

from chaos.sim.cluster.sim_cluster import SimCluster
from chaos.sim.cluster.tier import EngineFault
from chaos.sim.faults.basic import Fault, InjectedFault


def _inject(fault: EngineFault, world: SimCluster, rng: Random) -> InjectedFault | None:
    members = world.members_in_use()
    engines = {member.id: member.tier.engine for member in members if member.up and member.tier is not None}
    if not engines:
        return None
    victim, seconds = rng.choice(sorted(engines)), rng.choice((0.1, 0.5, 2.0)) * (0.5 + rng.random())
    engine = engines[victim]
    engine.fault = fault

    def end() -> None:
        if engine.fault == fault:
            engine.fault = ""

    world.scheduler.after(seconds, end)
    return InjectedFault(f"the tier of {victim} is {fault} for {seconds:.1f} s", (victim,))


_KINDS: Final[tuple[EngineFault, ...]] = ("slow", "stalled", "full", "unreadable", "damaged")
TIER_FAULTS: Final[dict[str, Fault]] = {f"tier_{kind}": partial(_inject, kind) for kind in _KINDS}
