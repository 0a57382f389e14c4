"""Exposes the node's metrics in the Prometheus format.

:data:`METRICS` declares each metric once, with a function that reads it at scrape time. A test checks
``docs/reference/metrics.md`` against it.
"""

from __future__ import annotations

import platform
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Literal, TypeAlias

from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.metrics_core import Metric as Family
from prometheus_client.registry import Collector

from raftkv import __version__
from raftkv.replicator import PeerStatus, ReplicationStatus
from raftkv.server.context import Node, databases_of
from raftkv.server.disk import ArchiveState
from raftkv.server.telemetry import Histogram, Metrics, internal_errors, logs
from raftkv.versions import LATEST

if TYPE_CHECKING:
    from raftkv.eventual.replication import EventualReplicator


@dataclass(frozen=True, slots=True)
class Scrape:
    """The state that one scrape reads, captured when the scrape starts."""

    node: Node
    status: ReplicationStatus

    @property
    def metrics(self) -> Metrics:
        """The node's own counters."""
        return self.node.metrics


Labels: TypeAlias = tuple[str, ...]
Value: TypeAlias = float | Histogram
Reader: TypeAlias = Callable[[Scrape], Iterable[tuple[Labels, Value]]]


@dataclass(frozen=True, slots=True)
class Metric:
    """The declaration of a metric: its name, type, help text and reader."""

    name: str
    kind: Literal["counter", "gauge", "histogram"]
    meaning: str
    read: Reader
    labels: Labels = ()


def _unlabeled(read: Callable[[Scrape], Value]) -> Reader:
    """Return a reader for a metric without labels."""
    return lambda scrape: [((), read(scrape))]


def _outcomes(scrape: Scrape) -> Iterator[tuple[Labels, Value]]:
    for stat in scrape.metrics.commands:
        yield (stat.name, "ok"), stat.calls - stat.errors
        yield (stat.name, "error"), stat.errors
        yield (stat.name, "rejected"), stat.rejected


def _peers(read: Callable[[PeerStatus], float]) -> Reader:
    return lambda scrape: [((peer,), read(status)) for peer, status in sorted(scrape.status.peers.items())]


def _databases(*, expiring: bool) -> Reader:
    def read(scrape: Scrape) -> Iterator[tuple[Labels, Value]]:
        for index, database in enumerate(databases_of(scrape.node)):
            if database.size or not index:
                yield (f"db{index}",), database.expires_count if expiring else database.size

    return read


def _connections() -> tuple[Metric, ...]:
    return (
        Metric(
            "raftkv_connected_clients", "gauge", "Open client connections.", _unlabeled(lambda s: len(s.node.clients))
        ),
        Metric(
            "raftkv_connections_received_total",
            "counter",
            "Client connections accepted or rejected.",
            _unlabeled(lambda s: s.node.clients.total_received),
        ),
        Metric(
            "raftkv_connections_rejected_total",
            "counter",
            "Client connections rejected because of maxclients.",
            _unlabeled(lambda s: s.node.clients.total_rejected),
        ),
        Metric(
            "raftkv_slow_readers_closed_total",
            "counter",
            "Clients disconnected because their unread replies exceeded client_output_buffer_limit.",
            _unlabeled(lambda s: s.metrics.slow_readers_closed),
        ),
        Metric(
            "raftkv_idle_clients_closed_total",
            "counter",
            "Clients disconnected by the idle timeout.",
            _unlabeled(lambda s: s.metrics.idle_clients_closed),
        ),
        Metric(
            "raftkv_protocol_errors_total",
            "counter",
            "Connections closed for invalid RESP.",
            _unlabeled(lambda s: s.metrics.protocol_errors),
        ),
        Metric(
            "raftkv_auth_failures_total",
            "counter",
            "Failed logins through AUTH or HELLO.",
            _unlabeled(lambda s: s.metrics.auth_failures),
        ),
        Metric(
            "raftkv_access_denied_total",
            "counter",
            "Commands denied by ACL rules.",
            _unlabeled(lambda s: s.metrics.access_denied),
        ),
        Metric(
            "raftkv_network_received_bytes_total",
            "counter",
            "Bytes received from clients.",
            _unlabeled(lambda s: s.metrics.bytes_in),
        ),
        Metric(
            "raftkv_network_sent_bytes_total",
            "counter",
            "Bytes sent to clients.",
            _unlabeled(lambda s: s.metrics.bytes_out),
        ),
    )


