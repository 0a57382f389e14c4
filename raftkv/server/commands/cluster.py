"""CLUSTER, READONLY, READWRITE and ASKING, for Redis Cluster clients. ``topology.py`` explains the reported topology.

Formats: https://redis.io/docs/latest/commands/cluster-nodes/, cluster-slots, cluster-shards, cluster-info (7.0).
"""

from __future__ import annotations

from functools import partial

from raftkv.commands.args import parse_int
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.routing import THIS_SHARD
from raftkv.errors import CommandError
from raftkv.health import why_not_serving
from raftkv.protocol.replies import OK, Reply
from raftkv.server.commands.common import declare_help, host_port, text
from raftkv.server.commands.own_health import own_problems
from raftkv.server.commands.topology import Member, advertised, cluster_name
from raftkv.server.context import ServerContext
from raftkv.store.slots import SLOTS, key_slot

_cluster_command = partial(command, group="cluster", scope="server")


def _topology(context: ServerContext) -> list[Member]:
    """Return the members, and mark the client as cluster-aware: a client that fetches the slot map
    understands MOVED.
    """
    context.client.redirect = context.node.settings.redirect == "moved"
    return advertised(context.node)


@_cluster_command(
    "CLUSTER INFO",
    arity=2,
    flags="stale",
    since="3.0.0",
    summary="Return the cluster state, which is ok while this node can serve and knows a leader.",
)
def cluster_info(context: ServerContext, _argv: Argv) -> Reply:
    status = context.node.replicator.status()
    found = advertised(context.node)
    serving = bool(status.leader_id) and not why_not_serving(own_problems(context.node))
    own = next(member for member in found if member.is_self)
    led = {member.shard for member in found if member.is_leader and member.reachable} | {own.shard}
    assigned = sum(len(slots) for member in found for slots in member.slots)
    served = sum(len(slots) for member in found if serving and member.shard in led for slots in member.slots)
    fields = {
        "cluster_state": "ok" if serving else "fail",
        "cluster_slots_assigned": assigned,
        "cluster_slots_ok": served,
        "cluster_slots_pfail": 0,
        "cluster_slots_fail": assigned - served,
        "cluster_known_nodes": len(found),
        "cluster_size": sum(bool(member.slots) for member in found),
        "cluster_current_epoch": max(member.epoch for member in found),
        "cluster_my_epoch": own.epoch,
    }
    return text("".join(f"{name}:{value}\r\n" for name, value in fields.items()))


def _master_name(member: Member, found: list[Member]) -> str:
    return next((other.cluster_name for other in found if other.has_replicas and other.shard == member.shard), "-")


def _nodes_line(member: Member, context: ServerContext, master: str) -> str:
    flags = ("myself," if member.is_self else "") + ("master" if member.master else "slave")
    if not member.voter:
        flags += ",nofailover"
    if not member.reachable:
        flags += ",fail" if member.is_self else ",fail?"
    last_contact_ms = 0
    if not member.is_self and member.last_contact_s >= 0:
        last_contact_ms = context.node.clock.wall_ms() - int(member.last_contact_s * 1000)
    bus_port = host_port(member.peer_address)[1]
    link = "connected" if member.reachable or member.is_self else "disconnected"
    slots = "".join(f" {item[0]}-{item[-1]}" if len(item) > 1 else f" {item[0]}" for item in member.slots)
    return (
        f"{member.cluster_name} {member.host}:{member.port}@{bus_port} {flags} {'-' if member.master else master} "
        f"0 {last_contact_ms} {member.epoch} {link}{slots}\n"
    )


@_cluster_command(
    "CLUSTER NODES",
    arity=2,
    flags="stale",
    since="3.0.0",
    summary="List the members, one per line: id, address, role and slots.",
    complexity="O(N) with N the number of members",
)
def cluster_nodes(context: ServerContext, _argv: Argv) -> Reply:
    context.client.is_cluster_manager = True
    found = _topology(context)
    return text("".join(_nodes_line(member, context, _master_name(member, found)) for member in found))


def _followers_of(owner: Member, found: list[Member]) -> list[Member]:
    return [member for member in found if owner.has_replicas and member.shard == owner.shard and not member.master]


def _replicas_of(owner: Member, found: list[Member]) -> list[Member]:
    return [member for member in _followers_of(owner, found) if member.reachable and member.voter]


@_cluster_command(
    "CLUSTER SLOTS",
    arity=2,
    flags="stale",
    since="3.0.0",
    summary="List the slot ranges, each with the members that serve it, master first.",
    complexity="O(N) with N the number of members",
)
def cluster_slots(context: ServerContext, _argv: Argv) -> Reply:
    found = _topology(context)

    def node_entry(member: Member) -> list[Reply]:
        return [member.host.encode(), member.port, member.cluster_name.encode(), {}]

    entries: dict[int, Reply] = {}
    for owner in found:
        nodes = [*map(node_entry, (owner, *_replicas_of(owner, found)))] if owner.slots else []
        entries |= {item[0]: [item[0], item[-1], *nodes] for item in owner.slots}
    return [entries[first] for first in sorted(entries)]


def _shard_node(member: Member) -> Reply:
    return {
        b"id": member.cluster_name.encode(),
        b"port": member.port,
        b"ip": member.host.encode(),
        b"endpoint": member.host.encode(),
        b"role": b"master" if member.master else b"replica",
        b"replication-offset": member.offset,
        b"health": (b"online" if member.voter else b"loading")
        if member.reachable
        else b"fail",  # the Redis docs say "failed", but the server replies "fail"
    }


