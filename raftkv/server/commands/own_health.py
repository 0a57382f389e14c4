"""Collects this node's inputs for :mod:`raftkv.health`, for every command, probe and metric that reports health."""

from __future__ import annotations

from typing import Any, Final

from raftkv.health import Health, Problem, Report, assess, find_problems
from raftkv.replicator import ReplicationStatus
from raftkv.server.commands.alarms import alarm_texts
from raftkv.server.commands.info import backup_fields
from raftkv.server.commands.membership import membership_fields
from raftkv.server.context import Node

HEALTH_CHECK_S: Final = 0.25
"""How often a node updates the problem that it reports to the other members."""


def own_problems(node: Node) -> list[Problem]:
    """Return this node's problems, the most serious first."""
    return find_problems(_fields(node))


def group_health(node: Node) -> Health:
    """Assess this node's Raft group without asking any member. The leader knows the most."""
    fields, membership = _fields(node), decoded(membership_fields(node))
    # A leader without a quorum steps down, so having one stands in for a read barrier.
    confirmed = bool(membership["leader_id"]) and not fields["digest_conflict"]
    return assess([Report(fields["node"], "", membership, fields, confirmed=confirmed)])


def decoded(reply: Any) -> Any:
    """Return a reply with text in the place of all bytes."""
    if isinstance(reply, dict):
        return {decoded(name): decoded(value) for name, value in reply.items()}
    if isinstance(reply, list):
        return [*map(decoded, reply)]
    return reply.decode(errors="backslashreplace") if isinstance(reply, bytes) else reply


def _fields(node: Node) -> dict[str, Any]:
    status = node.replicator.status()
    return {
        "node": status.node_id,
        "uptime_s": node.clock.monotonic() - node.started,
        "halted": status.halted,
        "apply_paused": status.apply_paused,
        "failed_index": status.failed_index,
        "waiting_for": status.waiting_for,
        "repairing": status.repairing,
        "data_loss": node.shards.data_loss,
        "lost_transactions": node.shards.enabled and node.shards.lost_transactions,
        "not_member": "" if status.is_member else _how_to_join(node, status),
        "digest_conflict": node.integrity.unresolved,
        "may_lack_entries": status.may_lack_entries,
        "election_waiting": status.election_waiting,
        "stalled": status.stalled,
        "commit_index": status.commit_index,
        "applied_index": status.applied_index,
        "alarms": alarm_texts(node),
        "incarnation_conflict": status.incarnation_conflict,
        "bootstrapping": status.bootstrapping,
        "memory_full": node.machine.memory.full,
        "bad_values": node.integrity.bad_values,
        "rdb_last_bgsave_status": "ok" if node.saves.last_ok else "err",
        "tls_error": node.tls.reload_error or _expired_certificates(node),
        "eventual_behind_s": _eventual_behind_s(node),
        "archive_file_s": node.settings.archive_file_s,
        **backup_fields(node, status),
    }


def _expired_certificates(node: Node) -> str:
    """Open connections outlive a certificate, so nothing else shows its end. A bundle may contain expired CAs."""
    return "; ".join(
        f"{name} expired at {end}"
        for name, end in node.tls.expiry.items()
        if not name.endswith("ca_cert_file") and 1000 * end.timestamp() <= node.clock.wall_ms()
    )


def _eventual_behind_s(node: Node) -> float:
    if node.eventual is None or not node.machine.eventual:
        return 0.0
    clocks = [peer.clock_ms for peer in node.eventual.replicator.peers.values() if peer.up and peer.clock_ms]
    return (node.clock.wall_ms() - min(clocks)) / 1000 if clocks else 0.0


def _how_to_join(node: Node, status: ReplicationStatus) -> str:
    add = f"raftkv cluster add {status.node_id} {node.settings.peer_advertise}"
    if status.place_taken:
        return (
            f"the data directory of {status.node_id} was wiped or replaced since it joined; run raftkv cluster remove "
            f"{status.node_id}, then {add}"
        )
    return f"this node is not a member yet; add it through any member: {add}"