def _integrity() -> tuple[Metric, ...]:
    def event(name: str) -> Reader:
        return _unlabeled(lambda s: s.metrics.raft_events.get(name, 0))

    return (
        Metric(
            "raftkv_digest_verified_age_seconds",
            "gauge",
            "Time since this replica's digest last agreed with a majority, or since it started.",
            _unlabeled(lambda s: s.node.integrity.verified_age_s),
        ),
        Metric(
            "raftkv_digest_cpu_seconds",
            "gauge",
            "CPU time of the last full digest.",
            _unlabeled(lambda s: s.node.integrity.digest_cpu_s),
        ),
        Metric(
            "raftkv_digest_mismatches_total",
            "counter",
            "Comparisons in which this replica differed from the majority.",
            event("digests_diverged"),
        ),
        Metric(
            "raftkv_digest_conflict",
            "gauge",
            "1 while the voters' digests differ and none has a majority.",
            _unlabeled(lambda s: bool(s.node.integrity.unresolved)),
        ),
        Metric(
            "raftkv_state_repair_active",
            "gauge",
            "1 while this replica waits for a snapshot that replaces its state.",
            _unlabeled(lambda s: s.node.integrity.repairing),
        ),
        Metric("raftkv_state_repairs_total", "counter", "State repairs completed.", event("state_repairs_completed")),
        Metric(
            "raftkv_bad_values",
            "gauge",
            "Keys whose value cannot be digested or written to a snapshot.",
            _unlabeled(lambda s: len(s.node.integrity.bad_values)),
        ),
    )


def _tls() -> tuple[Metric, ...]:
    return (
        Metric(
            "raftkv_tls_expiry_timestamp_seconds",
            "gauge",
            "Earliest expiry of the certificates loaded from this setting's file.",
            lambda s: [((name,), end.timestamp()) for name, end in s.node.tls.expiry.items()],
            ("setting",),
        ),
        Metric(
            "raftkv_tls_files_refused",
            "gauge",
            "1 while changed TLS files are invalid and the previous ones remain in use.",
            _unlabeled(lambda s: bool(s.node.tls.reload_error)),
        ),
        Metric(
            "raftkv_tls_handshakes_failed_total",
            "counter",
            "Connections that sent plaintext or failed the TLS handshake.",
            lambda s: [((port,), count) for port, count in s.node.tls.refusals.items()],
            ("port",),
        ),
    )


def _commands() -> tuple[Metric, ...]:
    return (
        Metric(
            "raftkv_commands_total",
            "counter",
            "Commands by outcome: ok, error (ran and returned an error), rejected (did not run).",
            _outcomes,
            ("command", "outcome"),
        ),
        Metric(
            "raftkv_command_duration_seconds",
            "histogram",
            "Time from reading a command until its reply is ready, including replication.",
            lambda s: [((stat.name,), stat.latency) for stat in s.metrics.commands],
            ("command",),
        ),
        Metric(
            "raftkv_errors_total",
            "counter",
            "Error replies by error code.",
            lambda s: [((code,), count) for code, count in sorted(s.metrics.errors.items())],
            ("code",),
        ),
        Metric(
            "raftkv_commands_forwarded_total",
            "counter",
            "Commands that this follower forwarded to the leader.",
            _unlabeled(lambda s: s.metrics.commands_forwarded),
        ),
        Metric(
            "raftkv_commands_moved_total",
            "counter",
            "Commands redirected with MOVED.",
            _unlabeled(lambda s: s.metrics.commands_moved),
        ),
    )


def _keyspace() -> tuple[Metric, ...]:
    return (
        Metric(
            "raftkv_keys",
            "gauge",
            "Keys per database. Empty databases other than db0 are omitted.",
            _databases(expiring=False),
            ("db",),
        ),
        Metric("raftkv_keys_expiring", "gauge", "Keys that have an expiry.", _databases(expiring=True), ("db",)),
    )