@_cluster_command(
    "CLUSTER SHARDS",
    arity=2,
    flags="stale",
    since="7.0.0",
    summary="List the shards, each with its slot ranges and members.",
    complexity="O(N) with N the number of members",
)
def cluster_shards(context: ServerContext, _argv: Argv) -> Reply:
    found = _topology(context)
    return [
        {
            b"slots": [slot for item in owner.slots for slot in (item[0], item[-1])],
            b"nodes": [_shard_node(member) for member in (owner, *_followers_of(owner, found))],
        }
        for owner in found
        if owner.master
    ]


@_cluster_command(
    "CLUSTER MYID",
    arity=2,
    flags="stale",
    since="3.0.0",
    summary="Return this node's 40-digit hex id, as shown in CLUSTER NODES.",
)
def cluster_myid(context: ServerContext, _argv: Argv) -> Reply:
    return cluster_name(context.node.replicator.status().node_id).encode()


@_cluster_command(
    "CLUSTER MYSHARDID",
    arity=2,
    flags="stale",
    since="7.2.0",
    summary="Return the 40-digit hex id of this node's shard.",
)
def cluster_myshardid(context: ServerContext, _argv: Argv) -> Reply:
    return cluster_name(f"shard {context.node.machine.shards.number or 0}").encode()


def _replicas(context: ServerContext, argv: Argv) -> Reply:
    found = advertised(context.node)
    asked = argv[2].decode("ascii", "replace").lower()
    owner = next((member for member in found if member.cluster_name == asked), None)
    if owner is None:
        raise CommandError(f"Unknown node {argv[2].decode('utf-8', 'replace')[:128]}")
    if not owner.master:
        raise CommandError("The specified node is not a master")
    lines = [_nodes_line(member, context, owner.cluster_name) for member in _replicas_of(owner, found)]
    return [line.rstrip("\n").encode() for line in lines]


for _name, _since in (("REPLICAS", "5.0.0"), ("SLAVES", "3.0.0")):
    _cluster_command(
        f"CLUSTER {_name}",
        arity=3,
        flags="admin stale",
        since=_since,
        syntax="node-id",
        summary="Return the CLUSTER NODES lines for the replicas of a master.",
        complexity="O(N) with N the number of members",
    )(_replicas)


@_cluster_command(
    "CLUSTER LINKS",
    arity=2,
    flags="stale",
    since="7.0.0",
    summary="List the Redis Cluster bus links. Always empty; RAFT.NODES shows the links between members.",
)
def cluster_links(_context: ServerContext, _argv: Argv) -> Reply:
    return []


# ---------------------------------------------------------------- keys and slots
@_cluster_command(
    "CLUSTER KEYSLOT",
    arity=3,
    flags="stale",
    since="3.0.0",
    syntax="key",
    summary="Return the hash slot of a key.",
    complexity="O(N) with N the length of the key",
)
def cluster_keyslot(_context: ServerContext, argv: Argv) -> Reply:
    return key_slot(argv[2])


@command(
    "CLUSTER COUNTKEYSINSLOT",
    arity=3,
    flags="readonly stale",
    group="cluster",
    since="3.0.0",
    syntax="slot",
    summary="Count the keys in a hash slot of the selected database.",
    complexity="O(N) with N the number of keys in the slot",
    routing=THIS_SHARD,
)
def cluster_countkeysinslot(context: Context, argv: Argv) -> Reply:
    slot = parse_int(argv[2])
    if not 0 <= slot < SLOTS:
        raise CommandError("Invalid slot")
    if (bucket := context.db.bucket(slot)).expiring:
        context.expect(100 * len(bucket))
    return context.db.count_in_slot(slot)


@command(
    "CLUSTER GETKEYSINSLOT",
    arity=4,
    flags="readonly stale",
    group="cluster",
    since="3.0.0",
    syntax="slot count",
    summary="List up to count keys in a hash slot of the selected database.",
    complexity="O(N) with N the number of keys in the slot",
    routing=THIS_SHARD,
)
def cluster_getkeysinslot(context: Context, argv: Argv) -> Reply:
    slot, count = parse_int(argv[2]), parse_int(argv[3])
    if not 0 <= slot < SLOTS or count < 0:
        raise CommandError("Invalid slot or number of keys")
    return context.db.keys_in_slot(slot, count)


# ---------------------------------------------------------------- connection state
@_cluster_command(
    "READONLY",
    arity=1,
    flags="loading stale fast",
    acl_categories="connection",
    since="3.0.0",
    summary="Let replicas serve this connection's reads. In raftkv, reads are linearizable on every member regardless.",
)
def readonly(context: ServerContext, _argv: Argv) -> Reply:
    context.client.readonly = True
    return OK


@_cluster_command(
    "READWRITE",
    arity=1,
    flags="loading stale fast",
    acl_categories="connection",
    since="3.0.0",
    summary="Undo READONLY.",
)
def readwrite(context: ServerContext, _argv: Argv) -> Reply:
    context.client.readonly = False
    return OK


@_cluster_command(
    "ASKING",
    arity=1,
    flags="fast",
    acl_categories="connection",
    since="3.0.0",
    summary="Announce a command that was redirected with ASK. Has no effect, because raftkv never replies ASK.",
)
def asking(context: ServerContext, _argv: Argv) -> Reply:
    context.client.asking = True
    return OK


declare_help("CLUSTER", "cluster", "5.0.0")
