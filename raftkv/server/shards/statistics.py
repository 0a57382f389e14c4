"""One node's figures about sharding, for ``INFO`` and the metrics. They are read without asking other nodes."""

from __future__ import annotations

from dataclasses import dataclass

from raftkv.machine.shards.state import ShardState
from raftkv.server.shards.control import ShardControl
from raftkv.server.shards.mover import outstanding


@dataclass(frozen=True, slots=True)
class ShardStatistics:
    """The fields of the ``Sharding`` section of INFO. ``docs/reference/metrics.md`` explains them."""

    number: int
    count: int
    leaderless: int
    directory_revision: int
    slots: int
    rebalancing: int
    slots_remaining: int
    move_errors: int
    moves_committed: int
    moves_aborted: int
    moved_slots: int
    moved_keys: int
    moved_bytes: int
    frozen_seconds: float
    requests: int
    requests_failed: int
    transactions_one_shard: int
    transactions_several_shards: int
    transaction_retries: int
    transactions_unknown: int
    transactions_prepared: int
    transactions_in_doubt: int
    transactions_recovered: int
    lock_waits: int
    waiting_clients: int


def read_statistics(state: ShardState, control: ShardControl, *, is_leader: bool) -> ShardStatistics:
    shards, counters, coordinated = control.view.shards(), control.mover.counters, control.transactions.counters
    return ShardStatistics(
        number=state.number or 0,
        count=len(shards),
        leaderless=sum(not shard.leader for shard in shards),
        directory_revision=state.directory.revision,
        slots=state.map.owners.count(state.number or 0),
        rebalancing=int(state.rebalancing),
        slots_remaining=sum(item.last + 1 - item.first for item in outstanding(state)),
        move_errors=len(control.errors) if is_leader else 0,
        moves_committed=counters.committed,
        moves_aborted=counters.aborted,
        moved_slots=counters.slots,
        moved_keys=counters.keys,
        moved_bytes=counters.bytes,
        frozen_seconds=round(counters.frozen_s, 6),
        requests=control.rpc.sent,
        requests_failed=control.rpc.failed,
        transactions_one_shard=coordinated.one_shard,
        transactions_several_shards=coordinated.several_shards,
        transaction_retries=coordinated.retries,
        transactions_unknown=coordinated.unknown,
        transactions_prepared=len(control.replica.machine.transactions.prepared),
        transactions_in_doubt=len(control.recovery.in_doubt()),
        transactions_recovered=control.recovery.resolved,
        lock_waits=control.participant.queue.waits,
        waiting_clients=control.waiters.count,
    )
