"""Metrics of what a node keeps on disk."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from raftkv.server.context import hot_keys
from raftkv.server.disk import ArchiveState, BackupState, RestoreState
from raftkv.server.monitoring.metrics.declaration import Kind, Labels, Metric, Reader, Scrape, Value, unlabeled


def tiering_metrics() -> tuple[Metric, ...]:
    """Return the metrics of the disk tier."""

    def metric(name: str, kind: Kind, meaning: str, read: Callable[[Scrape], Value]) -> Metric:
        return Metric(f"raftkv_tier_{name}", kind, meaning, lambda s: [] if s.tier.state == "off" else [((), read(s))])

    def by_place(name: str, meaning: str, read: Callable[[Scrape], tuple[int, int]]) -> Metric:
        def rows(scrape: Scrape) -> Iterable[tuple[Labels, Value]]:
            return [] if scrape.tier.state == "off" else zip([("hot",), ("cold",)], read(scrape), strict=True)

        return Metric(f"raftkv_tier_{name}", "gauge", meaning, rows, ("place",))

    return (
        by_place(
            "keys",
            "Keys whose value is in memory (hot) or on disk (cold). The raftkv_tier metrics exist only with tiering.",
            lambda s: (hot_keys(s.node), s.tier.cold_keys),
        ),
        by_place(
            "bytes",
            "Memory of the values that could be spilled (hot), and uncompressed size of those on disk (cold).",
            lambda s: (s.tier.hot_bytes, s.tier.cold_bytes),
        ),
        metric("pinned_bytes", "gauge", "Memory that spilling cannot free.", lambda s: s.tier.pinned_bytes),
        metric(
            "engine_memory_bytes",
            "gauge",
            "Memory of RocksDB's buffers and indexes.",
            lambda s: s.tier.engine_memory_bytes,
        ),
        metric("disk_bytes", "gauge", "Size of the tier's files.", lambda s: s.tier.disk_bytes),
        metric(
            "hits_total",
            "counter",
            "Read commands that did not wait for the disk.",
            lambda s: s.node.tier.prefetcher.hits,
        ),
        metric(
            "misses_total",
            "counter",
            "Cold values that read commands waited for.",
            lambda s: s.node.tier.prefetcher.misses,
        ),
        metric(
            "read_duration_seconds",
            "histogram",
            "Time to fetch one batch of cold values.",
            lambda s: s.node.tier.prefetcher.latency,
        ),
        metric("values_read_total", "counter", "Values read from the tier.", lambda s: s.tier.reads),
        metric("values_written_total", "counter", "Values written to the tier.", lambda s: s.tier.writes),
        metric(
            "apply_waits_total",
            "counter",
            "Times that a log entry waited for cold values.",
            lambda s: s.node.tier.prefetcher.apply_waits,
        ),
        metric(
            "write_stalls_total",
            "counter",
            "Spills postponed because the disk was behind.",
            lambda s: s.tier.write_stalls,
        ),
        metric(
            "write_errors_total", "counter", "Spills that failed, as on a full disk.", lambda s: s.tier.write_errors
        ),
    )


def disk_metrics() -> tuple[Metric, ...]:
    """Return the metrics of disk space, slow syncs and alarms."""
    return (
        Metric(
            "raftkv_disk_free_bytes",
            "gauge",
            "Free space on the file system of the data directory.",
            unlabeled(lambda s: s.node.disk.free_bytes),
        ),
        Metric(
            "raftkv_disk_size_bytes",
            "gauge",
            "Size of the data directory's file system.",
            unlabeled(lambda s: s.node.disk.total_bytes),
        ),
        Metric(
            "raftkv_disk_reserve_bytes",
            "gauge",
            "Size of the reserve file; 0 while it is released.",
            unlabeled(lambda s: s.node.disk.reserve_bytes),
        ),
        Metric(
            "raftkv_disk_slow_syncs_total",
            "counter",
            "Log fsyncs that took longer than disk_slow_ms.",
            unlabeled(lambda s: s.node.disk.slow_syncs),
        ),
        Metric(
            "raftkv_disk_wait_seconds",
            "gauge",
            "How long pending log writes have been waiting to become durable.",
            unlabeled(lambda s: s.node.disk.waits_s),
        ),
        Metric(
            "raftkv_alarm",
            "gauge",
            "1 for each active alarm. While any is active, commands that use space are rejected.",
            lambda s: [((alarm.node, alarm.kind), 1.0) for alarm in s.node.machine.alarms.active],
            ("member", "kind"),
        ),
    )


def archive_metrics() -> tuple[Metric, ...]:
    """Return the metrics of the log archive."""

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
            "Age of this node's oldest write that is not yet archived, also in eventual databases.",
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


def backup_metrics() -> tuple[Metric, ...]:
    """Return the metrics of the scheduled backups."""

    def read(value: Callable[[BackupState, Scrape], float]) -> Reader:
        def rows(scrape: Scrape) -> Iterable[tuple[Labels, Value]]:
            state = scrape.node.scheduled_backups
            return [] if state is None else [((), value(state, scrape))]

        return rows

    return (
        Metric(
            "raftkv_backup_last_success_timestamp_seconds",
            "gauge",
            "When the newest verified backup was finished, or 0. Backup metrics exist only with backup_to.",
            read(lambda state, _: state.last_success_ms // 1000),
        ),
        Metric(
            "raftkv_backup_interval_seconds",
            "gauge",
            "The setting backup_interval_s.",
            read(lambda _, scrape: scrape.node.settings.backup_interval_s),
        ),
    )


def restore_metrics() -> tuple[Metric, ...]:
    """Return the metrics of what can be restored."""

    def read(value: Callable[[RestoreState], float], *, of_test: bool = False) -> Reader:
        def rows(scrape: Scrape) -> Iterable[tuple[Labels, Value]]:
            state = scrape.node.restorable
            if state is None or (of_test and not scrape.node.settings.restore_test_interval_s):
                return []
            return [((), value(state))]

        return rows

    return (
        Metric(
            "raftkv_restorable_first_timestamp_seconds",
            "gauge",
            "The first time that this timeline can restore, or 0. It exists only with backup_to or archive_dir.",
            read(lambda state: state.first_s),
        ),
        Metric(
            "raftkv_restorable_last_timestamp_seconds",
            "gauge",
            "The last time that this timeline can restore, or 0.",
            read(lambda state: state.last_s),
        ),
        Metric(
            "raftkv_restore_test_working",
            "gauge",
            "0 if the last restore test failed. It exists only with restore_test_interval_s.",
            read(lambda state: int(not state.test_error), of_test=True),
        ),
        Metric(
            "raftkv_restore_test_last_success_timestamp_seconds",
            "gauge",
            "When the restore test last passed, or 0.",
            read(lambda state: state.tested_ms // 1000, of_test=True),
        ),
    )
