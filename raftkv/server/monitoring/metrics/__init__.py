"""Declares each metric once, with a function that reads it at scrape time.

A test checks ``docs/reference/metrics.md`` against :func:`metrics_table`.
"""

from __future__ import annotations

from typing import Final

from raftkv.server.monitoring.metrics.consensus import integrity_metrics, raft_metrics, replication_metrics
from raftkv.server.monitoring.metrics.data import extensions_metrics, keyspace_metrics, memory_metrics, plugins_metrics
from raftkv.server.monitoring.metrics.eventual import eventual_metrics
from raftkv.server.monitoring.metrics.health import health_metrics
from raftkv.server.monitoring.metrics.node import commands_metrics, connections_metrics, node_metrics, tls_metrics
from raftkv.server.monitoring.metrics.sharding import sharding_metrics
from raftkv.server.monitoring.metrics.storage import (
    archive_metrics,
    backup_metrics,
    disk_metrics,
    restore_metrics,
    tiering_metrics,
)

METRICS: Final = (
    *node_metrics(),
    *health_metrics(),
    *connections_metrics(),
    *tls_metrics(),
    *commands_metrics(),
    *keyspace_metrics(),
    *memory_metrics(),
    *extensions_metrics(),
    *plugins_metrics(),
    *tiering_metrics(),
    *raft_metrics(),
    *replication_metrics(),
    *integrity_metrics(),
    *disk_metrics(),
    *archive_metrics(),
    *backup_metrics(),
    *restore_metrics(),
    *eventual_metrics(),
    *sharding_metrics(),
)
"""All raftkv metrics, in the order of the documentation."""


def metrics_table() -> str:
    """Render the Markdown table of ``docs/reference/metrics.md``."""
    lines = ["| metric | type | labels | meaning |", "|---|---|---|---|"]
    for metric in METRICS:
        labels = " ".join(f"`{label}`" for label in metric.labels)
        lines.append(f"| `{metric.name}` | {metric.kind} | {labels} | {metric.meaning} |")
    return "\n".join(lines) + "\n"