def _raft() -> tuple[Metric, ...]:
    gauges = (
        ("term", "Current term.", lambda s: s.status.term),
        ("leader_known", "1 while this node knows a leader.", lambda s: bool(s.status.leader_id)),
        ("commit_index", "Highest index known to be committed.", lambda s: s.status.commit_index),
        ("applied_index", "Highest index applied to the keyspace.", lambda s: s.status.applied_index),
        ("last_index", "Highest index in the log.", lambda s: s.status.last_index),
        ("first_index", "Lowest index still in the log.", lambda s: s.status.first_index),
        ("durable_index", "Highest index on this node's disk.", lambda s: s.status.durable_index),
        ("snapshot_index", "Last index that the newest snapshot covers.", lambda s: s.status.snapshot_index),
        ("pending", "This node's proposals that are not yet applied.", lambda s: s.status.pending),
        ("voter", "1 while this node is a voting member.", lambda s: s.status.voter),
        ("voters", "Voting members of the cluster.", lambda s: s.status.voters),
        ("learners", "Non-voting members of the cluster.", lambda s: s.status.learners),
        (
            "configuration_index",
            "Log index of the latest configuration; 0: the initial configuration.",
            lambda s: s.status.configuration_index,
        ),
        ("changing", "1 while a membership change is uncommitted.", lambda s: s.status.changing),
        (
            "cluster_version",
            "The cluster version, as of this node's applied index.",
            lambda s: s.node.machine.cluster_version,
        ),
        ("supported_version", "The highest cluster version that this node supports.", lambda _: LATEST),
        ("repairing", "1 while this node is recovering from a damaged disk.", lambda s: bool(s.status.repairing)),
        (
            "apply_paused",
            "1 while this replica recovers from a failed apply or a diverged state.",
            lambda s: bool(s.status.apply_paused),
        ),
        ("halted", "1 when this replica has halted; /health gives the reason.", lambda s: bool(s.status.halted)),
    )
    return (
        Metric(
            "raftkv_raft_role",
            "gauge",
            "1 for this node's current role, 0 for the other roles.",
            lambda s: [((role,), s.status.role == role) for role in ("candidate", "follower", "leader")],
            ("role",),
        ),
        *(Metric(f"raftkv_raft_{name}", "gauge", meaning, _unlabeled(read)) for name, meaning, read in gauges),
        Metric(
            "raftkv_raft_leader_changes_total",
            "counter",
            "Leader changes seen by this node.",
            _unlabeled(lambda s: s.status.leader_changes),
        ),
        Metric(
            "raftkv_raft_elections_total",
            "counter",
            "Elections started by this node (pre-vote rounds).",
            _unlabeled(lambda s: s.metrics.raft_events.get("pre_votes", 0)),
        ),
        Metric(
            "raftkv_raft_events_total",
            "counter",
            "Times that each safety guard in the consensus layer was triggered.",
            lambda s: [((event,), count) for event, count in sorted(s.metrics.raft_events.items())],
            ("event",),
        ),
        Metric(
            "raftkv_raft_peer_connected",
            "gauge",
            "1 while the peer is connected.",
            _peers(lambda peer: peer.connected),
            ("peer",),
        ),
        Metric(
            "raftkv_raft_peer_supported_version",
            "gauge",
            "The highest cluster version that the peer supports; 0: unknown.",
            _peers(lambda peer: peer.version),
            ("peer",),
        ),
        Metric(
            "raftkv_raft_peer_match_index",
            "gauge",
            "Highest index known to be on the peer's disk; 0 unless leader.",
            _peers(lambda peer: peer.match_index),
            ("peer",),
        ),
        Metric(
            "raftkv_raft_peer_last_contact_seconds",
            "gauge",
            "Time since the peer's last message; -1: none yet.",
            _peers(lambda peer: peer.last_contact_s),
            ("peer",),
        ),
    )


def _replication() -> tuple[Metric, ...]:
    return (
        Metric(
            "raftkv_batch_commands",
            "histogram",
            "Commands per log entry proposed by this node.",
            _unlabeled(lambda s: s.metrics.batch_commands),
        ),
        Metric(
            "raftkv_batch_size_bytes",
            "histogram",
            "Bytes per log entry proposed by this node.",
            _unlabeled(lambda s: s.metrics.batch_bytes),
        ),
        Metric(
            "raftkv_apply_duration_seconds",
            "histogram",
            "Time to apply one log entry to the keyspace.",
            _unlabeled(lambda s: s.metrics.apply_seconds),
        ),
        Metric(
            "raftkv_fsync_duration_seconds",
            "histogram",
            "Time to fsync the log.",
            _unlabeled(lambda s: s.metrics.fsync_copy()),
        ),
        Metric(
            "raftkv_snapshot_duration_seconds",
            "histogram",
            "Time to write one snapshot.",
            _unlabeled(lambda s: s.metrics.snapshot_seconds),
        ),
        Metric(
            "raftkv_snapshot_size_bytes",
            "gauge",
            "Size of the newest snapshot that this process wrote.",
            _unlabeled(lambda s: s.metrics.snapshot_bytes_last),
        ),
        Metric(
            "raftkv_snapshots_failed_total",
            "counter",
            "Snapshots that could not be written.",
            _unlabeled(lambda s: s.metrics.snapshots_failed),
        ),
    )


