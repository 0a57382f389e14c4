"""Metrics of a sharded cluster."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal

from raftkv.server.monitoring.metrics.declaration import Labels, Metric, Scrape, Value


def sharding_metrics() -> tuple[Metric, ...]:
    """Return the metrics of this node's shard, its slot moves and its transactions."""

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
        metric("slots_remaining", "gauge", "Slots that still have to move off this shard in this rebalance."),
        metric("move_errors", "gauge", "Problems that hold up this leader's moves; see RAFT.SHARDS STATUS."),
        metric("moves_committed", "counter", "Slot moves to other shards that this node committed as leader."),
        metric("moves_aborted", "counter", "Moves that this node aborted as leader. They are tried again."),
        metric("moved_slots", "counter", "Slots in the committed moves."),
        metric("moved_keys", "counter", "Keys in the committed moves."),
        metric("moved_bytes", "counter", "Bytes sent in the committed moves."),
        metric("frozen_seconds", "counter", "Time from freezing the slots to committing, summed over those moves."),
        metric("requests", "counter", "Requests sent to other nodes about shards."),
        metric("requests_failed", "counter", "Requests about shards that got no response."),
        metric("transactions_one_shard", "counter", "Transactions that this node coordinated within one shard."),
        metric("transactions_several_shards", "counter", "Transactions that it coordinated by two-phase commit."),
        metric("transaction_retries", "counter", "Attempts at those that were aborted and repeated."),
        metric("transactions_unknown", "counter", "Transactions whose client got UNKNOWN."),
        metric("transactions_prepared", "gauge", "Transactions that hold locks on this shard."),
        metric("transactions_in_doubt", "gauge", "Those that have outlived their time; see RAFT.SHARDS STATUS."),
        metric("transactions_recovered", "counter", "Prepared transactions that this leader ended by itself."),
        metric("lock_waits", "counter", "Requests that have waited in this leader's lock queue."),
        metric("waiting_clients", "gauge", "Clients of this node that are blocked on keys in several slots."),
    )
