"""SENTINEL: lets Sentinel clients discover the leader by master name, on any member's client port.

Every voter acts as a Sentinel. The leader is the master for each name in MASTER_NAMES, and the other voters are its
replicas. A leader change is a failover, published on ``+switch-master``. Learners are omitted, because they may lag and
do not vote.

Formats: https://redis.io/docs/latest/operate/oss_and_stack/management/sentinel/ and redis-py, which reads ``flags``,
``ip``, ``port`` and ``num-other-sentinels`` and skips a master that is ``s_down`` or ``o_down``.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from raftkv.commands.registry import Argv, command
from raftkv.errors import CommandError
from raftkv.protocol.replies import NIL_ARRAY, Reply
from raftkv.server.client_state import CHANNEL
from raftkv.server.commands import topology
from raftkv.server.commands.common import declare_help, flat_text
from raftkv.server.commands.topology import Member, cluster_name, leader
from raftkv.server.context import Node, ServerContext
from raftkv.server.pubsub import PubSub
from raftkv.util.setting_types import split_address

MASTER_NAMES: Final = (b"raftkv", b"mymaster")
"""The master names that resolve to the leader: raftkv's own, and the one used in every Sentinel example."""

SENTINEL_USER: Final = "raftkv-sentinel"
"""The ACL user to whom ROLE reports a Sentinel.

redis-rs requires ROLE to return ``sentinel`` on its Sentinel connections and ``master`` on its data connections. Both go
to the same port and start with the same commands, so only their credentials can tell them apart.
"""
_sentinel_command = partial(command, flags="admin", group="sentinel", scope="server")


def sentinel_role() -> Reply:
    """Return the ROLE reply of a Sentinel, which lists the names of its masters."""
    return [b"sentinel", list(MASTER_NAMES)]


def members(node: Node) -> list[Member]:
    """Return the voters, which exclude this node if it is not one."""
    return [member for member in topology.members(node) if member.voter]


def _peer_count(found: list[Member]) -> int:
    return sum(not member.is_self for member in found)


def _require_known(name: bytes) -> None:
    if name not in MASTER_NAMES:
        raise CommandError("No such master with that name")


def _quorum(member_count: int) -> int:
    return member_count // 2 + 1


def _last_contact_ms(member: Member) -> int:
    """Return the milliseconds since the last contact with the member, or 0 for this node or if there was none."""
    return max(0, int(member.last_contact_s * 1000))


def _flags(kind: str, member: Member) -> str:
    """Return the Sentinel flags: ``kind`` alone, plus ``s_down`` and ``disconnected`` if the member is unreachable."""
    return kind if member.is_self or member.reachable else f"s_down,{kind},disconnected"


def _link_fields(member: Member) -> dict[str, object]:
    contact_ms = _last_contact_ms(member)
    return {
        "link-pending-commands": 0,
        "link-refcount": 1,
        "last-ping-sent": 0,
        "last-ok-ping-reply": contact_ms,
        "last-ping-reply": contact_ms,
    }


def _master_state(node: Node, name: bytes, found: list[Member]) -> Reply:
    head = leader(found)
    # With no leader, report the master as subjectively and objectively down, so that clients use no member as master.
    flags = _flags("master", head) if head is not None else "s_down,o_down,master"
    return flat_text(
        {
            "name": name.decode(),
            "ip": head.host if head else "",
            "port": head.port if head else 0,
            "runid": head.cluster_name if head else "",
            "flags": flags,
            **(_link_fields(head) if head else {}),
            "down-after-milliseconds": node.settings.election_timeout_ms,
            "info-refresh": _last_contact_ms(head) if head else 0,
            "role-reported": "master",
            "config-epoch": node.replicator.status().term,
            "num-slaves": sum(not member.is_leader for member in found),
            "num-other-sentinels": _peer_count(found),
            "quorum": _quorum(len(found)),
            "failover-timeout": node.settings.election_timeout_ms,
            "parallel-syncs": 1,
        }
    )


@_sentinel_command(
    "SENTINEL MASTERS",
    arity=2,
    since="2.8.4",
    summary="List the leader once under each master name.",
)
def sentinel_masters(context: ServerContext, _argv: Argv) -> Reply:
    found = members(context.node)
    return [_master_state(context.node, name, found) for name in MASTER_NAMES]


