"""Simulates disks that go back in time (``--engine rollbacks``).

Copies of all disks are taken at random moments, as volume snapshots are. Each fault gives any subset of the nodes one of
their copies, while the other nodes keep running, restart or are cut off. Acknowledged writes can then be gone, so Raft's
invariants are not checked. After each fault, these must hold without an operator:

* **Progress**: the cluster commits again, and every node is a voter with the same state.
* **No needless loss**: every acknowledged write remains if a node that held them all stayed up and reachable.

With a profile that changes members, the copies are from before such changes (:class:`MembershipRollback`).
"""

from __future__ import annotations

from copy import deepcopy
from random import Random
from typing import Final

from chaos.disk import Disk
from chaos.sim.checkers.invariants import InvariantChecker, Violation
from chaos.sim.cluster.member import SimMember
from chaos.sim.cluster.node import Node
from chaos.sim.cluster.progress import ProgressFile
from chaos.sim.faults.basic import InjectedFault, cut_off
from chaos.sim.faults.nemesis import FAULTS
from chaos.sim.faults.operator import Task
from chaos.sim.profiles import Profile
from chaos.sim.simulation import SETTLED_POLL_S, Result, run_checked
from chaos.sim.variants.forking import ForkingSimulation, StepChecker
from persistence.directory import DataDirectory
from raftkv.consensus.appends import DIVERGED
from raftkv.replicator import Add

WRITE_INTERVAL_S: Final = 0.1
STORM_S_PER_ROLLBACK: Final = 3.0
AWAY_S: Final = 6.0
"""How long the other nodes may be away, which is enough for an election without them."""
RECOVERY_S: Final = 20.0
OTHER_FAULTS: Final = ("transfer", "isolate_leader", "isolate_follower", "break")
"""The faults between two copies, which give the copies different terms and uncommitted entries."""
CHANGES: Final = ("join", "remove", "replace", "learner")


class _HaltChecker(StepChecker):
    """Checks only for halts that a restart does not end."""

    def after_step(self, member: Node) -> None:
        if (halted := member.replica.core.halted) not in {"", DIVERGED} and not member.replica.membership.removed:
            raise Violation("halt", f"{member.id} stopped: {halted}")


class _Supervised(SimMember):
    """A node that exits when its log has diverged, as a real one does, and is then restarted."""

    world: RollbackSimulation

    def configure(self, directory: DataDirectory) -> None:
        def on_diverged() -> None:
            directory.record_divergence()
            self.world.guards["diverged_logs"] += 1
            self.world.plan_crash(self, 0.0)

        self.replica.appends.on_diverged = on_diverged


class RollbackSimulation(ForkingSimulation):
    """Alternates between copying the disks under load and returning to some of the copies."""

    def __init__(self, seed: int, profile: Profile, nodes: int, only_faults: frozenset[int] | None) -> None:
        super().__init__(seed, profile, nodes, only_faults)
        self._writes = 0

    def make_checks(self) -> InvariantChecker:
        return _HaltChecker()

    def make_member(self, node_id: str) -> SimMember:
        return _Supervised(self, node_id, self.ids)

    def run(self) -> None:
        for member in self.members.values():
            member.start()
        self._write()
        self._recover()
        for number in range(1, 2 + int(self.profile.storm_s / STORM_S_PER_ROLLBACK)):
            if self.only_faults is None or number in self.only_faults:
                self._inject_fault(number, "old_copies")
                self._wait(AWAY_S)
                self._recover()

    def _wait(self, seconds: float) -> None:
        self.scheduler.run_until(self.scheduler.now + seconds)

    def _write(self) -> None:
        self.scheduler.after(WRITE_INTERVAL_S, self._write)
        if self.draining or (leader := self.leader()) is None:
            return
        self._writes += 1
        key = b"write-%d" % self._writes
        self.write_key(leader, key)

    def inject(self, kind: str, rng: Random) -> InjectedFault | None:
        copies: list[dict[str, Disk]] = []
        for _ in range(rng.randint(1, 3)):
            super().inject(rng.choice(OTHER_FAULTS), rng)
            self._wait(1.5 * rng.random())
            copies.append({member.id: deepcopy(member.disk) for member in self.members.values()})
        self._wait(AWAY_S)
        self._recover()
        return self._go_back(kind, self.ids, copies, rng)

    def _go_back(self, kind: str, ids: list[str], copies: list[dict[str, Disk]], rng: Random) -> InjectedFault:
        """Restart some of the nodes ``ids`` on one of their copies."""
        chosen = sorted(rng.sample(ids, rng.randint(1, len(ids))))
        for member in map(self.members.__getitem__, chosen):
            if member.id in self.ids:
                self.crash(member, power=False)
            else:
                self.ids.append(member.id)  # it was removed after the copy
            member.disk, member.progress = rng.choice(copies)[member.id], ProgressFile()
            member.disk.power_cut()
            self.plan_restart(member, 0.2 + rng.random())
        others = [item for item in self.ids if item not in chosen]
        state = rng.choice(("running", "running", "cut off", "down"))
        if state == "cut off":
            cut_off(self, others, AWAY_S * rng.random())
        elif state == "down":
            for member in map(self.members.__getitem__, others):
                self.crash(member, power=False)
                self.plan_restart(member, AWAY_S * rng.random())
        if not others or state != "running":
            self._acknowledged.clear()
        return InjectedFault(f"{kind} of {', '.join(chosen)}; the others are {state}", tuple(chosen))

    def _recover(self) -> None:
        """Wait for a write and then for equal replicas, and check them. Raises Violation."""
        before, deadline = self.history.acknowledged, self.scheduler.now + RECOVERY_S
        while not (self.draining and self.is_settled()):
            if self.scheduler.now >= deadline:
                raise Violation("left behind" if self.draining else "no progress", self.describe_nodes())
            self.draining = self.history.acknowledged > before
            self._wait(SETTLED_POLL_S)
        self.check_final_state()
        self.draining = False

    def check_workloads(self, leader: SimMember) -> None:
        for key in sorted(self._acknowledged):
            self._require(key in leader.machine.keyspace.databases[0], "lost write", f"{key.decode()} is gone")


