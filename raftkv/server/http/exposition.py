"""The node's metrics as Prometheus reads them.

:data:`METRICS` declares each metric once, with the function that reads it at the moment of a scrape; ``docs/metrics.md``
is compared with it by a test.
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
    from raftkv.eventual.exchange import Exchange


@dataclass(frozen=True, slots=True)
class Scrape:
    """What one scrape reads, taken at its beginning."""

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
    """One metric: how it is called, what it means, and how it is read."""

    name: str
    kind: Literal["counter", "gauge", "histogram"]
    meaning: str
    read: Reader
    labels: Labels = ()


def _one(read: Callable[[Scrape], Value]) -> Reader:
    """A reader for a metric without labels."""
    return lambda scrape: [((), read(scrape))]


def _outcomes(scrape: Scrape) -> Iterator[tuple[Labels, Value]]:
    for one in scrape.metrics.commands:
        yield (one.name, "ok"), one.calls - one.errors
        yield (one.name, "error"), one.errors
        yield (one.name, "rejected"), one.rejected


def _peers(read: Callable[[PeerStatus], float]) -> Reader:
    return lambda scrape: [((peer,), read(one)) for peer, one in sorted(scrape.status.peers.items())]


def _databases(*, expiring: bool) -> Reader:
    def read(scrape: Scrape) -> Iterator[tuple[Labels, Value]]:
        for index, database in enumerate(databases_of(scrape.node)):
            if database.size or not index:
                yield (f"db{index}",), database.expires_count if expiring else database.size

    return read


def _connections() -> tuple[Metric, ...]:
    return (
        Metric("raftkv_connected_clients", "gauge", "Client connections open now.", _one(lambda s: len(s.node.clients))),
        Metric("raftkv_connections_received_total", "counter", "Client connections accepted or turned away.",
               _one(lambda s: s.node.clients.total_received)),
        Metric("raftkv_connections_rejected_total", "counter", "Client connections turned away at maxclients.",
               _one(lambda s: s.node.clients.total_rejected)),
        Metric("raftkv_slow_readers_closed_total", "counter",
               "Clients closed because they left more replies unread than client_output_buffer_limit.",
               _one(lambda s: s.metrics.slow_readers_closed)),
        Metric("raftkv_idle_clients_closed_total", "counter", "Clients closed by timeout.",
               _one(lambda s: s.metrics.idle_clients_closed)),
        Metric("raftkv_protocol_errors_total", "counter", "Connections closed for bytes that are not RESP.",
               _one(lambda s: s.metrics.protocol_errors)),
        Metric("raftkv_auth_failures_total", "counter", "AUTH or HELLO with a wrong password.",
               _one(lambda s: s.metrics.auth_failures)),
        Metric("raftkv_access_denied_total", "counter", "Commands that their user may not run.",
               _one(lambda s: s.metrics.access_denied)),
        Metric("raftkv_network_received_bytes_total", "counter", "Bytes from clients.",
               _one(lambda s: s.metrics.bytes_in)),
        Metric("raftkv_network_sent_bytes_total", "counter", "Bytes to clients.",
               _one(lambda s: s.metrics.bytes_out)),
    )  # fmt: skip


def _integrity() -> tuple[Metric, ...]:
    def event(name: str) -> Reader:
        return _one(lambda s: s.metrics.raft_events.get(name, 0))

    return (
        Metric(
            "raftkv_digest_verified_age_seconds",
            "gauge",
            "Time since this replica's digest last agreed with a majority, or since its start.",
            _one(lambda s: s.node.integrity.verified_age_s),
        ),
        Metric(
            "raftkv_digest_cpu_seconds",
            "gauge",
            "Processor time that the last digest of all data took.",
            _one(lambda s: s.node.integrity.digest_cpu_s),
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
            _one(lambda s: bool(s.node.integrity.unresolved)),
        ),
        Metric(
            "raftkv_state_repair_active",
            "gauge",
            "1 while this replica waits for a snapshot that replaces its state.",
            _one(lambda s: s.node.integrity.repairing),
        ),
        Metric("raftkv_state_repairs_total", "counter", "State repairs completed.", event("state_repairs_completed")),
        Metric(
            "raftkv_bad_values",
            "gauge",
            "Keys whose value cannot be digested or written to a snapshot.",
            _one(lambda s: len(s.node.integrity.bad_values)),
        ),
    )


def _tls() -> tuple[Metric, ...]:
    return (
        Metric("raftkv_tls_expiry_timestamp_seconds", "gauge",
               "When the first certificate expires of those in use from the file that this setting names.",
               lambda s: [((name,), end.timestamp()) for name, end in s.node.tls.expiry.items()], ("setting",)),
        Metric("raftkv_tls_files_refused", "gauge", "1 while changed TLS files cannot be used, and the old ones serve.",
               _one(lambda s: bool(s.node.tls.trouble))),
        Metric("raftkv_tls_handshakes_failed_total", "counter", "Connections that came without TLS, or failed to begin it.",
               lambda s: [((port,), count) for port, count in s.node.tls.refusals.items()], ("port",)),
    )  # fmt: skip


def _commands() -> tuple[Metric, ...]:
    return (
        Metric("raftkv_commands_total", "counter",
               "Commands: ok, error (ran and answered an error), rejected (refused before they ran).",
               _outcomes, ("command", "outcome")),
        Metric("raftkv_command_duration_seconds", "histogram",
               "From the command read to its reply ready, replication included.",
               lambda s: [((one.name,), one.latency) for one in s.metrics.commands], ("command",)),
        Metric("raftkv_errors_total", "counter", "Error replies by their first word.",
               lambda s: [((code,), count) for code, count in sorted(s.metrics.errors.items())], ("code",)),
        Metric("raftkv_commands_forwarded_total", "counter", "Commands that this follower passed on to the leader.",
               _one(lambda s: s.metrics.commands_forwarded)),
        Metric("raftkv_commands_moved_total", "counter", "Commands answered with MOVED.",
               _one(lambda s: s.metrics.commands_moved)),
    )  # fmt: skip


def _keyspace() -> tuple[Metric, ...]:
    return (
        Metric("raftkv_keys", "gauge", "Keys (db0 always, other databases when they have any).",
               _databases(expiring=False), ("db",)),
        Metric("raftkv_keys_expiring", "gauge", "Keys that have an expiry.", _databases(expiring=True), ("db",)),
    )  # fmt: skip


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
        ("pending", "Proposals of this node that are not applied yet.", lambda s: s.status.pending),
        ("voter", "1 while this node is a voting member.", lambda s: s.status.voter),
        ("voters", "Voting members of the cluster.", lambda s: s.status.voters),
        ("learners", "Members that get the log and have no vote.", lambda s: s.status.learners),
        ("configuration_index", "Log entry of the newest configuration; 0: the first one.",
         lambda s: s.status.configuration_index),
        ("changing", "1 while a change of the members is not committed.", lambda s: s.status.changing),
        ("cluster_version", "The cluster version, as far as this node has applied the log.",
         lambda s: s.node.machine.cluster_version),
        ("supported_version", "The highest cluster version that this node supports.", lambda _: LATEST),
        ("repairing", "1 while a node whose disk was damaged is not yet again what it was.",
         lambda s: bool(s.status.repairing)),
        ("apply_paused", "1 while this replica recovers from a failed apply or a wrong state.",
         lambda s: bool(s.status.apply_paused)),
        ("halted", "1 when this replica stopped; /health says why.", lambda s: bool(s.status.halted)),
    )  # fmt: skip
    return (
        Metric("raftkv_raft_role", "gauge", "1 for the role that this node has, 0 for the others.",
               lambda s: [((role,), s.status.role == role) for role in ("candidate", "follower", "leader")], ("role",)),
        *(Metric(f"raftkv_raft_{name}", "gauge", meaning, _one(read)) for name, meaning, read in gauges),
        Metric("raftkv_raft_leader_changes_total", "counter", "Changes of the leader that this node saw.",
               _one(lambda s: s.status.leader_changes)),
        Metric("raftkv_raft_elections_total", "counter", "Elections that this node began (rounds of pre-votes).",
               _one(lambda s: s.metrics.raft_events.get("pre_votes", 0))),
        Metric("raftkv_raft_events_total", "counter", "How often each guard of the consensus layer had to act.",
               lambda s: [((event,), count) for event, count in sorted(s.metrics.raft_events.items())], ("event",)),
        Metric("raftkv_raft_peer_connected", "gauge", "1 while there is a link to the other member.",
               _peers(lambda peer: peer.connected), ("peer",)),
        Metric("raftkv_raft_peer_supported_version", "gauge", "The highest cluster version that the peer supports; 0: unknown.",
               _peers(lambda peer: peer.version), ("peer",)),
        Metric("raftkv_raft_peer_match_index", "gauge", "Highest index known to be on the peer's disk; 0 unless leader.",
               _peers(lambda peer: peer.match_index), ("peer",)),
        Metric("raftkv_raft_peer_last_contact_seconds", "gauge", "Since the peer's last message; -1: none yet.",
               _peers(lambda peer: peer.last_contact_s), ("peer",)),
    )  # fmt: skip


def _replication() -> tuple[Metric, ...]:
    return (
        Metric("raftkv_batch_commands", "histogram", "Commands in one log entry that this node proposed.",
               _one(lambda s: s.metrics.batch_commands)),
        Metric("raftkv_batch_size_bytes", "histogram", "Bytes of one log entry that this node proposed.",
               _one(lambda s: s.metrics.batch_bytes)),
        Metric("raftkv_apply_duration_seconds", "histogram", "Applying one log entry to the keyspace.",
               _one(lambda s: s.metrics.apply_seconds)),
        Metric("raftkv_fsync_duration_seconds", "histogram", "Synchronising the log with the disk.",
               _one(lambda s: s.metrics.fsync_copy())),
        Metric("raftkv_snapshot_duration_seconds", "histogram", "Writing one snapshot.",
               _one(lambda s: s.metrics.snapshot_seconds)),
        Metric("raftkv_snapshot_size_bytes", "gauge", "Size of the newest snapshot that this process wrote.",
               _one(lambda s: s.metrics.snapshot_bytes_last)),
        Metric("raftkv_snapshots_failed_total", "counter", "Snapshots that could not be written.",
               _one(lambda s: s.metrics.snapshots_failed)),
    )  # fmt: skip


def _archive() -> tuple[Metric, ...]:
    def read(value: Callable[[ArchiveState, Scrape], float]) -> Reader:
        def rows(scrape: Scrape) -> Iterable[tuple[Labels, Value]]:
            archiver = scrape.node.archiver
            return [] if archiver is None else [((), value(archiver.state, scrape))]

        return rows

    return (
        Metric("raftkv_archive_working", "gauge", "0 while the last attempt to archive failed; no archive metric without archive_dir.",
               read(lambda state, _: not state.error)),
        Metric("raftkv_archive_index", "gauge", "Last log entry in a complete file of the archive.",
               read(lambda state, _: state.index)),
        Metric("raftkv_archive_lag_entries", "gauge", "Entries applied here and not archived.",
               read(lambda state, scrape: max(0, scrape.status.applied_index - state.index))),
        Metric("raftkv_archive_lag_seconds", "gauge", "Since the oldest of them came.",
               read(lambda state, scrape: state.lag_s(scrape.node.clock.monotonic()))),
        Metric("raftkv_archive_base_index", "gauge", "Entry of the archive's newest base.",
               read(lambda state, _: state.base_index)),
        Metric("raftkv_archive_written_bytes_total", "counter", "Bytes of entries written into the archive.",
               read(lambda state, _: state.written_bytes)),
        Metric("raftkv_archive_failures_total", "counter", "Attempts to archive that failed.",
               read(lambda state, _: state.failures)),
        Metric("raftkv_archive_gaps_total", "counter", "Times that a new run had to begin: points in between are lost to the archive.",
               read(lambda state, _: state.gaps)),
    )  # fmt: skip


def _eventual() -> tuple[Metric, ...]:
    def read(value: Callable[[Exchange], float]) -> Reader:
        def rows(scrape: Scrape) -> Iterable[tuple[Labels, Value]]:
            found = scrape.node.eventual
            return [] if found is None else [((), value(found.exchange))]

        return rows

    def behind(scrape: Scrape) -> Iterable[tuple[Labels, Value]]:
        found = scrape.node.eventual
        if found is None:
            return []
        peers, now_ms = found.exchange.peers, scrape.node.clock.wall_ms()
        return [((name,), max(now_ms - one.clock_ms, 0) / 1000) for name, one in peers.items() if one.clock_ms]

    return (
        Metric("raftkv_pending_replication", "gauge",
               "Operations on eventual databases that wait for other members; none of these metrics without such databases.",
               read(lambda exchange: sum(map(exchange.pending, exchange.peers.values())))),
        Metric("raftkv_eventual_behind_seconds", "gauge", "Since the moment up to which the member has told all that it knew.",
               behind, ("peer",)),
        Metric("raftkv_drain_operations_total", "counter", "Times that a member came back and was sent what it had missed.",
               read(lambda exchange: exchange.counters.drains)),
        Metric("raftkv_drain_skipped_total", "counter", "Times that this was too much, and it got the data itself.",
               read(lambda exchange: exchange.counters.skipped)),
        Metric("raftkv_drain_entries_total", "counter", "Operations that members got when they were back.",
               read(lambda exchange: exchange.counters.drained)),
        Metric("raftkv_eventual_repaired_total", "counter", "Parts of the data that a comparison found to differ, and mended.",
               read(lambda exchange: exchange.counters.repaired)),
        Metric("raftkv_eventual_retained_bytes", "gauge", "Estimated memory of tombstones, and of expired keys kept for absent members.",
               read(lambda exchange: exchange.retention.held_bytes)),
        Metric("raftkv_eventual_abandoned_members", "gauge", "Absent members for which no tombstone or expired key is kept any more.",
               read(lambda exchange: sum(one.stage == "abandoned" for one in exchange.retention.members.values()))),
        Metric("raftkv_eventual_ahead_total", "counter", "Operations refused for now because their date is too far ahead.",
               read(lambda exchange: exchange.counters.ahead)),
        Metric("raftkv_eventual_conflicts_total", "counter", "Values that the rules have thrown away: see CRDT.CONFLICTS.",
               read(lambda exchange: exchange.store.conflicts.count)),
    )  # fmt: skip


def _node() -> tuple[Metric, ...]:
    return (
        Metric("raftkv_build_info", "gauge", "Always 1; the labels say what runs here.",
               lambda s: [((__version__, platform.python_version(), s.status.node_id, s.status.cluster_id), 1.0)],
               ("version", "python", "node", "cluster")),
        Metric("raftkv_log_lines_dropped_total", "counter", "Log lines that standard error or the logfile did not take in time.",
               _one(lambda _: logs.lines_dropped())),
        Metric("raftkv_internal_errors_total", "counter",
               "Unexpected exceptions that the node survived. Each is a bug; the log has the traceback.",
               lambda _: [((where,), count) for where, count in internal_errors.counts.items()], ("where",)),
        Metric("raftkv_uptime_seconds", "gauge", "Since the start of this node.",
               _one(lambda s: s.node.clock.monotonic() - s.node.started)),
        Metric("raftkv_recovery_seconds", "gauge",
               "How long the last start took in each phase: log (checked), snapshot (loaded), replay (of the log, with the others).",
               lambda s: [((phase,), seconds) for phase, seconds in s.node.recovery.seconds.items()], ("phase",)),
    )  # fmt: skip


def _disk() -> tuple[Metric, ...]:
    return (
        Metric("raftkv_disk_free_bytes", "gauge", "Free on the file system of the data directory.",
               _one(lambda s: s.node.disk.free_bytes)),
        Metric("raftkv_disk_size_bytes", "gauge", "Size of that file system.", _one(lambda s: s.node.disk.total_bytes)),
        Metric("raftkv_disk_reserve_bytes", "gauge", "Held in the reserve file; 0 while it is given back.",
               _one(lambda s: s.node.disk.reserve_bytes)),
        Metric("raftkv_disk_slow_syncs_total", "counter", "Syncs of the log that took longer than disk_slow_ms.",
               _one(lambda s: s.node.disk.slow_syncs)),
        Metric("raftkv_disk_wait_seconds", "gauge", "How long what was written to the log has been waiting to be durable.",
               _one(lambda s: s.node.disk.waits_s)),
        Metric("raftkv_alarm", "gauge", "1 for each alarm that stands; while one does, nothing that takes space is run.",
               lambda s: [((one.node, one.kind), 1.0) for one in s.node.machine.alarms.standing], ("member", "kind")),
    )  # fmt: skip


def _memory() -> tuple[Metric, ...]:
    return (
        Metric("raftkv_memory_used_bytes", "gauge", "What the data takes; 0 without a limit or policy of memory.",
               _one(lambda s: s.node.memory.used)),
        Metric("raftkv_memory_limit_bytes", "gauge", "The lowest maxmemory of all members, by policy; 0: none.",
               lambda s: [((s.node.memory.settings.maxmemory_policy,), s.node.memory.limit)], ("policy",)),
        Metric("raftkv_memory_available_bytes", "gauge", "Memory of the container or machine.",
               _one(lambda s: s.node.memory.available)),
        Metric("raftkv_memory_warning", "gauge", "1 while more than memory_warning_threshold of the limit is used.",
               _one(lambda s: s.node.memory.warns)),
        Metric("raftkv_memory_full", "gauge", "1 while commands that may take memory are refused.",
               _one(lambda s: s.node.machine.memory.full)),
        Metric("raftkv_evicted_keys_total", "counter", "Keys that were removed to make room.",
               _one(lambda s: s.node.machine.memory.evicted_keys)),
    )  # fmt: skip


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
)
"""Every metric of ours, in the order of the document."""


class NodeCollector(Collector):
    """Reads a node when Prometheus asks."""

    def __init__(self, node: Node) -> None:
        self._node = node

    def collect(self) -> Iterator[Family]:
        """One family a metric, also without samples, so that a dashboard knows its name from the first scrape on."""
        scrape = Scrape(self._node, self._node.replicator.status())
        for one in METRICS:
            yield _family(one, one.read(scrape))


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
    """A registry of this node alone, with the metrics of its process (``process_...``)."""
    registry = CollectorRegistry()
    registry.register(NodeCollector(node))
    ProcessCollector(registry=registry)
    return registry


def metrics_text(node: Node) -> str:
    """One scrape, in Prometheus' text format."""
    return generate_latest(make_registry(node)).decode()


def metrics_table() -> str:
    """The table of ``docs/metrics.md``, in Markdown."""
    lines = ["| metric | type | labels | meaning |", "|---|---|---|---|"]
    for one in METRICS:
        labels = " ".join(f"`{label}`" for label in one.labels)
        lines.append(f"| `{one.name}` | {one.kind} | {labels} | {one.meaning} |")
    return "\n".join(lines) + "\n"