@_sentinel_command(
    "SENTINEL MASTER",
    arity=3,
    since="2.8.4",
    syntax="master-name",
    summary="Return the leader's state as a Sentinel master.",
)
def sentinel_master(context: ServerContext, argv: Argv) -> Reply:
    _require_known(argv[2])
    return _master_state(context.node, argv[2], members(context.node))


@_sentinel_command(
    "SENTINEL GET-MASTER-ADDR-BY-NAME",
    arity=3,
    since="2.8.4",
    syntax="master-name",
    summary="Return the leader's host and port, or nil if the leader or the name is unknown.",
)
def sentinel_get_master_addr_by_name(context: ServerContext, argv: Argv) -> Reply:
    head = leader(members(context.node))
    if argv[2] not in MASTER_NAMES or head is None or not head.address:
        return NIL_ARRAY
    return [head.host.encode(), str(head.port).encode()]


def _replica_state(member: Member, head: Member | None) -> Reply:
    return flat_text(
        {
            "name": member.address,
            "ip": member.host,
            "port": member.port,
            "runid": member.cluster_name,
            "flags": _flags("slave", member),
            **_link_fields(member),
            "info-refresh": _last_contact_ms(member),
            "role-reported": "slave",
            "master-link-down-time": 0,
            "master-link-status": "ok" if head else "err",
            "master-host": head.host if head else "?",
            "master-port": head.port if head else 0,
            "slave-priority": 100,
            "slave-repl-offset": member.offset,
            "replica-announced": 1,
        }
    )


def _replicas(context: ServerContext, argv: Argv) -> Reply:
    _require_known(argv[2])
    found = members(context.node)
    return [_replica_state(member, leader(found)) for member in found if not member.is_leader and member.address]


for _name, _since in (("REPLICAS", "5.0.0"), ("SLAVES", "2.8.4")):
    _sentinel_command(
        f"SENTINEL {_name}",
        arity=3,
        since=_since,
        syntax="master-name",
        summary="List the voters other than the leader.",
        complexity="O(N) with N the number of members",
    )(_replicas)


@_sentinel_command(
    "SENTINEL SENTINELS",
    arity=3,
    since="2.8.4",
    syntax="master-name",
    summary="List the other voters, each of which also acts as a Sentinel.",
    complexity="O(N) with N the number of members",
)
def sentinel_sentinels(context: ServerContext, argv: Argv) -> Reply:
    _require_known(argv[2])
    return [
        flat_text(
            {
                "name": member.cluster_name,
                "ip": member.host,
                "port": member.port,
                "runid": member.cluster_name,
                "flags": _flags("sentinel", member),
                **_link_fields(member),
                "last-hello-message": _last_contact_ms(member),
                "voted-leader": "?",
                "voted-leader-epoch": 0,
            }
        )
        for member in members(context.node)
        if not member.is_self and member.address
    ]


@_sentinel_command(
    "SENTINEL CKQUORUM",
    arity=3,
    since="3.0.0",
    syntax="master-name",
    summary="Check whether this node can reach a majority of the voters.",
)
def sentinel_ckquorum(context: ServerContext, argv: Argv) -> Reply:
    _require_known(argv[2])
    found = members(context.node)
    usable = sum(member.reachable for member in found)
    if usable < _quorum(len(found)):
        raise CommandError(
            f"{usable} usable Sentinels. Not enough available Sentinels to reach the majority and authorize a failover",
            code="NOQUORUM",
        )
    return f"OK {usable} usable Sentinels. Quorum and failover authorization can be reached"


@_sentinel_command(
    "SENTINEL MYID",
    arity=2,
    since="6.2.0",
    summary="Return this node's 40-digit hex id.",
)
def sentinel_myid(context: ServerContext, _argv: Argv) -> Reply:
    return cluster_name(context.node.replicator.status().node_id).encode()


def publish_switch_master(pubsub: PubSub, old: str, new: str) -> None:
    """Publish ``+switch-master`` to this node's subscribers. ``old`` and ``new`` are the leaders' host:port."""
    moved = " ".join(str(part) for address in (old, new) for part in split_address(address))
    for name in MASTER_NAMES:
        pubsub.deliver(CHANNEL, b"+switch-master", name + b" " + moved.encode())


declare_help("SENTINEL", "sentinel", "6.2.0")
