"""INFO: this node's state, under Redis' field names where they exist, plus sections of raftkv's own, such as ``# Raft``.

A Redis field with no raftkv equivalent is omitted rather than given a made-up value. The output contains no secrets.
Source of the names: https://redis.io/docs/latest/commands/info/ (7.0).
"""

from __future__ import annotations

import platform
import sys
from collections.abc import Callable
from dataclasses import asdict
from random import Random
from typing import Final, TypeAlias

from raftkv import __version__, fast
from raftkv.commands.registry import Argv, command
from raftkv.indexes.search_index import SearchIndex
from raftkv.platform.polling import POLLING_API
from raftkv.protocol.replies import Reply
from raftkv.replicator import ReplicationStatus
from raftkv.revision import COMMIT
from raftkv.server.client_state import CHANNEL, PATTERN, SHARD, Client
from raftkv.server.commands.common import host_port, text
from raftkv.server.commands.persistence import last_save_s
from raftkv.server.commands.topology import cluster_name, is_cluster_node, leader, members
from raftkv.server.context import Node, ServerContext, database_names, databases_of, hot_keys
from raftkv.server.telemetry import CommandStatistics, human_bytes
from raftkv.store.extensions import extensions_of
from raftkv.store.index_builds import all_indexes
from raftkv.store.keyspace import Database, Keyspace
from raftkv.versions import LATEST, redis_modules, redis_version

Fields: TypeAlias = dict[str, object]

TTL_SAMPLE: Final = 100
"""The number of TTLs sampled to compute a database's ``avg_ttl``."""
_OS: Final = f"{platform.system()} {platform.release()} {platform.machine()}"
_LOSS: Final = {
    "always": "nothing",
    "everysec": "the last second of acknowledged writes if a majority loses power at once",
    "no": "acknowledged writes that the operating system had not written if a majority loses power at once",
}


def _server(node: Node, status: ReplicationStatus) -> Fields:
    uptime_s = int(node.clock.monotonic() - node.started)
    return {
        "redis_version": redis_version(node.machine.cluster_version),
        "raftkv_version": __version__,
        **({"raftkv_git_sha1": COMMIT} if COMMIT else {}),
        "redis_mode": "cluster" if is_cluster_node(node) else "standalone",
        "os": _OS,
        "arch_bits": sys.maxsize.bit_length() + 1,
        "multiplexing_api": POLLING_API,
        "python_version": platform.python_version(),
        "fast_path": fast.FORM,
        "process_id": node.process_usage().pid,
        "run_id": node.run_id,
        "named_databases": ",".join(f"{name}={number}" for name, number in database_names(node).items()),
        "tcp_port": host_port(node.client_address(status.node_id) or node.settings.listen)[1],
        "server_time_usec": node.clock.wall_ms() * 1000,
        "uptime_in_seconds": uptime_s,
        "uptime_in_days": uptime_s // 86_400,
        "executable": sys.executable,
        **({"availability_zone": status.zone} if status.zone else {}),
    }


def _clients(node: Node, _status: ReplicationStatus) -> Fields:
    buffers = [client.buffers() for client in node.clients]
    return {
        "connected_clients": node.clients.count,
        "maxclients": node.settings.maxclients,
        "client_recent_max_input_buffer": max((buffer[0] for buffer in buffers), default=0),
        "client_recent_max_output_buffer": max((buffer[1] for buffer in buffers), default=0),
        "blocked_clients": sum(client.blocked for client in node.clients),
        "tracking_clients": len(node.tracking.clients),
    }


