"""The cluster topology advertised to clients: the members, and the hash slots that each one serves.

In an unsharded cluster, all slots belong to one Raft group, and any member can serve any key (a follower forwards to
the leader). The slot map is therefore chosen to suit clients. By default the leader owns every slot and the other
members are replicas. Cluster clients then connect straight to the leader, and a scan over all masters sees each key
once. A node that cannot reach a leader advertises itself as the master, and holds requests until there is a leader. The
exception is ``redirect = moved``, where followers accept no writes.

With ``cluster_masters = all``, each voter is a master with an equal, contiguous slot range, and clients spread their
connections across the voters. The slots of an unreachable member are immediately reassigned to the rest.

Two nodes may briefly advertise different maps. That is harmless, because no member rejects a key for its slot. Learners
own no slots because they may lag. A node that has halted or is not a member owns no slots either, so its clients must
get the map from another node.

In a sharded cluster, each shard has one master, whatever ``cluster_masters`` says: its leader, or another member while
the leader is unknown. Every slot is always listed, because clients reject a map with gaps.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, replace
from hashlib import sha1

from raftkv.config import Settings
from raftkv.machine.shards.slot_map import SlotRange
from raftkv.server.commands.common import host_port
from raftkv.server.context import Node
from raftkv.server.shards import MemberView
from raftkv.store.slots import SLOTS


@dataclass(frozen=True, slots=True)
class Member:
    """A cluster member, possibly this node, as seen from this node."""

    node_id: str
    cluster_name: str
    """The Redis Cluster node id: 40 hex digits derived from the raftkv node id."""
    address: str
    """The host:port for clients, or empty while unknown."""
    peer_address: str
    is_self: bool
    voter: bool
    """False for a learner, which clients are not directed to."""
    is_leader: bool
    reachable: bool
    """Whether the member is connected and its address is known. For this node, whether it is serving."""
    last_contact_s: float
    """Seconds since the last message from the member: 0 for this node, -1 if there was none."""
    offset: int
    """The highest log index that the member is known to have. 0 if unknown because this node is not the leader."""
    master: bool = False
    """Whether the member is advertised as a master rather than a replica."""
    slots: tuple[range, ...] = ()
    shard: int | None = None
    """The number of the member's shard, or None if the cluster is not sharded."""
    epoch: int = 0
    """The configuration epoch: the Raft term, or in a sharded cluster the highest epoch among the shard's slots."""

    @property
    def has_replicas(self) -> bool:
        """Whether the replicas of the Raft group are listed under this member."""
        return bool(self.slots) or (self.master and self.shard is not None)

    @property
    def host(self) -> str:
        """The host that clients connect to."""
        return host_port(self.address)[0]

    @property
    def port(self) -> int:
        """The port that clients connect to, or 0 while unknown."""
        return host_port(self.address)[1]


def cluster_name(node_id: str) -> str:
    """Derive the 40-digit Redis Cluster id of a node. It is the same on every node and across restarts."""
    return sha1(node_id.encode(), usedforsecurity=False).hexdigest()


def members(node: Node) -> list[Member]:
    """Return the members of this Raft group, sorted by node id and without slots. This node is always included, even if
    it is not in the Raft configuration.
    """
    status = node.replicator.status()
    own_address = node.client_address(status.node_id)
    found = [
        Member(
            node_id=status.node_id,
            cluster_name=cluster_name(status.node_id),
            address=own_address,
            peer_address=node.settings.peer_advertise,
            is_self=True,
            voter=status.voter,
            is_leader=status.role == "leader",
            reachable=bool(own_address) and status.is_member and not status.halted,
            last_contact_s=0.0,
            offset=status.applied_index,
        )
    ]
    for peer in status.peers.values():
        address = node.client_address(peer.node_id) or peer.client_address
        found.append(
            Member(
                node_id=peer.node_id,
                cluster_name=cluster_name(peer.node_id),
                address=address,
                peer_address=peer.peer_address,
                is_self=False,
                voter=peer.voter,
                is_leader=status.leader_id == peer.node_id,
                reachable=peer.connected and bool(address),
                last_contact_s=peer.last_contact_s,
                offset=peer.match_index,
            )
        )
    return sorted(found, key=lambda member: member.node_id)


def advertised(node: Node) -> list[Member]:
    """Return the members of all shards, each with the role and the hash slots that clients are told it has."""
    if node.machine.shards.number is not None:
        return _of_all_shards(node)
    found, term = members(node), node.replicator.status().term
    masters = _masters(found, node.settings)
    owners = [member.node_id for member in found if member.reachable and member.node_id in masters]
    shares = {
        owner: (range(at * SLOTS // len(owners), (at + 1) * SLOTS // len(owners)),) for at, owner in enumerate(owners)
    }
    return [
        replace(member, master=member.node_id in masters, slots=shares.get(member.node_id, ()), epoch=term)
        for member in found
    ]


def _masters(found: list[Member], settings: Settings) -> set[str]:
    masters = {
        member.node_id for member in found if member.is_leader or (member.voter and settings.cluster_masters == "all")
    }
    if settings.redirect == "forward" and not any(member.reachable for member in found if member.node_id in masters):
        voters = sorted(
            (member for member in found if member.reachable and member.voter), key=lambda member: not member.is_self
        )
        masters |= {member.node_id for member in voters[:1]}
    return masters


def _of_all_shards(node: Node) -> list[Member]:
    own = node.shards.number
    groups = {
        shard.number: [_of_another_shard(member, shard.leader) for member in shard.members if member.client_address]
        for shard in node.shards.shards()
    } | {own: members(node)}
    ranges: defaultdict[int, list[SlotRange]] = defaultdict(list)
    for item in node.shards.ranges():  # this shard stands in for one without a known address, and redirects later
        ranges[item.shard if groups.get(item.shard) else own].append(item)
    found: list[Member] = []
    for number, group in sorted(groups.items()):
        master = max(group, key=_fitness_as_master, default=None)
        slots = tuple(range(item.first, item.last + 1) for item in ranges[number])
        epoch = max((item.epoch for item in ranges[number]), default=0)
        found += [
            replace(member, master=member is master, slots=slots if member is master else (), shard=number, epoch=epoch)
            for member in group
        ]
    return found


def _of_another_shard(member: MemberView, leader_id: str) -> Member:
    return Member(
        node_id=member.node_id,
        cluster_name=cluster_name(member.node_id),
        address=member.client_address,
        peer_address=member.peer_address,
        is_self=False,
        voter=member.voter,
        is_leader=member.node_id == leader_id,
        reachable=member.reachable,
        last_contact_s=-1.0,
        offset=0,
    )


def _fitness_as_master(member: Member) -> tuple[bool, ...]:
    return bool(member.address), member.reachable, member.is_leader, member.voter, member.is_self


def is_cluster_node(node: Node) -> bool:
    """Return whether the node presents itself as part of a Redis Cluster. A shard always does, because it redirects."""
    return node.settings.cluster_enabled or node.machine.shards.number is not None


def leader(found: list[Member]) -> Member | None:
    """Return the leader among the members, or None if this node knows no leader."""
    return next((member for member in found if member.is_leader), None)