def _archive() -> tuple[Metric, ...]:
    def read(value: Callable[[ArchiveState, Scrape], float]) -> Reader:
        def rows(scrape: Scrape) -> Iterable[tuple[Labels, Value]]:
            archiver = scrape.node.archiver
            return [] if archiver is None else [((), value(archiver.state, scrape))]

        return rows

    return (
        Metric(
            "raftkv_archive_working",
            "gauge",
            "0 if the last archive attempt failed. Archive metrics exist only with archive_dir.",
            read(lambda state, _: not state.error),
        ),
        Metric(
            "raftkv_archive_index",
            "gauge",
            "Last log index in a complete archive file.",
            read(lambda state, _: state.index),
        ),
        Metric(
            "raftkv_archive_lag_entries",
            "gauge",
            "Entries applied on this node but not yet archived.",
            read(lambda state, scrape: max(0, scrape.status.applied_index - state.index)),
        ),
        Metric(
            "raftkv_archive_lag_seconds",
            "gauge",
            "Age of the oldest entry that is not yet archived.",
            read(lambda state, scrape: state.lag_s(scrape.node.clock.monotonic())),
        ),
        Metric(
            "raftkv_archive_base_index",
            "gauge",
            "Log index of the archive's latest base snapshot.",
            read(lambda state, _: state.base_index),
        ),
        Metric(
            "raftkv_archive_written_bytes_total",
            "counter",
            "Bytes of entries written to the archive.",
            read(lambda state, _: state.written_bytes),
        ),
        Metric(
            "raftkv_archive_failures_total",
            "counter",
            "Failed archive attempts.",
            read(lambda state, _: state.failures),
        ),
        Metric(
            "raftkv_archive_gaps_total",
            "counter",
            "Gaps in the archive. Each starts a new run, and points in a gap cannot be restored.",
            read(lambda state, _: state.gaps),
        ),
    )


def _eventual() -> tuple[Metric, ...]:
    def read(value: Callable[[EventualReplicator], float]) -> Reader:
        def rows(scrape: Scrape) -> Iterable[tuple[Labels, Value]]:
            found = scrape.node.eventual
            return [] if found is None else [((), value(found.replicator))]

        return rows

    def behind(scrape: Scrape) -> Iterable[tuple[Labels, Value]]:
        found = scrape.node.eventual
        if found is None:
            return []
        peers, now_ms = found.replicator.peers, scrape.node.clock.wall_ms()
        return [((name,), max(now_ms - peer.clock_ms, 0) / 1000) for name, peer in peers.items() if peer.clock_ms]

    return (
        Metric(
            "raftkv_pending_replication",
            "gauge",
            "Operations waiting to be sent to peers. This and the following metrics exist only with eventual databases.",
            read(lambda exchange: sum(map(exchange.pending, exchange.peers.values()))),
        ),
        Metric(
            "raftkv_eventual_behind_seconds",
            "gauge",
            "Time since the point up to which this node has received all of the peer's operations.",
            behind,
            ("peer",),
        ),
        Metric(
            "raftkv_drain_operations_total",
            "counter",
            "Times that a member reconnected and was sent the operations it had missed.",
            read(lambda exchange: exchange.counters.drains),
        ),
        Metric(
            "raftkv_drain_skipped_total",
            "counter",
            "Times that a member was too far behind and got a full state transfer instead.",
            read(lambda exchange: exchange.counters.skipped),
        ),
        Metric(
            "raftkv_drain_entries_total",
            "counter",
            "Operations sent to members after they reconnected.",
            read(lambda exchange: exchange.counters.drained),
        ),
        Metric(
            "raftkv_eventual_repaired_total",
            "counter",
            "Parts of the data that anti-entropy found to differ and repaired.",
            read(lambda exchange: exchange.counters.repaired),
        ),
        Metric(
            "raftkv_eventual_retained_bytes",
            "gauge",
            "Estimated memory of tombstones, and of expired keys kept for absent members.",
            read(lambda exchange: exchange.retention.held_bytes),
        ),
        Metric(
            "raftkv_eventual_abandoned_members",
            "gauge",
            "Absent members for which tombstones and expired keys are no longer retained.",
            read(
                lambda exchange: sum(presence.stage == "abandoned" for presence in exchange.retention.members.values())
            ),
        ),
        Metric(
            "raftkv_eventual_ahead_total",
            "counter",
            "Operations deferred because their timestamp is too far in the future.",
            read(lambda exchange: exchange.counters.ahead),
        ),
        Metric(
            "raftkv_eventual_conflicts_total",
            "counter",
            "Values discarded by conflict resolution; see CRDT.CONFLICTS.",
            read(lambda exchange: exchange.store.conflicts.count),
        ),
    )


