"""Simulates an operator's mistakes with data volumes (``--engine mistakes``).

The operator wipes any subset of the disks, starts new nodes at the addresses of stopped ones, brings the old nodes back,
and restores a cluster beside the old one. Several clusters may then exist, and none may have a quorum, so Raft's
invariants and progress are not checked. Two invariants remain. **No node overwrites the last copy of an acknowledged
write**; only the operator may destroy it. And **only a cluster that later, empty nodes founded may halt**.

The profile supplies the network, the snapshot interval and the duration. The seed decides whether the bootstrap needs
every founder, and when the nodes reach the cluster version that has incarnation IDs.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import Final, cast

from chaos.disk import Disk
from chaos.sim.checkers.invariants import InvariantChecker, Violation
from chaos.sim.cluster.member import SimMember
from chaos.sim.cluster.network import Endpoint
from chaos.sim.cluster.node import Node
from chaos.sim.cluster.progress import ProgressFile
from chaos.sim.cluster.scheduler import START_S
from chaos.sim.faults.basic import InjectedFault
from chaos.sim.faults.guards import GuardSwitch
from chaos.sim.profiles import Profile
from chaos.sim.simulation import WARM_UP_S, Result, run_checked
from chaos.sim.variants.forking import ForkingSimulation, StepChecker
from persistence.directory import DataDirectory
from raftkv.consensus.membership.incarnation import dated_disk_id
from raftkv.consensus.membership.manager import Membership
from raftkv.machine.machine import StateMachine
from raftkv.offline.points import RestoredState
from raftkv.offline.restore import INDEX_MIN, restore

WRITE_INTERVAL_S: Final = 0.1
FAULT_WEIGHTS: Final = {
    "wipe_disks": 3,
    "reuse_addresses": 3,
    "restore_beside": 1,
    "kill_leader": 2,
    "transfer": 16,
    "partition": 1,
}
DOWN_S_MAX: Final = 6.0

MISTAKE_GUARDS: Final = {
    "incarnation": GuardSwitch(
        "a cluster that wiped nodes founded overwrites a member of the old one",
        (Membership, "_is_foreign", lambda *_: False),
        (Membership, "revoke_handshake", lambda *_: None),
        # These rules for old copies also notice the unknown disks of another incarnation.
        (Membership, "outdated_voters", lambda _: ""),
        (Membership, "_is_later_than", lambda *_: False),
    ),
}


@dataclass(slots=True, eq=False)
class Volume:
    """A data volume, with the cluster id that its node is configured with."""

    disk: Disk
    disk_id: str
    cluster_id: str
    keys: set[bytes] = field(default_factory=set)
    """The writes that the volume held durably when it was last examined."""
    created_ms: int = 0
    """When the volume began empty; 0 for the first volumes."""
    is_restored: bool = False

    @property
    def announced_id(self) -> str:
        """The disk id as a server or a restore would have made it."""
        return self.disk_id if self.is_restored else dated_disk_id(self.disk_id, self.created_ms, joins=False)


class _HaltChecker(StepChecker):
    """Checks only for halts."""

    def after_step(self, member: Node) -> None:
        membership, halted = member.replica.membership, member.replica.core.halted
        later_disks = cast("_Host", member).world.later_disks
        if membership.superseded and any(item.disk in later_disks for item in membership.latest.members):
            return
        # Any other member of a founded cluster has no reason to halt here, unless it was sent another cluster's log.
        if halted and membership.ancestry.is_founded:
            raise Violation("halt", f"{member.id} stopped: {halted}")


class _Host(SimMember):
    """An address, at which the node of any volume can run."""

    world: MistakeSimulation
    volume: Volume

    @property
    def disk_id(self) -> str:
        return self.volume.announced_id

    def configure(self, directory: DataDirectory) -> None:
        world, membership = self.world, self.replica.membership
        membership.needs_all_founders = world.needs_all_founders
        membership.persist_refusal(directory)
        membership.new_incarnation = lambda: (
            self.rng.randbytes(16).hex() if self.scheduler.now >= world.upgrade_s else ""
        )

    def handshake(self, other: Endpoint) -> str:
        return super().handshake(other) if cast("_Host", other).cluster_id == self.cluster_id else "cluster id"

    def holds(self, key: bytes, index: int) -> bool:
        """Return whether the snapshot or the durable log holds the write of ``key``, proposed as entry ``index``."""
        if index <= self.replica.snapshots.index:
            return key in self.machine.keyspace.databases[0]
        return self.log.first_index <= index <= self.durable_index() and key in self.log.entry(index)[0]


class MistakeSimulation(ForkingSimulation):
    """Writes to every leader while the operator makes mistakes, and tracks the copies of each write."""

    def __init__(self, seed: int, profile: Profile, nodes: int, only_faults: frozenset[int] | None) -> None:
        self._hosts: list[_Host] = []
        super().__init__(seed, profile, nodes, only_faults)
        self.needs_all_founders = self.rng.choice((False, False, False, True))
        self.upgrade_s = START_S + self.rng.choice((0.0, 0.0, 2 * profile.storm_s * self.rng.random()))
        self._volumes = [host.volume for host in self._hosts]
        """All volumes that the operator has not destroyed, whether or not a node runs on them."""
        self.later_disks: set[str] = set()
        """The disk ids of the empty volumes that the operator has added."""
        self._proposed: dict[bytes, int] = {}

    def make_checks(self) -> InvariantChecker:
        return _HaltChecker()

    def make_member(self, node_id: str) -> SimMember:
        host = _Host(self, node_id, self.ids)
        host.volume = Volume(host.disk, host.key, host.cluster_id)
        self._hosts.append(host)
        return host

    def run(self) -> None:
        for host in self._hosts:
            host.start()
        self._step()
        self.scheduler.run_until(START_S + WARM_UP_S)
        self.begin_storm()
        self.scheduler.run_until(self.scheduler.now + self.profile.storm_s)
        self.heal()
        self.scheduler.run_until(self.scheduler.now + DOWN_S_MAX)

    # -- writes and their copies
    def _step(self) -> None:
        self.scheduler.after(WRITE_INTERVAL_S, self._step)
        self._check_copies()
        for host in self._hosts:
            if host.up and host.replica.core.is_leader:
                self._write(host)

    def _write(self, leader: _Host) -> None:
        key = b"write-%06d" % len(self._proposed)
        self._proposed[key] = leader.log.last_index + 1
        self.write_key(leader, key)

    def _check_copies(self) -> None:
        dropped: dict[bytes, str] = {}
        for host in self._hosts:
            if host.up and host.replica.core.applied >= host.replica.snapshots.index:
                held = {key for key, index in self._proposed.items() if host.holds(key, index)}
                dropped |= dict.fromkeys((host.volume.keys - held) & self._acknowledged, host.id)
                host.volume.keys = held
        for key, node_id in sorted(dropped.items()):
            if not any(key in volume.keys for volume in self._volumes):
                raise Violation("last copy overwritten", f"{node_id} dropped the acknowledged {key.decode()}")

    # -- mistakes
    def inject(self, kind: str, rng: Random) -> InjectedFault | None:
        mistakes: dict[str, Callable[[list[_Host], Random], bool]] = {
            "wipe_disks": self._wipe,
            "reuse_addresses": self._reuse,
            "restore_beside": self._restore,
        }
        if kind not in mistakes:
            return super().inject(kind, rng)
        self._check_copies()
        chosen = rng.sample(self._hosts, rng.choice((len(self.ids) // 2 + 1, rng.randint(1, len(self.ids)))))
        if not mistakes[kind](chosen, rng):
            return None
        for host in self._hosts:
            if host not in chosen and host.up and rng.choice((True, True, False)):  # so that it cannot object
                self.crash(host, power=False)
                self.plan_restart(host, DOWN_S_MAX * rng.random())
        ids = tuple(sorted(host.id for host in chosen))
        return InjectedFault(", ".join(ids), ids)

    def _wipe(self, hosts: list[_Host], _rng: Random) -> bool:
        for host in hosts:
            self._volumes.remove(host.volume)
            self._mount_empty(host, host.cluster_id)
        return True

    def _reuse(self, hosts: list[_Host], rng: Random, cluster_id: str = "") -> bool:
        """Start empty nodes at the addresses of ``hosts``. Each old node takes its address back later."""
        for host in hosts:
            self.scheduler.after(2 * DOWN_S_MAX * rng.random(), self._mount, host, host.volume)
            self._mount_empty(host, cluster_id or host.cluster_id)
        return True

    def _restore(self, hosts: list[_Host], rng: Random) -> bool:
        """Restore a backup of the leader at the addresses of ``hosts``, while the other old members remain."""
        source = self.leader()
        if source is None or (index := source.replica.core.applied) < INDEX_MIN:
            return False
        machine = StateMachine()
        machine.load(source.machine.dump())
        point = RestoredState("backup", source.cluster_id, index, source.log.term_at(index) or 0, machine)
        cluster_id, members = f"restored-{self.fault_number}", {host.id: host.address for host in hosts}
        self._reuse(hosts, rng, cluster_id)
        for host in hosts:
            host.volume.is_restored = True
            restore(
                point,
                "data",
                node_id=host.id,
                members=members,
                cluster_id=cluster_id,
                disk_id=host.key,
                files=host.disk,
            )
        return True

    def _mount_empty(self, host: _Host, cluster_id: str) -> None:
        self.shut_down(host)
        host.generation = self.fault_number  # disk ids stay unique, although older volumes come back
        host.replace_disk(joins=False)
        self._volumes.append(Volume(host.disk, host.key, cluster_id, created_ms=int(1000 * self.scheduler.now)))
        self.later_disks.add(self._volumes[-1].announced_id)
        self._mount(host, self._volumes[-1])

    def _mount(self, host: _Host, volume: Volume) -> None:
        self.shut_down(host)
        host.volume, host.disk, host.cluster_id = volume, volume.disk, volume.cluster_id
        host.key, host.progress = volume.disk_id, ProgressFile()
        self.plan_restart(host, 0.2)  # after the peers have noticed that their links broke


def simulate_mistakes(
    seed: int, profile: Profile, nodes: int = 3, only_faults: frozenset[int] | None = None, *, lines: int = 0
) -> Result:
    """Run one simulation of mistakes. The arguments are those of :func:`chaos.sim.simulation.simulate`."""
    chosen = Profile(
        profile.name,
        profile.summary,
        FAULT_WEIGHTS,
        schedule=profile.schedule,
        fault_gap_s=0.7,
        election_s=(0.4, 0.42),  # split votes make the logs of two clusters begin in different terms
        storm_s=profile.storm_s,
        latency_s=profile.latency_s,
        jitter_s=profile.jitter_s,
        loss=profile.loss,
        snapshot_entries=profile.snapshot_entries,
        clients=0,
    )
    return run_checked(lambda: MistakeSimulation(seed, chosen, nodes, only_faults), lines)