def _memory(node: Node, _status: ReplicationStatus) -> Fields:
    """``used_memory`` is the value compared with ``maxmemory``, or the resident size while memory accounting is off."""
    usage, budget = node.process_usage(), node.memory
    budget.refresh(int(1000 * node.clock.monotonic()))
    used, peak = (budget.used, budget.peak) if budget.accounting_enabled else (usage.rss_bytes, usage.rss_peak_bytes)
    peak_percent = 100 * used / peak if peak else 0.0
    error = budget.function_error
    return {
        "used_memory": used,
        "used_memory_human": human_bytes(used),
        "used_memory_rss": usage.rss_bytes,
        "used_memory_rss_human": human_bytes(usage.rss_bytes),
        "used_memory_peak": peak,
        "used_memory_peak_human": human_bytes(peak),
        "used_memory_peak_perc": f"{peak_percent:.2f}%",
        "total_system_memory": usage.system_memory_bytes,
        "total_system_memory_human": human_bytes(usage.system_memory_bytes),
        "maxmemory": budget.limit,
        "maxmemory_human": human_bytes(budget.limit),
        "maxmemory_policy": budget.settings.maxmemory_policy,
        "eviction_function_failures": budget.function_failures,
        **({"eviction_fallback": budget.policy, "eviction_function_error": error} if error else {}),
        "memory_available": budget.available,
        "memory_warning": int(budget.above_warning),
        "memory_full": int(node.machine.memory.full),
        "mem_clients_normal": sum(sum(client.buffers()) for client in node.clients),
    }


def _search(node: Node, _status: ReplicationStatus) -> Fields:
    indexes = [index for _, index in all_indexes(node.machine.keyspace) if isinstance(index, SearchIndex)]
    return {
        "search_number_of_indexes": len(indexes),
        "search_number_of_active_indexes_indexing": sum(index.build is not None for index in indexes),
        "search_used_memory_indexes": sum(index.memory for index in indexes),
    }


def _extensions(node: Node, _status: ReplicationStatus) -> Fields:
    """A feature that is not in use has no fields."""
    return {
        f"{extension.name.decode()}_{field}": value
        for extension in extensions_of(node.machine.keyspace)
        for field, value in {"memory_bytes": extension.memory_bytes, **extension.info()}.items()
    }


def _tiering(node: Node, _status: ReplicationStatus) -> Fields:
    """A rate or latency is omitted until there is a read to compute it from."""
    node.memory.refresh(int(1000 * node.clock.monotonic()))
    stats = node.tier.stats()
    fields: Fields = {"tier_enabled": int(stats.enabled), "tier_state": stats.state}
    if stats.state == "off":
        return fields
    reads = node.tier.prefetcher
    fields |= {
        "tier_hot_keys": hot_keys(node),
        "tier_hot_bytes": stats.hot_bytes,
        "tier_cold_keys": stats.cold_keys,
        "tier_cold_bytes": stats.cold_bytes,
        "tier_pinned_bytes": stats.pinned_bytes,
        "tier_engine_memory_bytes": stats.engine_memory_bytes,
        "tier_disk_bytes": stats.disk_bytes,
        "tier_values_read": stats.reads,
        "tier_values_written": stats.writes,
        "tier_apply_waits": reads.apply_waits,
        "tier_write_stalls": stats.write_stalls,
        "tier_write_errors": stats.write_errors,
        "tier_hits": reads.hits,
        "tier_misses": reads.misses,
    }
    if lookups := reads.hits + reads.misses:
        fields["tier_hit_rate"] = f"{reads.hits / lookups:.4f}"
    if batches := reads.latency.count:
        fields["tier_read_mean_usec"] = round(1e6 * reads.latency.total / batches)
        fields["tier_read_p99_usec"] = round(1e6 * reads.latency.quantile(0.99))
    return fields


