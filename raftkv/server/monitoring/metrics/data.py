"""Metrics of the data and the memory that it uses."""

from __future__ import annotations

from collections.abc import Iterator

from raftkv.server.context import databases_of
from raftkv.server.monitoring.metrics.declaration import Labels, Metric, Reader, Scrape, Value, unlabeled
from raftkv.store.extensions import Extension, extensions_of


def _databases(*, expiring: bool) -> Reader:
    def read(scrape: Scrape) -> Iterator[tuple[Labels, Value]]:
        for index, database in enumerate(databases_of(scrape.node)):
            if database.size or not index:
                yield (f"db{index}",), database.expires_count if expiring else database.size

    return read


def keyspace_metrics() -> tuple[Metric, ...]:
    """Return the key counts."""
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


def memory_metrics() -> tuple[Metric, ...]:
    """Return the metrics of the memory limit and eviction."""
    return (
        Metric(
            "raftkv_memory_used_bytes",
            "gauge",
            "Memory used by the data; 0 if no memory limit or policy is set.",
            unlabeled(lambda s: s.node.memory.used),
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
            unlabeled(lambda s: s.node.memory.available),
        ),
        Metric(
            "raftkv_memory_warning",
            "gauge",
            "1 while more than memory_warning_threshold of the limit is used; with tiering, pinned.",
            unlabeled(lambda s: s.node.memory.above_warning),
        ),
        Metric(
            "raftkv_memory_full",
            "gauge",
            "1 while commands that may use memory are rejected.",
            unlabeled(lambda s: s.node.machine.memory.full),
        ),
        Metric(
            "raftkv_evicted_keys_total",
            "counter",
            "Keys evicted because of maxmemory.",
            unlabeled(lambda s: s.node.machine.memory.evicted_keys),
        ),
        Metric(
            "raftkv_eviction_fallback",
            "gauge",
            "1 while the eviction function is missing, broken or too slow, so that its fallback policy applies.",
            unlabeled(lambda s: bool(s.node.memory.function_error)),
        ),
    )


def extensions_metrics() -> tuple[Metric, ...]:
    """Return the metrics that every extension in use has."""

    def in_use(scrape: Scrape) -> list[tuple[str, Extension]]:
        return [(extension.name.decode(), extension) for extension in extensions_of(scrape.node.machine.keyspace)]

    return (
        Metric(
            "raftkv_extension_memory_bytes",
            "gauge",
            "Memory used by a feature such as history, which counts towards maxmemory.",
            lambda s: [((name,), extension.memory_bytes) for name, extension in in_use(s)],
            ("extension",),
        ),
        Metric(
            "raftkv_extension_items",
            "gauge",
            "Items that a feature holds, by kind; for history: rules, overflowed_rules, paused_rules and versions.",
            lambda s: [
                ((name, kind), count) for name, extension in in_use(s) for kind, count in extension.info().items()
            ],
            ("extension", "kind"),
        ),
    )


def plugins_metrics() -> tuple[Metric, ...]:
    """Return the metrics of WebAssembly plugins."""
    return (
        Metric(
            "raftkv_plugin_module_bytes",
            "gauge",
            "Size of each stored WebAssembly module.",
            lambda s: [((name.decode(),), len(item.module)) for name, item in s.node.machine.plugins.by_name.items()],
            ("plugin",),
        ),
        Metric(
            "raftkv_plugin_runs_total",
            "counter",
            "Runs of plugin functions on this node by outcome: ok, error, conflict (discarded, because a key changed).",
            lambda s: [((outcome,), count) for outcome, count in s.metrics.plugin_runs.items()],
            ("outcome",),
        ),
        Metric(
            "raftkv_plugin_fuel_total",
            "counter",
            "Fuel used by plugin functions on this node, about one unit per instruction.",
            unlabeled(lambda s: s.metrics.plugin_fuel),
        ),
        Metric(
            "raftkv_plugin_threads_busy",
            "gauge",
            "Plugin functions that are running, of at most plugin_threads.",
            unlabeled(lambda s: s.node.plugins.running),
        ),
    )
