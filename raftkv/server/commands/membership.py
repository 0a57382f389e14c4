"""RAFT.MEMBERS and related commands: list, add, remove and promote members, and transfer leadership.

Only the leader accepts changes. Other nodes reject them with CLUSTERDOWN (definitely not applied) and name the leader's
client address. A change is acknowledged once it is committed. If another change is in progress or a learner lags, the
leader rejects it with TRYAGAIN. Source: Raft thesis, chapter 4.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final

from raftkv.commands.registry import Argv, command
from raftkv.config.temporary import FORGETS
from raftkv.errors import CommandError, NodeStoppedError, NoLeaderError
from raftkv.protocol.replies import OK, Reply
from raftkv.replicator import Add, MembershipChange, PeerStatus, Promote, Remove, ReplicationStatus
from raftkv.server.client_state import completed, succeeded
from raftkv.server.commands.topology import Member, members
from raftkv.server.context import Node, ServerContext
from raftkv.util.setting_types import Members, is_wildcard, split_address
from raftkv.versions import LATEST

DRAIN_POLL_S: Final = 0.005
_membership_command = partial(command, group="raft", since="raftkv 0.1.0", scope="server")


# ---------------------------------------------------------------- queries
def _role_of(member: Member, status: ReplicationStatus) -> str:
    """Return the member's Raft role, or ``learner`` for a non-voting member."""
    if member.is_leader:
        return "leader"
    if not member.voter:
        return "learner" if status.is_member or not member.is_self else "none"
    return status.role if member.is_self else "follower"


def _lag(member: Member, status: ReplicationStatus) -> int:
    """Return how many entries the member is behind the leader, or -1 if this node is not the leader."""
    if status.role != "leader":
        return -1
    return 0 if member.is_self else status.last_index - member.offset


def _last_contact_ms(member: Member) -> int:
    return int(member.last_contact_s * 1000) if member.last_contact_s >= 0 else -1


def _round_trip_us(peer: PeerStatus) -> int:
    return round(peer.round_trip_s * 1e6) if peer.round_trip_s >= 0 else -1


@_membership_command(
    "RAFT.NODES",
    arity=1,
    flags="loading stale",
    summary="List the members as this node sees them. Only the leader knows match_index.",
    complexity="O(N) with N the number of members",
)
def raft_nodes(context: ServerContext, _argv: Argv) -> Reply:
    status = context.node.replicator.status()
    http = {peer.node_id: peer.http_address for peer in status.peers.values()}
    http[status.node_id] = context.node.settings.http_listen
    return [
        {
            b"node": member.node_id.encode(),
            b"cluster_name": member.cluster_name.encode(),
            b"role": _role_of(member, status).encode(),
            b"voter": int(member.voter),
            b"self": int(member.is_self),
            b"client_address": member.address.encode(),
            b"peer_address": member.peer_address.encode(),
            b"http_address": http.get(member.node_id, "").encode(),
            b"connected": int(member.is_self or member.reachable),
            b"match_index": status.durable_index if member.is_self else member.offset,
            b"last_contact_ms": _last_contact_ms(member),
        }
        for member in members(context.node)
    ]


@_membership_command(
    "RAFT.MEMBERS",
    arity=1,
    flags="loading stale",
    summary="Return the latest cluster configuration in this node's log, and each member's status. "
    "Only the leader knows match_index and lag (in entries).",
    complexity="O(N) with N the number of members",
)
def raft_members(context: ServerContext, _argv: Argv) -> Reply:
    return membership_fields(context.node)


def membership_fields(node: Node) -> dict[bytes, Reply]:
    """Return the reply to RAFT.MEMBERS."""
    status = node.replicator.status()
    return {
        b"cluster": status.cluster_id.encode(),
        b"leader_id": status.leader_id.encode(),
        b"term": status.term,
        b"configuration_index": status.configuration_index,
        b"changing": int(status.changing),
        b"members": [_member_fields(member, status) | _versions(member, status, node) for member in members(node)],
        b"broken_links": [" ".join(link).encode() for link in node.link_reports.broken()],
        b"heartbeat_ms": node.settings.heartbeat_ms,
        b"eventual_databases": list(node.machine.eventual),
        b"cluster_version": node.machine.cluster_version,
    } | ({} if node.machine.shards.number is None else {b"shard": node.machine.shards.number})


def _versions(member: Member, status: ReplicationStatus, node: Node) -> dict[bytes, Reply]:
    """Return the highest cluster version that the member's release supports, and its ``max_cluster_version`` setting,
    as reply fields.

    Both are 0 if the member has not connected since this node started.
    """
    if member.is_self:
        return {b"supported_version": LATEST, b"max_cluster_version": node.settings.max_cluster_version}
    peer = status.peers[member.node_id]
    return {b"supported_version": peer.version, b"max_cluster_version": peer.version_limit}


