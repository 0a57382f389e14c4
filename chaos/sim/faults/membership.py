"""Operator actions, such as membership changes, that the nemesis picks at random like faults.

A node is destroyed only while the cluster is otherwise healthy (:meth:`chaos.sim.faults.operator.Operator.steady_voters`),
because losing two disks at once would legitimately lose data.
"""

from __future__ import annotations

from random import Random
from typing import Final

from chaos.sim.cluster.sim_cluster import SimCluster
from chaos.sim.faults.basic import Fault, InjectedFault, cut_off


def join(world: SimCluster, _rng: Random) -> InjectedFault | None:
    """Start a node and add it to the cluster, to be promoted once it has caught up."""
    member = world.operator.join()
    return InjectedFault(f"{member.id} joins", (member.id,)) if member else None


def learner(world: SimCluster, _rng: Random) -> InjectedFault | None:
    """Add a learner that is not promoted automatically."""
    member = world.operator.join(promote=False)
    return InjectedFault(f"{member.id} joins as a learner", (member.id,)) if member else None


def remove(world: SimCluster, rng: Random) -> InjectedFault | None:
    """Remove a random voter from the cluster. Shut the removed node down later, even if the node has not yet learned
    that it was removed.
    """
    voters = world.operator.steady_voters()
    if not voters:
        return None
    node = rng.choice(voters)
    later_s = 3.0 * rng.random()
    world.operator.remove(node, lambda: world.scheduler.after(later_s, world.operator.retire, node))
    return InjectedFault(f"{node} is removed", (node,))


def expel(world: SimCluster, rng: Random) -> InjectedFault | None:
    """Partition a follower from the cluster and remove it. Then heal the partition while the removed node still
    considers itself a member.
    """
    voters, leader = world.operator.steady_voters(), world.leader()
    if not voters or leader is None or not world.network.is_fully_connected:
        return None
    node = rng.choice([voter for voter in voters if voter != leader.id])
    cut_off(world, [node], 1.5 + rng.random())
    world.operator.remove(node, lambda: world.scheduler.after(5.0, _retire_and_join, world, node))
    return InjectedFault(f"{node} is cut off and removed", (node,))


def _retire_and_join(world: SimCluster, node: str) -> None:
    world.operator.retire(node)
    world.operator.join()


def replace(world: SimCluster, rng: Random) -> InjectedFault | None:
    """Destroy a node and its disk, and replace it with a new node."""
    voters = world.operator.steady_voters()
    if not voters or not world.operator.reserve:
        return None
    victim = rng.choice(voters)
    member = world.operator.replace(victim)
    return InjectedFault(f"{victim} is lost; {member.id} replaces it", (victim,))


def wipe(world: SimCluster, rng: Random) -> InjectedFault | None:
    """Restart a node with an empty disk under its old id. Later, remove it and add it again."""
    voters = world.operator.steady_voters()
    if not voters:
        return None
    member = world.members[rng.choice(voters)]
    world.operator.wipe(member)
    pause_s = 0.5 + 2.0 * rng.random()
    world.scheduler.after(pause_s, world.operator.remove, member.id, lambda: world.operator.rejoin(member))
    return InjectedFault(f"{member.id} comes back with an empty disk", (member.id,))


def move(world: SimCluster, rng: Random) -> InjectedFault | None:
    """Restart a node at a different address."""
    member = world.members[rng.choice(world.ids)]
    if not member.up:
        return None
    world.crash(member, power=False)
    member.move()
    world.plan_restart(member, 0.1 + rng.random())
    return InjectedFault(f"{member.id} moves to {member.address}", (member.id,))


def compact(world: SimCluster, rng: Random) -> InjectedFault | None:
    """Run COMPACT on a random node: take a snapshot and compact the log, sometimes before the snapshot is finished."""
    member = world.members[rng.choice(world.ids)]
    if not member.up or member.replica.core.halted:
        return None
    member.call(member.replica.take_snapshot)
    member.later(rng.choice((0.0, 0.05, 0.2, 0.6)), member.replica.compact_log)
    return InjectedFault(member.id, (member.id,))


CHANGES: Final[dict[str, Fault]] = {
    "join": join,
    "learner": learner,
    "remove": remove,
    "expel": expel,
    "replace": replace,
    "wipe": wipe,
    "move": move,
    "compact": compact,
}