def _node() -> tuple[Metric, ...]:
    return (
        Metric(
            "raftkv_build_info",
            "gauge",
            "Always 1; the labels identify the build, node and cluster.",
            lambda s: [((__version__, platform.python_version(), s.status.node_id, s.status.cluster_id), 1.0)],
            ("version", "python", "node", "cluster"),
        ),
        Metric(
            "raftkv_log_lines_dropped_total",
            "counter",
            "Log lines dropped because standard error or the logfile was too slow.",
            _unlabeled(lambda _: logs.lines_dropped()),
        ),
        Metric(
            "raftkv_internal_errors_total",
            "counter",
            "Unexpected exceptions that the node survived. Each is a bug; the log has the traceback.",
            lambda _: [((where,), count) for where, count in internal_errors.counts.items()],
            ("where",),
        ),
        Metric(
            "raftkv_uptime_seconds",
            "gauge",
            "Time since this node started.",
            _unlabeled(lambda s: s.node.clock.monotonic() - s.node.started),
        ),
        Metric(
            "raftkv_recovery_seconds",
            "gauge",
            "Duration of each phase of the last startup: log (verify), snapshot (load), replay (apply the log, with the cluster).",
            lambda s: [((phase,), seconds) for phase, seconds in s.node.recovery.seconds.items()],
            ("phase",),
        ),
    )


def _disk() -> tuple[Metric, ...]:
    return (
        Metric(
            "raftkv_disk_free_bytes",
            "gauge",
            "Free space on the file system of the data directory.",
            _unlabeled(lambda s: s.node.disk.free_bytes),
        ),
        Metric(
            "raftkv_disk_size_bytes",
            "gauge",
            "Size of the data directory's file system.",
            _unlabeled(lambda s: s.node.disk.total_bytes),
        ),
        Metric(
            "raftkv_disk_reserve_bytes",
            "gauge",
            "Size of the reserve file; 0 while it is released.",
            _unlabeled(lambda s: s.node.disk.reserve_bytes),
        ),
        Metric(
            "raftkv_disk_slow_syncs_total",
            "counter",
            "Log fsyncs that took longer than disk_slow_ms.",
            _unlabeled(lambda s: s.node.disk.slow_syncs),
        ),
        Metric(
            "raftkv_disk_wait_seconds",
            "gauge",
            "How long pending log writes have been waiting to become durable.",
            _unlabeled(lambda s: s.node.disk.waits_s),
        ),
        Metric(
            "raftkv_alarm",
            "gauge",
            "1 for each active alarm. While any is active, commands that use space are rejected.",
            lambda s: [((alarm.node, alarm.kind), 1.0) for alarm in s.node.machine.alarms.active],
            ("member", "kind"),
        ),
    )


def _memory() -> tuple[Metric, ...]:
    return (
        Metric(
            "raftkv_memory_used_bytes",
            "gauge",
            "Memory used by the data; 0 if no memory limit or policy is set.",
            _unlabeled(lambda s: s.node.memory.used),
        ),
        Metric(
            "raftkv_memory_limit_bytes",
            "gauge",
            "The lowest maxmemory of all members, by policy; 0: none.",
            lambda s: [((s.node.memory.settings.maxmemory_policy,), s.node.memory.limit)],
            ("policy",),
        ),
        Metric(
            "raftkv_memory_available_bytes",
            "gauge",
            "Memory of the container or machine.",
            _unlabeled(lambda s: s.node.memory.available),
        ),
        Metric(
            "raftkv_memory_warning",
            "gauge",
            "1 while more than memory_warning_threshold of the limit is used.",
            _unlabeled(lambda s: s.node.memory.above_warning),
        ),
        Metric(
            "raftkv_memory_full",
            "gauge",
            "1 while commands that may use memory are rejected.",
            _unlabeled(lambda s: s.node.machine.memory.full),
        ),
        Metric(
            "raftkv_evicted_keys_total",
            "counter",
            "Keys evicted because of maxmemory.",
            _unlabeled(lambda s: s.node.machine.memory.evicted_keys),
        ),
    )