class MembershipRollback(RollbackSimulation):
    """Returns once to copies from before changes of members, also on nodes that were removed since.

    The cluster must commit again if any voter has a majority of its voters running. An operator then stops the nodes
    that the leader does not list and removes those that are gone. The rest must converge, and survive a failover.
    """

    def run(self) -> None:
        for node_id in self.ids:
            self.members[node_id].start()
        self._write()
        self._recover()
        self._inject_fault(1, "old_copies")
        self._wait(2 * AWAY_S)
        self._acknowledged.clear()  # either history may have won
        running = {node_id: self.members[node_id] for node_id in self.ids}
        before = self.history.acknowledged
        self._wait(1.0)
        if (leader := self.leader()) is None or self.history.acknowledged == before:
            disks = {it.disk_id for it in running.values()}
            self._require(
                not any(_has_majority(it, disks) for it in running.values()), "no progress", self.describe_nodes()
            )
            self.guards["quorum_lost"] += 1
            return
        listed = leader.replica.membership.latest.ids
        for node_id in running:
            if node_id not in listed:
                self.operator.retire(node_id)
        for node_id in listed:
            if node_id not in running:
                self.operator.remove(node_id, lambda: None)
        self._recover()
        self.plan_crash(self.leader() or leader, 0.0)
        self._wait(1.0)
        self._recover()

    def inject(self, kind: str, rng: Random) -> InjectedFault | None:
        self._change_members(rng.randint(0, 1), rng)
        copy = {node_id: deepcopy(self.members[node_id].disk) for node_id in self.ids}
        self._change_members(rng.randint(1, 3), rng)
        return self._go_back(kind, list(copy), [copy], rng)

    def _change_members(self, count: int, rng: Random) -> None:
        for change in rng.choices(CHANGES, k=count):
            if change == "learner":
                self._add_or_promote_learner()
            else:
                FAULTS[change](self, rng)
            self._recover()

    def _add_or_promote_learner(self) -> None:
        latest = self.members[self.ids[0]].replica.membership.latest
        if learner := next((it.node_id for it in latest.members if not it.voter), ""):
            self.operator.promote(self.members[learner])
        else:
            new = self.operator.start_new()
            add = Add(new.id, new.address, promote=False)
            self.operator.submit(Task(new.id, add, lambda now: new.id in now.ids, lambda: None))


def _has_majority(member: SimMember, disks: set[str]) -> bool:
    voters = [it.disk for it in member.replica.membership.latest.members if it.voter]
    return member.disk_id in voters and 2 * len(disks.intersection(voters)) > len(voters)


def simulate_rollbacks(
    seed: int, profile: Profile, nodes: int = 3, only_faults: frozenset[int] | None = None, *, lines: int = 0
) -> Result:
    """Run one simulation of old copies. The arguments are those of :func:`chaos.sim.simulation.simulate`. The profile
    supplies the duration, the snapshot interval and the sync policy.
    """
    chosen = Profile(
        profile.name,
        profile.summary,
        storm_s=profile.storm_s,
        everysec=profile.everysec,
        snapshot_entries=profile.snapshot_entries,
        retain_bytes=profile.retain_bytes,
        reserve=4 if profile.reserve else 0,  # one for each change, so that no id is used twice
        clients=0,
    )
    simulation = MembershipRollback if profile.reserve else RollbackSimulation
    return run_checked(lambda: simulation(seed, chosen, nodes, only_faults), lines)
