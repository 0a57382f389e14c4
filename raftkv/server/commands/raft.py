"""RAFT.STATUS, RAFT.METRICS, RAFT.TOKEN and RAFT.SNAPSHOT: commands about this replica that Redis has no equivalent
for.

Membership commands are in :mod:`raftkv.server.commands.membership`. Indexes and terms are those of the Raft log
(Ongaro, Ousterhout 2014, figure 2).
"""

from __future__ import annotations

from functools import partial

from raftkv import fast
from raftkv.commands.registry import Argv, command
from raftkv.commands.routing import Route, Routing
from raftkv.errors import CommandError
from raftkv.machine.shards.state import ShardState
from raftkv.protocol.replies import Reply
from raftkv.protocol.tokens import format_token
from raftkv.rules import versioned
from raftkv.server.client_state import completed
from raftkv.server.commands.alarms import alarm_texts
from raftkv.server.commands.common import text
from raftkv.server.commands.own_health import own_problems
from raftkv.server.commands.replication import acknowledged_index
from raftkv.server.commands.topology import members
from raftkv.server.context import ServerContext
from raftkv.versions import LATEST

_raft_command = partial(command, group="raft", since="raftkv 0.1.0", scope="server")


@_raft_command(
    "RAFT.STATUS",
    arity=-1,
    flags="loading stale",
    syntax="[field ...]",
    summary="Return this replica's state, or only the named fields. The data digest (digest, digest_index) "
    "is computed only when named.",
    complexity="O(1); with the digest O(N) with N the number of keys in slots that changed since the last one",
)
def raft_status(context: ServerContext, argv: Argv) -> Reply:
    wanted = argv[1:]
    fields = _status_fields(context)
    if not {b"digest", b"digest_index"}.isdisjoint(wanted):  # takes 0.5 s per million keys, so only on request
        digest, fields[b"digest_index"] = context.node.machine.digest()
        fields[b"digest"] = digest.encode()
    unknown = next((name for name in wanted if name not in fields), None)
    if unknown is not None:
        raise CommandError(f"unknown field '{unknown.decode('utf-8', 'replace')[:64]}'")
    if b"client_addresses" in wanted and b"shard" in fields:  # or a client would take these for all the nodes
        wanted = [*wanted, b"shard", b"sharded_cluster", b"incarnation", b"pop_attempts"]
    return {name: fields[name] for name in wanted} if wanted else fields


@versioned
def _takes_pop_attempts(_version: int) -> bool:
    """Return whether a client may send RAFT.KEYSPACE FIRST and RETRY."""
    return True


def _shard_fields(shards: ShardState, version: int) -> dict[bytes, Reply]:
    """They stay if the cluster is unsharded again: clients refuse a node that has lost them, and keep their locks' counters."""
    identity: dict[bytes, Reply] = {b"shard": shards.directory_number, b"sharded_cluster": shards.directory.id.encode()}
    return identity | {b"pop_attempts": int(shards.number is not None and _takes_pop_attempts(version))}


def _status_fields(context: ServerContext) -> dict[bytes, Reply]:
    """Return all status fields except the digest, which is expensive."""
    node = context.node
    status, shards = node.replicator.status(), node.machine.shards
    role, leader, number = status.role, status.leader_id, shards.directory_number
    if node.eventual is not None and context.client.db in node.eventual:
        role, leader = "leader", status.node_id  # every node accepts writes for this database, so clients need not move
    return {
        b"node": status.node_id.encode(),
        b"cluster": status.cluster_id.encode(),
        **({} if number is None else _shard_fields(shards, node.machine.cluster_version)),
        b"role": role.encode(),
        b"leader": node.client_address(leader).encode() if leader else b"",
        b"leader_id": leader.encode(),
        b"term": status.term,
        b"commit_index": status.commit_index,
        b"applied_index": status.applied_index,
        b"last_index": status.last_index,
        b"last_term": status.last_term,
        b"first_index": status.first_index,
        b"durable_index": status.durable_index,
        b"synced_index": status.synced_index,
        b"snapshot_index": status.snapshot_index,
        b"pending": status.pending,
        b"leader_changes": status.leader_changes,
        b"members": status.voters + status.learners,
        b"voter": int(status.voter),
        b"voters": status.voters,
        b"learners": status.learners,
        b"configuration_index": status.configuration_index,
        b"changing": int(status.changing),
        b"cluster_version": node.machine.cluster_version,
        b"supported_version": LATEST,
        b"client_addresses": [member.address.encode() for member in members(node) if member.address],
        b"zone": status.zone.encode(),
        b"leader_priority": status.leader_priority,
        b"quorum_round_trip_us": round(status.quorum_round_trip_s * 1e6),
        b"zone_warning": status.zone_warning.encode(),
        b"leader_preference": status.leader_preference.encode(),
        b"autopilot_waiting": status.autopilot.waiting.encode(),
        b"problems": [str(problem).encode(errors="backslashreplace") for problem in own_problems(node)],
        b"alarms": [text.encode() for text in alarm_texts(node)],
        b"cut": [peer.encode() for peer in status.cut],
        b"halted": status.halted.encode(),
        b"apply_paused": status.apply_paused.encode(),
        b"failed_index": status.failed_index,
        b"waiting_for": [item.encode() for item in status.waiting_for],
        b"repairing": status.repairing.encode(),
        b"may_lack_entries": int(status.may_lack_entries),
        b"election_waiting": status.election_waiting.encode(),
        b"incarnation": status.incarnation.encode(),
        b"incarnation_conflict": status.incarnation_conflict.encode(),
        b"bootstrapping": status.bootstrapping.encode(),
        b"timeout_warning": status.timeout_warning.encode(),
        b"state_repair": int(node.integrity.repairing),
        b"digest_conflict": node.integrity.unresolved.encode(),
        b"bad_values": [value.encode() for value in node.integrity.bad_values],
        b"fast_path": fast.FORM.encode(),
        b"uptime_s": int(node.clock.monotonic() - node.started),
    }


@_raft_command(
    "RAFT.METRICS",
    arity=1,
    flags="loading stale",
    summary="Return this node's metrics in the Prometheus format of /metrics.",
    complexity="O(N) with N the number of metrics",
)
def raft_metrics(context: ServerContext, _argv: Argv) -> Reply:
    return text(context.node.metrics_text())


@_raft_command(
    "RAFT.TOKEN",
    arity=1,
    flags="noscript",
    summary="Return a token for READ AT LEAST on any node. It covers every reply this connection has received. "
    "It is a log index, or shard:index on a sharded cluster.",
    routing=Routing(Route.TOKEN),
)
async def raft_token(context: ServerContext, _argv: Argv) -> Reply:
    index, shard = await acknowledged_index(context.node), context.node.machine.shards.number
    return index if shard is None else format_token({shard: index})


@_raft_command(
    "RAFT.SNAPSHOT",
    arity=1,
    flags="admin noscript",
    summary="Write a snapshot of this node and return the log index that it covers.",
    complexity="O(N) with N the number of keys",
)
async def raft_snapshot(context: ServerContext, _argv: Argv) -> Reply:
    return await completed(context.node.saves.begin_snapshot)
