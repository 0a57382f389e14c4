"""Updates the state that a node keeps outside the log when its shard gives or takes slots.

Keys that move are not reported as changes, because they have not changed.
"""

from __future__ import annotations

from raftkv.machine.machine import StateMachine
from raftkv.machine.shards.state import Handover
from raftkv.server.pubsub import PubSub
from raftkv.server.redis_replicas import RedisReplicas
from raftkv.server.telemetry import contain
from raftkv.server.tracking import Tracking
from raftkv.store.slots import key_slot


class HandoverListener:
    """Invalidates client-side caches, ends subscriptions to shard channels, and keeps Redis replicas up to date."""

    def __init__(self, machine: StateMachine, tracking: Tracking, pubsub: PubSub, replicas: RedisReplicas) -> None:
        self._machine = machine
        self._tracking = tracking
        self._pubsub = pubsub
        self._replicas = replicas
        self._owners = b""
        """The slot map at the last search for shard channels that have left."""

    def attach(self) -> None:
        """Start listening to the state machine."""
        self._pubsub.serves = self._serves
        self._machine.shards.handover_listeners.append(self._handed_over)
        self._machine.placing.listeners.append(self._placed)
        # Not only at a handover, because a node that installs a snapshot sees none.
        self._machine.shards.listeners.append(self._changed)

    def _serves(self, channel: bytes) -> bool:
        shards = self._machine.shards
        return shards.number is None or shards.map.owner(key_slot(channel)) == shards.number

    @contain("listener")
    def _changed(self) -> None:
        shards = self._machine.shards
        if (owners := shards.map.owners.tobytes()) != self._owners:
            self._owners = owners
            self._pubsub.drop_foreign_channels()
        if shards.is_retired:
            self._pubsub.retire()

    @contain("listener")
    def _placed(self) -> None:
        self._tracking.replaced()  # a client may have cached that a key is missing, which another shard can now create

    @contain("listener")
    def _handed_over(self, handover: Handover) -> None:
        slots = range(handover.first, handover.last + 1)
        if handover.given:
            self._tracking.slots_given(self._machine.keyspace.placement.buckets(slots))
        if any(self._replicas):
            for number, database in enumerate(self._machine.keyspace.databases):
                for _, keys in database.keys_by_slot(slots):
                    for key in keys:
                        self._replicas.changed(number, key)
