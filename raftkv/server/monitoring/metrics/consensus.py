"""Metrics of Raft and of the replicated state machine."""

from __future__ import annotations

from collections.abc import Callable

from raftkv.replicator import PeerStatus
from raftkv.server.monitoring.metrics.declaration import Metric, Reader, unlabeled
from raftkv.versions import LATEST


def _peers(read: Callable[[PeerStatus], float]) -> Reader:
    return lambda scrape: [((peer,), read(status)) for peer, status in sorted(scrape.status.peers.items())]


def raft_metrics() -> tuple[Metric, ...]:
    """Return the metrics of this replica's Raft state and its peers."""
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
        (
            "desired_voters",
            "Voters that autopilot maintains; 0 if it is off.",
            lambda s: len(s.status.autopilot.desired),
        ),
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
        (
            "repairing",
            "1 while this node is recovering from a damaged or lost disk.",
            lambda s: bool(s.status.repairing),
        ),
        (
            "apply_paused",
            "1 while this replica recovers from a failed apply or a diverged state, or has discarded its state for a snapshot.",
            lambda s: bool(s.status.apply_paused),
        ),
        ("halted", "1 when this replica has halted; /health gives the reason.", lambda s: bool(s.status.halted)),
        ("leader_priority", "This node's leader_priority.", lambda s: s.status.leader_priority),
        (
            "leader_not_preferred",
            "1 on a leader while another voter has a higher leader_priority.",
            lambda s: bool(s.status.leader_preference),
        ),
        (
            "zone_warning",
            "1 while losing one zone would or may lose the quorum.",
            lambda s: bool(s.status.zone_warning),
        ),
    )
    return (
        Metric(
            "raftkv_raft_role",
            "gauge",
            "1 for this node's current role, 0 for the other roles.",
            lambda s: [((role,), s.status.role == role) for role in ("candidate", "follower", "leader")],
            ("role",),
        ),
        *(Metric(f"raftkv_raft_{name}", "gauge", meaning, unlabeled(read)) for name, meaning, read in gauges),
        Metric(
            "raftkv_raft_zone_info",
            "gauge",
            "1 for this node's zone, if it has one.",
            lambda s: [((s.status.zone,), 1)] if s.status.zone else [],
            ("zone",),
        ),
        Metric(
            "raftkv_raft_leader_changes_total",
            "counter",
            "Leader changes seen by this node.",
            unlabeled(lambda s: s.status.leader_changes),
        ),
        Metric(
            "raftkv_raft_elections_total",
            "counter",
            "Elections started by this node (pre-vote rounds).",
            unlabeled(lambda s: s.metrics.raft_events.get("pre_votes", 0)),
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
        Metric(
            "raftkv_raft_peer_round_trip_seconds",
            "gauge",
            "The network's round-trip time to the peer; -1: unknown.",
            _peers(lambda peer: peer.round_trip_s),
            ("peer",),
        ),
    )


def replication_metrics() -> tuple[Metric, ...]:
    """Return the sizes and durations of log entries and snapshots."""
    return (
        Metric(
            "raftkv_batch_commands",
            "histogram",
            "Commands per log entry proposed by this node.",
            unlabeled(lambda s: s.metrics.batch_commands),
        ),
        Metric(
            "raftkv_batch_size_bytes",
            "histogram",
            "Bytes per log entry proposed by this node.",
            unlabeled(lambda s: s.metrics.batch_bytes),
        ),
        Metric(
            "raftkv_apply_duration_seconds",
            "histogram",
            "Time to apply one log entry to the keyspace.",
            unlabeled(lambda s: s.metrics.apply_seconds),
        ),
        Metric(
            "raftkv_fsync_duration_seconds",
            "histogram",
            "Time to fsync the log.",
            unlabeled(lambda s: s.metrics.fsync_copy()),
        ),
        Metric(
            "raftkv_snapshot_duration_seconds",
            "histogram",
            "Time to write one snapshot.",
            unlabeled(lambda s: s.metrics.snapshot_seconds),
        ),
        Metric(
            "raftkv_snapshot_size_bytes",
            "gauge",
            "Size of the newest snapshot that this process wrote.",
            unlabeled(lambda s: s.metrics.snapshot_bytes_last),
        ),
        Metric(
            "raftkv_snapshots_failed_total",
            "counter",
            "Snapshots that could not be written.",
            unlabeled(lambda s: s.metrics.snapshots_failed),
        ),
    )


def integrity_metrics() -> tuple[Metric, ...]:
    """Return the metrics of digest comparisons and state repairs."""

    def event(name: str) -> Reader:
        return unlabeled(lambda s: s.metrics.raft_events.get(name, 0))

    return (
        Metric(
            "raftkv_digest_verified_age_seconds",
            "gauge",
            "Time since this replica's digest last agreed with a majority, or since it started.",
            unlabeled(lambda s: s.node.integrity.verified_age_s),
        ),
        Metric(
            "raftkv_digest_cpu_seconds",
            "gauge",
            "CPU time of the last full digest.",
            unlabeled(lambda s: s.node.integrity.digest_cpu_s),
        ),
        Metric(
            "raftkv_digest_mismatches_total",
            "counter",
            "Comparisons in which this replica differed from the majority, or from acknowledged results.",
            event("digests_diverged"),
        ),
        Metric(
            "raftkv_digest_conflict",
            "gauge",
            "1 while this replica differs from another, may be wrong, and so serves no data.",
            unlabeled(lambda s: bool(s.node.integrity.unresolved)),
        ),
        Metric(
            "raftkv_state_repair_active",
            "gauge",
            "1 while this replica waits for a snapshot that replaces its state.",
            unlabeled(lambda s: s.node.integrity.repairing),
        ),
        Metric("raftkv_state_repairs_total", "counter", "State repairs completed.", event("state_repairs_completed")),
        Metric(
            "raftkv_bad_values",
            "gauge",
            "Keys whose value cannot be digested or written to a snapshot.",
            unlabeled(lambda s: len(s.node.integrity.bad_values)),
        ),
    )