def _sharding() -> tuple[Metric, ...]:
    def metric(field: str, kind: Literal["counter", "gauge"], meaning: str) -> Metric:
        def read(scrape: Scrape) -> Iterable[tuple[Labels, Value]]:
            shards = scrape.node.shards
            return [((), getattr(shards.statistics(), field))] if shards.enabled else []

        return Metric(f"raftkv_shard_{field}{'_total' if kind == 'counter' else ''}", kind, meaning, read)

    return (
        metric("number", "gauge", "This node's shard. This and the following metrics exist only with sharding."),
        metric("count", "gauge", "Shards that are not retired."),
        metric("leaderless", "gauge", "Shards for which this node knows no leader."),
        metric("directory_revision", "gauge", "Revision of the list of shards in this shard's log."),
        metric("slots", "gauge", "Hash slots that this shard owns."),
        metric("rebalancing", "gauge", "1 during a rebalance."),
        metric("slots_remaining", "gauge", "Slots that this shard has yet to give away in this rebalance."),
        metric("move_errors", "gauge", "Problems that hold up this leader's moves; see RAFT.SHARDS STATUS."),
        metric("moves_committed", "counter", "Batches of slots that this node gave away as leader."),
        metric("moves_aborted", "counter", "Moves that this node aborted as leader. They are tried again."),
        metric("moved_slots", "counter", "Slots in the committed moves."),
        metric("moved_keys", "counter", "Keys in the committed moves."),
        metric("moved_bytes", "counter", "Bytes sent in the committed moves."),
        metric("frozen_seconds", "counter", "Time from freezing the slots to committing, summed over those moves."),
        metric("requests", "counter", "Requests sent to other nodes about shards."),
        metric("requests_failed", "counter", "Those requests that got no response."),
    )


METRICS: Final = (
    *_node(),
    *_connections(),
    *_tls(),
    *_commands(),
    *_keyspace(),
    *_memory(),
    *_raft(),
    *_replication(),
    *_integrity(),
    *_disk(),
    *_archive(),
    *_eventual(),
    *_sharding(),
)
"""All raftkv metrics, in the order of the documentation."""


class NodeCollector(Collector):
    """Reads a node's metrics on each Prometheus scrape."""

    def __init__(self, node: Node) -> None:
        self._node = node

    def collect(self) -> Iterator[Family]:
        """Yield a family for every metric, even one without samples, so dashboards see all names from the
        first scrape.
        """
        scrape = Scrape(self._node, self._node.replicator.status())
        for metric in METRICS:
            yield _family(metric, metric.read(scrape))


def _family(metric: Metric, samples: Iterable[tuple[Labels, Value]]) -> Family:
    if metric.kind == "histogram":
        histogram = HistogramMetricFamily(metric.name, metric.meaning, labels=metric.labels)
        for labels, value in samples:
            assert isinstance(value, Histogram)
            rows = [
                ("+Inf" if bound == float("inf") else repr(bound), float(seen)) for bound, seen in value.cumulative()
            ]
            histogram.add_metric(labels, rows, value.total)
        return histogram
    kind = CounterMetricFamily if metric.kind == "counter" else GaugeMetricFamily
    plain = kind(metric.name, metric.meaning, labels=metric.labels)
    for labels, value in samples:
        assert not isinstance(value, Histogram)
        plain.add_metric(labels, float(value))
    return plain


def make_registry(node: Node) -> CollectorRegistry:
    """Create a registry with this node's metrics and its process metrics (``process_...``)."""
    registry = CollectorRegistry()
    registry.register(NodeCollector(node))
    ProcessCollector(registry=registry)
    return registry


def metrics_text(node: Node) -> str:
    """Return one scrape in the Prometheus text format."""
    return generate_latest(make_registry(node)).decode()


def metrics_table() -> str:
    """Render the Markdown table of ``docs/reference/metrics.md``."""
    lines = ["| metric | type | labels | meaning |", "|---|---|---|---|"]
    for metric in METRICS:
        labels = " ".join(f"`{label}`" for label in metric.labels)
        lines.append(f"| `{metric.name}` | {metric.kind} | {labels} | {metric.meaning} |")
    return "\n".join(lines) + "\n"
