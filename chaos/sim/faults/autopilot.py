"""Events in a cluster with autopilot, where the operator only names the desired members and asks for restart permits."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from random import Random
from typing import Final

from chaos.sim.checkers.invariants import Violation
from chaos.sim.cluster.member import SimMember
from chaos.sim.cluster.sim_cluster import SimCluster
from chaos.sim.faults.basic import Fault, InjectedFault
from chaos.sim.faults.operator import VOTERS_MIN, Task
from raftkv.consensus.membership.configuration import Configuration
from raftkv.errors import RaftKVError
from raftkv.replicator import SetDesired


def _desire(world: SimCluster, nodes: Iterable[str], leaving: Iterable[str] = ()) -> None:
    """Set the desired members, and wait until each is a voter with its current disk. Then retire the ``leaving``."""
    desired = tuple((node, world.members[node].address) for node in sorted(nodes))

    def done(now: Configuration) -> bool:
        has_disks = all(member.disk == world.members[member.node_id].disk_id for member in now.members)
        return now.desired == desired and now.has_desired_members and has_disks

    def retire() -> None:
        for node in leaving:
            world.operator.retire(node)

    world.operator.submit(Task("autopilot", SetDesired(desired), done, retire))


def desire(world: SimCluster, rng: Random) -> InjectedFault | None:
    """Replace, add and drop up to three members at once. One of those that are dropped may be dead for good."""
    voters = world.operator.steady_voters()
    if not voters:
        return None
    new = [world.operator.start_new().id for _ in range(rng.randint(0, min(2, len(world.operator.reserve))))]
    leaving = rng.sample(voters, rng.randint(0, min(3, len(voters) + len(new) - VOTERS_MIN)))
    if leaving and rng.random() < 0.5:
        world.shut_down(world.members[leaving[0]])
        world.members[leaving[0]].is_lost = True
    desired = [node for node in voters + new if node not in leaving]
    _desire(world, desired, leaving)
    return InjectedFault(f"{', '.join(desired)} are desired", tuple(leaving))


def lose_disk(world: SimCluster, rng: Random) -> InjectedFault | None:
    """Restart a member with an empty disk, as a founder or with ``join``, and leave the rest to autopilot."""
    voters = world.operator.steady_voters()
    if not voters:
        return None
    if not all(world.members[node].replica.membership.applied.has_desired_members for node in voters):
        _desire(world, voters)
        return None
    member = world.members[rng.choice(voters)]
    world.shut_down(member)
    member.replace_disk(joins=rng.random() < 0.5)
    world.plan_restart(member, rng.random())
    _desire(world, voters)
    return InjectedFault(f"{member.id} comes back with an empty disk", (member.id,))


def restart_all(world: SimCluster, rng: Random) -> InjectedFault | None:
    """Let every node ask for a restart permit at about the same time, and restart some time after it is granted."""
    for node in world.ids:
        world.scheduler.after(0.3 * rng.random(), _ask, world, world.members[node], 1.5 * rng.random())
    return InjectedFault("all nodes ask to restart", ())


def _ask(world: SimCluster, member: SimMember, delay_s: float) -> None:
    leader = world.leader()
    if leader is not None and member.up:
        granted = partial(_on_reply, world, member, member.incarnation, delay_s)
        leader.call(leader.replica.autopilot.request_restart, member.id, granted)
        leader.schedule_tick()


def _on_reply(
    world: SimCluster, member: SimMember, incarnation: int, delay_s: float, result: object, _error: RaftKVError | None
) -> None:
    if not isinstance(result, Configuration) or result.permit is None or result.permit.node_id != member.id:
        return
    if result.permit.boot != member.boot_id or member.incarnation != incarnation:
        return  # it has restarted since it asked
    for other in world.members.values():
        if other is not member and other.up and other.permitted == other.boot_id and result.get(other.id):
            raise Violation("two permits", f"{member.id} may restart before {other.id} has restarted")
    member.permitted = member.boot_id
    world.guards["restart_permits"] += 1
    world.plan_crash(member, delay_s)


AUTOPILOT_FAULTS: Final[dict[str, Fault]] = {"desire": desire, "lose_disk": lose_disk, "restart_all": restart_all}
