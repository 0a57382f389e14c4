"""The upgrade workload: members start with ``max_cluster_version`` 1 and restart with higher limits, one at a time.

The cluster version determines which commands and log formats may be used, and ``max_cluster_version`` is the highest
version that a member accepts. Writes go through the production proposer, which picks each entry's version and refuses
commands that need a higher one. The workload checks that:

* no member applies an entry above its own limit, and versions in the log never decrease;
* once any node has applied an entry of some version, no leader refuses a command as needing that version;
* the cluster reaches the latest version once every member allows it.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any, Final, cast

from chaos.sim.checkers.invariants import Violation
from chaos.sim.cluster.member import Environment, SimMember
from chaos.sim.cluster.network import Endpoint
from chaos.sim.cluster.node import Done
from chaos.sim.cluster.sim_cluster import SimCluster
from chaos.sim.workloads.sequential import SequentialClient
from raftkv.consensus.transport.links import PeerInfo
from raftkv.errors import CommandError, NoLeaderError, RaftKVError
from raftkv.machine.batch import PLAIN, Group, commands_in, encode_group, groups, header, tick_group
from raftkv.protocol.encoder import encode_command
from raftkv.replicator import Applied
from raftkv.server.client_state import PendingGroup, PendingRequest
from raftkv.server.writes import ClusterVersion, Proposer
from raftkv.versions import LATEST, V1, V2, V3

COMMANDS: Final = {V2: (b"SETBIT", b"bits", b"7", b"1"), V3: (b"JSON.SET", b"document", b"$", b"1")}
"""One command for each cluster version that introduced commands."""
UPGRADE_GAP_S: Final = 0.7
BYTES_MAX: Final = 1 << 30


class MixedMember(SimMember):
    """A simulated node in a rolling upgrade. Its ``max_cluster_version`` setting can be raised through ``next_limit``,
    which takes effect at the node's next start.
    """

    def __init__(self, world: Environment, node_id: str, peers: list[str]) -> None:
        super().__init__(world, node_id, peers)
        self.limit = self.next_limit = V1
        self.versions: ClusterVersion
        self._proposer: Proposer
        self._info: dict[str, PeerInfo] = {}

    def _boot(self) -> None:
        self.limit, self._info = self.next_limit, {}
        super()._boot()
        # Stands in for the node's transport, logger, metrics and accounting.
        node: Any = _Node(self, self._info)
        self.versions = ClusterVersion(node, self.machine, node)
        self._proposer = Proposer(
            node,
            self.machine,
            self.serving.time,
            node,
            partial(self.later, 0.0),
            call_later=self.later,
            round_trip_s=lambda: self.replica.core.quorum_round_trip_s,
            entry_bytes_max=BYTES_MAX,
            pending_bytes_max=BYTES_MAX,
            refused=_not_leading,
            account=node,
        )
        self._proposer.versions = self.versions
        self.replica.on_applied = self._check_entry

    def _check_entry(self, _seconds: float) -> None:
        machine = self.machine
        version = self.log.entries(machine.index, 1)[0][0][1]
        if version > self.limit:
            raise Violation("version too high", f"{self.id} allows {self.limit}; entry {machine.index} has {version}")
        if version < machine.cluster_version:
            raise Violation("version lost", f"entry {machine.index} has {version}, after {machine.cluster_version}")

    def handshake(self, other: Endpoint) -> str:
        self._info[other.id] = PeerInfo(version=LATEST, version_limit=cast("MixedMember", other).limit)
        return super().handshake(other)

    def keep_time(self) -> None:
        super().keep_time()
        self.versions.step(partial(self._submit, tick_group()))

    def propose(self, group: bytes, done: Done) -> None:
        (decoded,) = groups(header(0) + group)
        self.call(self._submit, decoded, self._track_request(done))

    def _propose_own(self, group: bytes) -> None:
        self.propose(group, lambda _result, _error: None)

    def _submit(self, group: Group, done: Applied) -> None:
        if self.replica.core.is_leader:
            self._proposer.add(PendingGroup(group, commands_in(group), 2, done))
        else:
            done(None, NoLeaderError("this node is not the leader"))


class _Node:
    """The parts of a server that :class:`ClusterVersion` and :class:`Proposer` need."""

    def __init__(self, member: MixedMember, info: dict[str, PeerInfo]) -> None:
        self._member = member
        self.me = SimpleNamespace(node_id=member.id, version=LATEST, version_limit=member.limit)
        self.links = SimpleNamespace(info=info, linked=self._linked, drop_older=_ignore)
        self.replica = member.replica
        self.propose = member.replica.propose
        self.read_barrier = member.read_barrier
        self.monotonic = member.monotonic
        self.info = self.observe_batch = _ignore

    @property
    def is_leader(self) -> bool:
        return self.replica.core.is_leader

    def _linked(self, peer: str) -> bool:
        links, me = self._member.world.network.links, self._member.id
        return links[me, peer].up or links[peer, me].up


def _ignore(*_args: object, **_fields: object) -> None:
    return None


def _not_leading(tickets: list[PendingRequest]) -> None:
    for ticket in tickets:
        ticket.fail(NoLeaderError("this node is not the leader"))


class Upgrader(SequentialClient):
    """Upgrades the members one by one, and keeps the run going until the cluster is at the latest version."""

    def next(self) -> None:
        world = self.world
        members = [cast("MixedMember", world.members[item]) for item in world.ids]
        self.busy = any(member.machine.cluster_version < LATEST for member in members)
        behind = [member for member in members if member.next_limit < LATEST]
        if behind:
            member = min(behind, key=lambda member: (member.next_limit, self.rng.random()))
            member.next_limit = self.rng.randint(member.next_limit + 1, LATEST) if world.storming else LATEST
            world.note("upgrade", member.id, f"max_cluster_version {member.next_limit}")
            world.plan_crash(member, 0.0)
        if self.busy:
            world.scheduler.after(UPGRADE_GAP_S * (0.5 + self.rng.random()), self.next)

    def start(self) -> None:
        self.busy = True
        self._when(lambda: self.world.storming or self.world.healed_s < self.world.scheduler.now)

    def _when(self, ready: Callable[[], bool]) -> None:
        if ready():
            self.next()
        else:
            self.world.scheduler.after(UPGRADE_GAP_S, self._when, ready)


class EarlyAdopter(SequentialClient):
    """A simulated client that sends commands which need a newer cluster version, whether or not the cluster has been
    upgraded that far.
    """

    def __init__(self, world: SimCluster, name: str) -> None:
        super().__init__(world, name)
        self._reached = V1

    def next(self) -> None:
        members = self.world.members_in_use()
        self._reached = max([self._reached, *(member.machine.cluster_version for member in members if member.up)])
        leader = self.world.leader()
        if leader is None:
            self.pause(0.01)
            return
        version = self.rng.choice(sorted(COMMANDS))
        group = encode_group(Group(PLAIN, 0, 1, encode_command(COMMANDS[version])))
        leader.propose(group, partial(self._on_reply, leader, leader.replica.core.term, version, self._reached))
        self.pause(0.03)

    def _on_reply(
        self, leader: SimMember, term: int, version: int, reached: int, _result: object, error: RaftKVError | None
    ) -> None:
        if isinstance(error, CommandError):
            self.world.guards["refused_for_version"] += 1
            # A leader that does not yet know that it was deposed may refuse, which is harmless.
            if version <= reached and term == max(self.world.checks.leaders):
                raise Violation("version forgotten", f"{leader.id} at version {reached}: {error.message}")
        elif error is None and version > min(cast("MixedMember", member).limit for member in leader.others.values()):
            raise Violation("version too high", f"{leader.id} ran a command of version {version}")


def upgrade_clients(world: SimCluster) -> list[SequentialClient]:
    """Return the simulated clients of the upgrade workload, or an empty list if this run does not simulate a rolling
    upgrade.
    """
    return [Upgrader(world, "upgrader"), EarlyAdopter(world, "early adopter")] if world.profile.mixed else []
