"""The operator of a simulated cluster: adds, removes and replaces nodes while faults are being injected.

A task resubmits a membership change to the current leader until a committed configuration reflects it. New nodes take
their ids from a reserve, to which removed ids return, and each starts with a fresh disk.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Protocol

from chaos.sim.cluster.member import Environment, SimMember
from raftkv.consensus.membership.configuration import Configuration
from raftkv.replicator import Add, MembershipChange, Promote, Remove
from raftkv.util.callbacks import ignore

RETRY_S: Final = 0.25
"""The interval at which a task is resubmitted."""
VOTERS_MIN: Final = 3
"""The smallest cluster that can permanently lose a voter and still commit a membership change."""


class OperatorEnvironment(Environment, Protocol):
    """The parts of the simulation that the operator uses."""

    ids: list[str]
    """The ids of the nodes in use."""

    def leader(self) -> SimMember | None: ...
    def shut_down(self, member: SimMember) -> None: ...


@dataclass(slots=True)
class Task:
    """A pending membership change. ``then`` is called once, when a committed configuration satisfies ``done``."""

    node: str
    change: MembershipChange
    done: Callable[[Configuration], bool]
    then: Callable[[], None]


class Operator:
    """Adds, removes and replaces the nodes of a simulated cluster. ``reserve`` holds the unused ids for new nodes."""

    def __init__(self, world: OperatorEnvironment, reserve: list[str]) -> None:
        self._world = world
        self.reserve = reserve
        self.tasks: list[Task] = []

    # -- tasks
    def submit(self, task: Task) -> None:
        """Start a task, and retry it until it is done."""
        self.tasks.append(task)
        self._try(task)

    def _try(self, task: Task) -> None:
        world = self._world
        leader = world.leader()
        if leader is not None:
            if _is_up_to_date(leader) and task.done(leader.replica.membership.applied):
                self.tasks.remove(task)
                world.note("done", task.node, str(task.change))
                task.then()
                return
            # The reply is not needed, because the next attempt checks the committed configuration.
            leader.call(leader.replica.membership.change, task.change, ignore)
            leader.schedule_tick()
        world.scheduler.after(RETRY_S, self._try, task)

    # -- nodes
    def join(self, *, promote: bool = True) -> SimMember | None:
        """Start a new node under an unused id and add it to the cluster. Return the node, or None if no id is free."""
        if not self.reserve:
            return None
        member = self.start_new()
        add = Add(member.id, member.address, promote=promote)
        if promote:
            self.submit(Task(member.id, add, lambda now: _is_voter(now, member.id), ignore))
        else:
            self.submit(Task(member.id, add, lambda now: now.get(member.id) is not None, lambda: self.promote(member)))
        return member

    def replace(self, victim: str) -> SimMember:
        """Destroy the node ``victim`` and replace it with a new node. An unused id must be available in ``reserve``."""
        world = self._world
        world.ids.remove(victim)
        world.shut_down(world.members[victim])
        member = self.start_new()
        add = Add(member.id, member.address, replaces=victim)

        def done(now: Configuration) -> bool:
            return _is_voter(now, member.id) and now.get(victim) is None

        self.submit(Task(member.id, add, done, lambda: self.reserve.append(victim)))
        return member

    def start_new(self) -> SimMember:
        """Start a node with an unused id, which waits to be added."""
        member = self._world.members[self.reserve.pop(0)]
        member.replace_disk(joins=True)
        self._begin(member)
        return member

    def _begin(self, member: SimMember) -> None:
        self._world.ids.append(member.id)
        self._world.note("new", member.id, f"disk {member.disk_id}")
        member.start()

    def promote(self, member: SimMember) -> None:
        """Make a learner a voter."""
        self.submit(Task(member.id, Promote(member.id), lambda now: _is_voter(now, member.id), ignore))

    def remove(self, node: str, then: Callable[[], None]) -> None:
        """Remove ``node`` from the cluster, then call ``then``."""
        self.submit(Task(node, Remove(node), lambda now: now.get(node) is None, then))

    def retire(self, node: str) -> None:
        """Shut down a node that was removed from the cluster, and make its id available for a new node."""
        world = self._world
        world.ids.remove(node)
        self.reserve.append(node)
        world.shut_down(world.members[node])

    def wipe(self, member: SimMember) -> None:
        """Restart a node with an empty disk under its old id, without telling the cluster."""
        self._world.shut_down(member)
        member.replace_disk(joins=False)
        member.wiped = True
        self._world.plan_restart(member, 0.3)  # no effect if the node had crashed and a restart is already planned

    def rejoin(self, member: SimMember) -> None:
        """Restart a removed node with an empty disk, and add it as a new member."""
        self._world.shut_down(member)
        member.replace_disk(joins=True)
        member.start()
        add = Add(member.id, member.address)
        self.submit(Task(member.id, add, lambda now: _is_voter(now, member.id), ignore))

    # -- cluster health
    def steady_voters(self) -> list[str]:
        """Return the ids of the voters if it is safe to destroy one of them, and otherwise an empty list.

        It is safe if the cluster is healthy, has enough voters, and has no membership change in progress.
        """
        leader = self._world.leader()
        if leader is None or self.tasks:
            return []
        members = self._world.members
        for member in (members[node] for node in self._world.ids):
            if not member.up or member.corrupted or member.replica.core.halted:
                return []
            if not _knows_all(member.replica.membership.latest, members):
                return []
        voters = list(leader.replica.core.voters)
        return voters if len(voters) >= VOTERS_MIN and not leader.replica.membership.busy else []

    @property
    def settled(self) -> bool:
        """Whether no membership change is pending, and the leader's applied configuration lists exactly the nodes in
        use, each with its current address and disk id.
        """
        leader = self._world.leader()
        if self.tasks or leader is None:
            return False
        members = self._world.members
        applied = leader.replica.membership.applied
        return sorted(applied.ids) == sorted(self._world.ids) and all(
            members[member.node_id].address == member.address and members[member.node_id].disk_id == member.disk
            for member in applied.members
        )


def _is_up_to_date(leader: SimMember) -> bool:
    """Return whether the leader has applied an entry of its own term, and so knows the commit index (Raft 5.4.2)."""
    core = leader.replica.core
    return core.log.term_at(core.applied) == core.term


def _knows_all(configuration: Configuration, members: dict[str, SimMember]) -> bool:
    return all(member.disk == members[member.node_id].disk_id for member in configuration.members)


def _is_voter(configuration: Configuration, node: str) -> bool:
    member = configuration.get(node)
    return member is not None and member.voter
