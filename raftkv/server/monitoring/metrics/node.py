"""Metrics of a node's process and its clients."""

from __future__ import annotations

import platform
from collections.abc import Iterator

from raftkv import __version__
from raftkv.server.monitoring.metrics.declaration import Labels, Metric, Scrape, Value, unlabeled
from raftkv.server.telemetry import internal_errors, logs


def node_metrics() -> tuple[Metric, ...]:
    """Return the metrics of the build, startup and internal errors."""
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
            unlabeled(lambda _: logs.lines_dropped()),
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
            unlabeled(lambda s: s.node.clock.monotonic() - s.node.started),
        ),
        Metric(
            "raftkv_recovery_seconds",
            "gauge",
            "Duration of each phase of the last startup: log (verify), snapshot (load), replay (apply the log, with the cluster).",
            lambda s: [((phase,), seconds) for phase, seconds in s.node.recovery.seconds.items()],
            ("phase",),
        ),
    )


def connections_metrics() -> tuple[Metric, ...]:
    """Return the metrics of connections, logins and traffic."""
    return (
        Metric(
            "raftkv_connected_clients", "gauge", "Open client connections.", unlabeled(lambda s: len(s.node.clients))
        ),
        Metric(
            "raftkv_connections_received_total",
            "counter",
            "Client connections accepted or rejected.",
            unlabeled(lambda s: s.node.clients.total_received),
        ),
        Metric(
            "raftkv_connections_rejected_total",
            "counter",
            "Client connections rejected because of maxclients.",
            unlabeled(lambda s: s.node.clients.total_rejected),
        ),
        Metric(
            "raftkv_slow_readers_closed_total",
            "counter",
            "Clients disconnected because their unread replies exceeded client_output_buffer_limit.",
            unlabeled(lambda s: s.metrics.slow_readers_closed),
        ),
        Metric(
            "raftkv_long_reads_total",
            "counter",
            "Long reads by mode: forked (finished in a child process) or blocking (other clients had to wait).",
            lambda s: [((mode,), count) for mode, count in s.metrics.long_reads.items()],
            ("mode",),
        ),
        Metric(
            "raftkv_evicted_clients_total",
            "counter",
            "Clients disconnected because the buffers of all clients together exceeded maxmemory_clients.",
            unlabeled(lambda s: s.metrics.evicted_clients),
        ),
        Metric(
            "raftkv_idle_clients_closed_total",
            "counter",
            "Clients disconnected by the idle timeout.",
            unlabeled(lambda s: s.metrics.idle_clients_closed),
        ),
        Metric(
            "raftkv_protocol_errors_total",
            "counter",
            "Connections closed for invalid RESP.",
            unlabeled(lambda s: s.metrics.protocol_errors),
        ),
        Metric(
            "raftkv_grpc_calls_total",
            "counter",
            "Finished gRPC calls. Their commands are also counted like those of any client.",
            lambda s: sorted(s.metrics.grpc_calls.items()),
            ("method", "status"),
        ),
        Metric(
            "raftkv_auth_failures_total",
            "counter",
            "Failed logins through AUTH or HELLO.",
            unlabeled(lambda s: s.metrics.auth_failures),
        ),
        Metric(
            "raftkv_access_denied_total",
            "counter",
            "Commands denied by ACL rules.",
            unlabeled(lambda s: s.metrics.access_denied),
        ),
        Metric(
            "raftkv_network_received_bytes_total",
            "counter",
            "Bytes received from clients.",
            unlabeled(lambda s: s.metrics.bytes_in),
        ),
        Metric(
            "raftkv_network_sent_bytes_total",
            "counter",
            "Bytes sent to clients.",
            unlabeled(lambda s: s.metrics.bytes_out),
        ),
    )


def tls_metrics() -> tuple[Metric, ...]:
    """Return the metrics of certificates and handshakes."""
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
            unlabeled(lambda s: bool(s.node.tls.reload_error)),
        ),
        Metric(
            "raftkv_tls_handshakes_failed_total",
            "counter",
            "Connections that sent plaintext or failed the TLS handshake.",
            lambda s: [((port,), count) for port, count in s.node.tls.refusals.items()],
            ("port",),
        ),
    )


def _outcomes(scrape: Scrape) -> Iterator[tuple[Labels, Value]]:
    for stat in scrape.metrics.commands:
        yield (stat.name, "ok"), stat.calls - stat.errors
        yield (stat.name, "error"), stat.errors
        yield (stat.name, "rejected"), stat.rejected


def commands_metrics() -> tuple[Metric, ...]:
    """Return the metrics of command outcomes and latency."""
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
            unlabeled(lambda s: s.metrics.commands_forwarded),
        ),
        Metric(
            "raftkv_commands_moved_total",
            "counter",
            "Commands redirected with MOVED.",
            unlabeled(lambda s: s.metrics.commands_moved),
        ),
    )
