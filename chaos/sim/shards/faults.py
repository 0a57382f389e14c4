"""The faults that only a sharded cluster can have, and the profile of a sharded run."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from random import Random
from typing import Final

from chaos.sim.faults.basic import InjectedFault
from chaos.sim.faults.nemesis import FAULTS
from chaos.sim.profiles import Profile
from chaos.sim.shards.group import ShardGroup

WATCH_S: Final = 0.002
"""The interval at which a fault that waits for a move checks the shard."""
AMBUSH_S: Final = 1.5
SINGLE_NODE_FAULTS: Final = frozenset(
    {"kill", "power", "kill_leader", "power_all", "power_at_operation", "disk_full", "slow_disk", "alarm"}
    | {"clock_jump", "pause", "compact"}
)
"""The faults that need no second node."""
THINK_MIN_S: Final = 0.05
CALM_MAX_S: Final = 0.5
"""Clients also run during the two rebalances that follow the faults."""


def isolate_shard(group: ShardGroup, groups: list[ShardGroup], rng: Random) -> InjectedFault | None:
    """Cut a shard off from some of the others, in one direction or both."""
    others = [other.cluster_id for other in groups if other is not group]
    others = rng.sample(others, rng.randrange(len(others)) + 1)
    outbound = [(group.cluster_id, other) for other in others]
    inbound = [(other, group.cluster_id) for other in others]
    way, pairs = rng.choice((("to", outbound), ("from", inbound), ("to and from", outbound + inbound)))
    seconds = rng.choice((0.1, 0.5, 3.0)) * (0.5 + rng.random())
    group.tunnels.cuts.update(pairs)
    group.scheduler.after(seconds, group.tunnels.cuts.subtract, pairs)
    return InjectedFault(f"{group.cluster_id} {way} {','.join(others)} for {seconds:.1f} s")


def interrupt_move(group: ShardGroup, _groups: list[ShardGroup], rng: Random) -> InjectedFault | None:
    """Wait until the shard is the source or target of a move, then depose or restart its leader.

    A move takes milliseconds, so randomly timed faults seldom hit one.
    """
    until = group.scheduler.now + AMBUSH_S
    kind = rng.choice(("restart", "transfer", "isolate_leader") if len(group.ids) > 1 else ("restart",))

    def watch() -> None:
        leader = group.leader()
        if not group.storming or group.scheduler.now > until:
            return
        state = leader and leader.machine.shards
        is_moving = state and (state.outgoing or any(incoming.parts for incoming in state.incoming.values()))
        if leader is None or not is_moving or rng.random() < 0.7:
            group.scheduler.after(WATCH_S, watch)
        elif kind == "restart":
            may_lose_unsynced = len(group.ids) > 1 or not group.profile.everysec  # or it has the only copy
            group.crash(leader, power=rng.random() < 0.5 and may_lose_unsynced)
            group.plan_restart(leader, 0.2 * rng.random())
        elif (fault := FAULTS[kind](group, rng)) is not None:
            group.note(kind, group.cluster_id, fault.text)

    watch()
    return InjectedFault(f"{kind} in {group.cluster_id} during its next move")


SHARD_FAULTS: Final[dict[str, Callable[[ShardGroup, list[ShardGroup], Random], InjectedFault | None]]] = {
    "isolate_shard": isolate_shard,
    "interrupt_move": interrupt_move,
}


def sharded_profile(profile: Profile, shards: int, nodes: int) -> Profile:
    """Adapt a profile to one shard of several. It keeps its environment and faults, and loses its workloads.

    Each shard gets a share of the faults, since a move needs three healthy shards: its source, its target and shard 0.
    """
    faults = {kind: weight for kind, weight in profile.faults.items() if nodes > 1 or kind in SINGLE_NODE_FAULTS}
    if profile.faults:
        faults |= dict.fromkeys(SHARD_FAULTS, 1 + sum(faults.values()) // 5)
    is_lossless = not (profile.loss or profile.duplicates or profile.reorder)
    return replace(
        profile,
        faults=faults,
        fault_gap_s=profile.fault_gap_s * shards,
        calm_s=min(profile.calm_s, CALM_MAX_S),
        think_s=max(profile.think_s, THINK_MIN_S),
        waiting=int(is_lossless),
        reserve=profile.reserve if nodes > 1 else 0,
        expiring=0,
        publishers=0,
        pipelines=0,
        documents=0,
        series=0,
        sketches=0,
        administrators=0,
        maxmemory=0,
        mixed=False,
    )
