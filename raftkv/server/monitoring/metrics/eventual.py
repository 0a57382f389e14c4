"""Metrics of eventual databases."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from raftkv.server.monitoring.metrics.declaration import Labels, Metric, Reader, Scrape, Value

if TYPE_CHECKING:
    from raftkv.eventual.replication import EventualReplicator


def eventual_metrics() -> tuple[Metric, ...]:
    """Return the metrics of CRDT replication and anti-entropy."""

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
            "raftkv_eventual_throttled_seconds_total",
            "counter",
            "Time for which this node's writes have waited for a slower member.",
            read(lambda exchange: exchange.counters.throttled_s),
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