def _persistence(node: Node, status: ReplicationStatus) -> Fields:
    """The AOF fields describe the log and the RDB fields describe snapshots. From ``fsync_policy`` on, the fields are
    raftkv's own.

    A single job writes a snapshot and compacts the log, so it is reported under both the save and rewrite fields.
    """
    saves, disk = node.saves, node.replicator.disk()
    in_progress, current_s = node.saves.in_progress, int(status.saving_s)
    outcome = "ok" if saves.last_ok else "err"
    return {
        "loading": int(not node.recovery.finished and status.applied_index < status.commit_index),
        "async_loading": 0,
        "rdb_changes_since_last_save": max(0, status.applied_index - status.snapshot_index),
        "rdb_bgsave_in_progress": int(in_progress == "save"),
        "rdb_last_save_time": last_save_s(node),
        "rdb_last_bgsave_status": outcome,
        "rdb_last_bgsave_time_sec": saves.last_seconds,
        "rdb_current_bgsave_time_sec": current_s if in_progress == "save" else -1,
        "rdb_saves": saves.count,
        "aof_enabled": 1,
        "aof_rewrite_in_progress": int(in_progress == "rewrite"),
        "aof_rewrite_scheduled": int(saves.scheduled == "rewrite"),
        "aof_last_rewrite_time_sec": saves.last_seconds,
        "aof_current_rewrite_time_sec": current_s if in_progress == "rewrite" else -1,
        "aof_last_bgrewrite_status": outcome,
        "aof_last_write_status": "err" if disk.log_failed else "ok",
        "aof_current_size": disk.log_bytes,
        "aof_base_size": saves.base_bytes,
        "aof_pending_rewrite": 0,
        "aof_pending_bio_fsync": int(disk.sync_pending),
        "fsync_policy": node.settings.fsync,
        "fsync_can_lose": _LOSS[node.settings.fsync],
        "log_first_index": status.first_index,
        "log_last_index": status.last_index,
        "log_durable_index": status.durable_index,
        "log_synced_index": status.synced_index,
        "log_segments": disk.log_segments,
        "log_torn_bytes": disk.torn_bytes,
        "recovery_seconds": f"{sum(node.recovery.seconds.values()):.3f}",
        "snapshot_index": status.snapshot_index,
        "snapshot_bytes": disk.snapshot_bytes,
        "snapshot_age_seconds": max(0, node.clock.wall_ms() // 1000 - saves.last_s) if saves.last_s else -1,
        "disk_free_bytes": node.disk.free_bytes,
        "disk_total_bytes": node.disk.total_bytes,
        "disk_reserve_bytes": node.disk.reserve_bytes,
        "disk_slow_syncs": node.disk.slow_syncs,
        "disk_wait_ms": round(1000 * node.disk.waits_s),
        "disk_alarms": ",".join(f"{alarm.node}:{alarm.kind}" for alarm in node.machine.alarms.active),
        **backup_fields(node, status),
    }


def backup_fields(node: Node, status: ReplicationStatus) -> Fields:
    """Return the fields about the archive and backups, which are also inputs of the node's health."""
    return {**_archive(node, status), **_restorable(node), **_scheduled_backups(node)}


def _scheduled_backups(node: Node) -> Fields:
    state = node.scheduled_backups
    if state is None:
        return {"backup_enabled": 0}
    return {
        "backup_enabled": 1,
        "backup_interval_seconds": node.settings.backup_interval_s,
        "backup_last_success_time": state.last_success_ms // 1000,
        "backup_age_seconds": max(0, node.clock.wall_ms() - state.last_success_ms) // 1000
        if state.last_success_ms
        else -1,
        "backup_error": state.error.replace("\r", " ").replace("\n", " "),
    }


def _restorable(node: Node) -> Fields:
    state, interval_s = node.restorable, node.settings.restore_test_interval_s
    if state is None:
        return {}
    test: Fields = {
        "restore_test_interval_seconds": interval_s,
        "restore_test_last_success_time": state.tested_ms // 1000,
        "restore_test_error": state.test_error.replace("\r", " ").replace("\n", " "),
    }
    return {
        "timeline": state.timeline,
        "restorable_first_time": state.first_s,
        "restorable_last_time": state.last_s,
        "restorable_error": state.error.replace("\r", " ").replace("\n", " "),
        "restore_test_enabled": int(interval_s > 0),
        **(test if interval_s else {}),
    }


def _archive(node: Node, status: ReplicationStatus) -> Fields:
    if node.archiver is None:
        return {"archive_enabled": 0}
    state = node.archiver.state
    return {
        "archive_enabled": 1,
        "archive_status": "err" if state.error else "ok",
        "archive_error": state.error.replace("\r", " ").replace("\n", " "),
        "archive_index": state.index,
        "archive_lag_entries": max(0, status.applied_index - state.index),
        "archive_lag_seconds": f"{state.lag_s(node.clock.monotonic()):.1f}",
        "archive_run": state.run,
        "archive_base_index": state.base_index,
        "archive_failures": state.failures,
        "archive_gaps": state.gaps,
    }


def _stats(node: Node, _status: ReplicationStatus) -> Fields:
    statistics = node.statistics()
    return {
        "total_connections_received": node.clients.total_received,
        "total_commands_processed": statistics.commands_processed,
        "instantaneous_ops_per_sec": round(statistics.ops_per_s),
        "total_net_input_bytes": statistics.net_input_bytes,
        "total_net_output_bytes": statistics.net_output_bytes,
        "instantaneous_input_kbps": f"{statistics.input_kbps:.2f}",
        "instantaneous_output_kbps": f"{statistics.output_kbps:.2f}",
        "rejected_connections": node.clients.total_rejected,
        "expired_keys": statistics.expired_keys,
        "evicted_keys": node.machine.memory.evicted_keys,
        "evicted_clients": node.metrics.evicted_clients,
        "keyspace_hits": statistics.keyspace_hits,
        "keyspace_misses": statistics.keyspace_misses,
        "pubsub_channels": len(node.pubsub.channels(CHANNEL)),
        "pubsub_patterns": len(node.pubsub.channels(PATTERN)),
        "pubsubshard_channels": len(node.pubsub.channels(SHARD)),
        "tracking_total_keys": node.tracking.keys,
        "tracking_total_items": node.tracking.items,
        "tracking_total_prefixes": node.tracking.prefixes,
        "total_error_replies": sum(statistics.errors.values()),
    }


def _replication(node: Node, status: ReplicationStatus) -> Fields:
    """Report the leader as the master and its peers as replicas. Offsets are Raft log indexes."""
    found = members(node)
    fields: Fields
    if status.role == "leader":
        replicas = [member for member in found if not member.is_self and member.reachable]
        fields = {"role": "master", "connected_slaves": len(replicas)}
        for at, member in enumerate(replicas):
            lag_s = max(0, int(member.last_contact_s))
            fields[f"slave{at}"] = (
                f"ip={member.host},port={member.port},state=online,offset={member.offset},lag={lag_s}"
            )
    else:
        head = leader(found)
        fields = {
            "role": "slave",
            "master_host": head.host if head else "",
            "master_port": head.port if head else 0,
            "master_link_status": "up" if head is not None and head.reachable else "down",
            "master_last_io_seconds_ago": int(head.last_contact_s) if head else -1,
            "master_sync_in_progress": 0,
            "slave_read_repl_offset": status.last_index,
            "slave_repl_offset": status.applied_index,
            "slave_priority": 100,
            "slave_read_only": 0,
            "connected_slaves": 0,
        }
    fields |= {
        "master_failover_state": "no-failover",
        "master_replid": cluster_name(status.cluster_id),
        "master_repl_offset": status.commit_index,
    }
    return fields | _redis_replicas(node)


def _redis_replicas(node: Node) -> Fields:
    """Return the INFO fields for the Redis servers that replicate from this node.

    An operator can safely switch clients over to those servers once none of them has data pending or unacknowledged.
    """
    fields: Fields = {}
    for at, stream in enumerate(node.replicas):
        host, replica = host_port(stream.client.address)[0], stream.client.replica
        fields[f"redis_replica{at}"] = (
            f"ip={host},port={replica.port if replica else 0},state={'online' if stream.online else 'copying'},"
            f"offset={stream.offset},taken={replica.offset if replica else 0},pending_keys={stream.pending}"
        )
    return {"redis_replicas": len(fields)} | fields


def _cpu(node: Node, _status: ReplicationStatus) -> Fields:
    usage = node.process_usage()
    return {"used_cpu_sys": f"{usage.cpu_system_s:.6f}", "used_cpu_user": f"{usage.cpu_user_s:.6f}"}


def _modules(node: Node, _status: ReplicationStatus) -> Fields:
    lines = [
        f"name={name},ver={version},api=1,filters=0,usedby=[],using=[],options=[]"
        for name, version in redis_modules(node.machine.cluster_version).items()
    ]
    return {"module": "\r\nmodule:".join(lines)} if lines else {}  # the one field that repeats


def _commandstats(node: Node, _status: ReplicationStatus) -> Fields:
    return {
        f"cmdstat_{name}": (
            f"calls={statistics.calls},usec={statistics.micros},usec_per_call={statistics.micros / statistics.calls if statistics.calls else 0:.2f},"
            f"rejected_calls={statistics.rejected},failed_calls={statistics.failed}"
        )
        for name, statistics in sorted(node.statistics().commands.items())
    }


def _errorstats(node: Node, _status: ReplicationStatus) -> Fields:
    return {f"errorstat_{code}": f"count={count}" for code, count in sorted(node.statistics().errors.items())}


def percentile_us(statistics: CommandStatistics, percent: float) -> int:
    """Return the upper bound, in microseconds, of the bucket that holds the percentile, or 0 if there were no calls."""
    wanted = statistics.calls * percent / 100
    return next((bound for bound, seen in statistics.histogram if seen >= wanted), 0)


def _latencystats(node: Node, _status: ReplicationStatus) -> Fields:
    return {
        f"latency_percentiles_usec_{name}": ",".join(
            f"p{percent:g}={percentile_us(statistics, percent):.3f}" for percent in (50, 99, 99.9)
        )
        for name, statistics in sorted(node.statistics().commands.items())
        if statistics.calls
    }


def _cluster(node: Node, _status: ReplicationStatus) -> Fields:
    return {"cluster_enabled": int(is_cluster_node(node))}


def _sharding(node: Node, _status: ReplicationStatus) -> Fields:
    figures = asdict(node.shards.statistics()) if node.shards.enabled else {}
    return {"sharding_enabled": int(node.shards.enabled)} | {f"shard_{name}": value for name, value in figures.items()}


def _mean_ttl_ms(database: Database, now_ms: int) -> int:
    keys = database.sample_expiring(TTL_SAMPLE, Random(0))  # noqa: S311 -- protects no secret
    ttls = [max(0, database.expiries[key] - now_ms) for key in keys]
    return sum(ttls) // len(ttls) if ttls else 0


def _keyspace(node: Node, _status: ReplicationStatus) -> Fields:
    keyspace: Keyspace = node.machine.keyspace
    now_ms = max(keyspace.now_ms, node.clock.wall_ms())
    return {
        f"db{index}": f"keys={keys},expires={database.expires_count},avg_ttl={_mean_ttl_ms(database, now_ms)}"
        for index, database in enumerate(databases_of(node))
        if (keys := database.size + len(database.quarantined))
    }


def _raft(node: Node, status: ReplicationStatus) -> Fields:
    leader_address = node.client_address(status.leader_id) if status.leader_id else ""
    return {
        "raft_node": status.node_id,
        "raft_cluster": status.cluster_id,
        "raft_role": status.role,
        "raft_leader": leader_address,
        "raft_leader_id": status.leader_id,
        "raft_term": status.term,
        "raft_commit_index": status.commit_index,
        "raft_applied_index": status.applied_index,
        "raft_last_index": status.last_index,
        "raft_first_index": status.first_index,
        "raft_durable_index": status.durable_index,
        "raft_snapshot_index": status.snapshot_index,
        "raft_pending": status.pending,
        "raft_leader_changes": status.leader_changes,
        "raft_members": status.voters + status.learners,
        "raft_voter": int(status.voter),
        "raft_voters": status.voters,
        "raft_learners": status.learners,
        "raft_configuration_index": status.configuration_index,
        "raft_changing": int(status.changing),
        "raft_cluster_version": node.machine.cluster_version,
        "raft_supported_version": LATEST,
        "raft_peer_versions": ",".join(f"{name}={peer.version}" for name, peer in status.peers.items()),
        "raft_connected_peers": sum(peer.connected for peer in status.peers.values()),
        "raft_repairing": status.repairing,
        "raft_state_repair": int(node.integrity.repairing),
        "raft_digest_conflict": node.integrity.unresolved,
        "raft_bad_values": "; ".join(node.integrity.bad_values),
        "raft_halted": status.halted.replace("\r", " ").replace("\n", " "),
        "eventual_databases": ",".join(map(str, node.machine.eventual)),
    }


SECTIONS: Final[dict[str, Callable[[Node, ReplicationStatus], Fields]]] = {
    "Server": _server,
    "Clients": _clients,
    "Memory": _memory,
    "Persistence": _persistence,
    "Stats": _stats,
    "Replication": _replication,
    "CPU": _cpu,
    "Modules": _modules,
    "Search": _search,
    "Commandstats": _commandstats,
    "Errorstats": _errorstats,
    "Latencystats": _latencystats,
    "Cluster": _cluster,
    "Keyspace": _keyspace,
    "Extensions": _extensions,
    "Tiering": _tiering,
    "Sharding": _sharding,
    "Raft": _raft,
}
"""Maps each section's title to the function that fills it, in reply order."""

_ONLY_ON_REQUEST: Final = frozenset({"Commandstats", "Latencystats"})
_OF_A_REPLICA: Final = ("master_host", "master_port", "master_link_", "master_last_io_", "master_sync_", "slave_")
"""The prefixes of the fields that only a replica has."""


def chosen_sections(words: list[bytes]) -> list[str]:
    """Return the section titles that INFO's arguments select. No arguments means ``default``; unknown names are
    ignored.
    """
    asked = {word.decode("utf-8", "replace").lower() for word in words} or {"default"}
    everything = bool(asked & {"all", "everything"})
    default = "default" in asked
    return [
        title
        for title in SECTIONS
        if everything or title.lower() in asked or (default and title not in _ONLY_ON_REQUEST)
    ]


def _as_standalone(fields: Fields, client: Client) -> Fields:
    """Return the fields of a section as the proxy port shows them."""
    port = host_port(client.local_address)[1]
    shown: Fields = {"redis_mode": "standalone", "tcp_port": port, "role": "master", "cluster_enabled": 0}
    return {name: shown.get(name, value) for name, value in fields.items() if not name.startswith(_OF_A_REPLICA)}


def render_info(node: Node, client: Client, titles: list[str]) -> str:
    """Render the given INFO sections as text."""
    status = node.replicator.status()
    parts = []
    for title in titles:
        fields = SECTIONS[title](node, status)
        if client.standalone:
            fields = _as_standalone(fields, client)
        parts.append(f"# {title}\r\n" + "".join(f"{name}:{value}\r\n" for name, value in fields.items()))
    return "\r\n".join(parts)


@command(
    "INFO",
    arity=-1,
    flags="loading stale dangerous",
    group="server",
    since="1.0.0",
    scope="server",
    syntax="[section [section ...]]",
    summary="Return this node's state and statistics.",
    complexity="O(N) with N the number of connections and commands",
)
def info(context: ServerContext, argv: Argv) -> Reply:
    return text(render_info(context.node, context.client, chosen_sections(argv[1:])))