def _member_fields(member: Member, status: ReplicationStatus) -> dict[bytes, Reply]:
    state = status if member.is_self else status.peers[member.node_id]
    return {
        b"node": member.node_id.encode(),
        b"role": _role_of(member, status).encode(),
        b"voter": int(member.voter),
        b"peer_address": member.peer_address.encode(),
        b"client_address": member.address.encode(),
        b"connected": int(member.is_self or member.reachable),
        b"match_index": status.durable_index if member.is_self else member.offset,
        b"lag": _lag(member, status),
        b"last_contact_ms": _last_contact_ms(member),
        b"disk": state.disk.encode(),
        b"promote": int(state.promote),
        b"replaces": state.replaces.encode(),
        b"zone": state.zone.encode(),
        b"leader_priority": state.leader_priority,
        b"round_trip_us": 0 if member.is_self else _round_trip_us(status.peers[member.node_id]),
        b"problem": state.problem.encode(),
    }


# ---------------------------------------------------------------- changes
def require_leader(node: Node) -> None:
    """Raise an error that names the leader, unless this node is the leader."""
    status = node.replicator.status()
    if status.halted:
        raise NodeStoppedError(status.halted)
    if status.role == "leader":
        return
    if not status.leader_id and not status.is_member:
        raise NoLeaderError(f"{status.node_id} is not a member of the cluster yet; send this to a member")
    if not status.leader_id:
        raise NoLeaderError(f"{status.node_id} is not the leader, and no leader is known; try again")
    address = node.client_address(status.leader_id) or "an address that is not known yet"
    raise NoLeaderError(
        f"{status.node_id} is not the leader; the leader is {status.leader_id}, for clients at {address}"
    )


async def commit_change(context: ServerContext, change: MembershipChange) -> Reply:
    """Commit a membership change. This node must be the leader."""
    node = context.node
    require_leader(node)
    await completed(partial(node.replicator.change_membership, change))
    return OK


def _text(raw: bytes) -> str:
    return raw.decode("utf-8", "backslashreplace")[:128]


def read_members(given: str | dict[str, str]) -> dict[str, str]:
    """Validate node ids and peer addresses, given as for the setting ``peers``."""
    try:
        found = Members().read(given)
    except ValueError as error:
        raise CommandError(str(error)) from None
    for node_id, address in found.items():
        if is_wildcard(split_address(address)[0]):
            raise CommandError(
                f"no node can connect to {address}; use an address at which the other nodes can reach {node_id}"
            )
    return found


@_membership_command(
    "RAFT.ADD",
    arity=-3,
    flags="admin noscript",
    syntax="node host:port [LEARNER] [REPLACES member]",
    summary="Add a node that listens for peers at host:port. It joins as a learner and is promoted to voter once it has "
    "caught up, replacing member if given. With LEARNER it remains a learner until RAFT.PROMOTE.",
)
async def raft_add(context: ServerContext, argv: Argv) -> Reply:
    ((node_id, address),) = read_members({_text(argv[1]): _text(argv[2])}).items()
    promote, replaces = True, ""
    rest = argv[3:]
    while rest:
        match rest[0].upper(), rest[1:]:
            case b"LEARNER", rest:
                promote = False
            case b"REPLACES", [member, *rest]:
                replaces = _text(member)
            case _:
                raise CommandError("syntax error")
    if replaces and not promote:
        raise CommandError("LEARNER and REPLACES cannot be combined: a replacement must become a voter")
    if context.node.settings.in_memory:
        raise CommandError(f"this cluster cannot add a member: {FORGETS}")
    return await commit_change(context, Add(node_id, address, promote, replaces))


@_membership_command(
    "RAFT.REMOVE",
    arity=2,
    flags="admin noscript",
    syntax="member",
    summary="Remove a member permanently: it stops, and its data directory can never rejoin. A leader asked to remove "
    "itself transfers leadership and replies CLUSTERDOWN; retry at the new leader.",
)
async def raft_remove(context: ServerContext, argv: Argv) -> Reply:
    node = context.node
    while True:
        if node.replicator.status().role != "leader" or node.member_drain.is_drained(_text(argv[1])):
            break
        await asyncio.sleep(DRAIN_POLL_S)
    return await commit_change(context, Remove(_text(argv[1])))


@_membership_command(
    "RAFT.PROMOTE",
    arity=2,
    flags="admin noscript",
    syntax="member",
    summary="Promote a learner that has caught up to voter.",
)
async def raft_promote(context: ServerContext, argv: Argv) -> Reply:
    return await commit_change(context, Promote(_text(argv[1])))


@_membership_command(
    "RAFT.TRANSFER",
    arity=-1,
    flags="admin noscript",
    syntax="[member]",
    summary="Transfer leadership to the given voter, or to the healthy voter with the highest leader_priority and "
    "then the longest log. The new leader stays until the next election, whatever its priority.",
)
async def raft_transfer(context: ServerContext, argv: Argv) -> Reply:
    if len(argv) > 2:
        raise CommandError("wrong number of arguments for 'raft.transfer' command")
    replicator = context.node.replicator
    target = _text(argv[1]) if len(argv) == 2 else None
    status = replicator.status()
    if target is not None and target not in status.peers and target != status.node_id:
        known = ", ".join(sorted([status.node_id, *status.peers]))
        raise CommandError(f"No member with the id '{target}'; the members are: {known}")
    require_leader(context.node)
    await succeeded(partial(replicator.transfer_leadership, target))
    replicator.pin_leader()
    context.node.shards.pin_leader(replicator.status().leader_id)
    return OK
