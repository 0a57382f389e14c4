"""The component that holds the placement rules by which this shard serves keys (:mod:`raftkv.store.placement`).

:mod:`raftkv.server.shards.placer` decides when a shard may adopt other rules. A cluster can have rules before it is sharded.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Protocol

import msgspec
from xxhash import xxh3_64_intdigest

from raftkv.commands.registry import Argv, Context
from raftkv.errors import CommandError, InvariantError
from raftkv.machine.blocked_clients import BlockedClients
from raftkv.machine.idempotency import IdempotencyCache
from raftkv.machine.shards.directory import Natural
from raftkv.machine.shards.state import ShardState
from raftkv.machine.shards.transactions import TransactionState
from raftkv.machine.watches import Watches
from raftkv.protocol.replies import Reply
from raftkv.serialization import encode_msgpack
from raftkv.store.keyspace import Keyspace
from raftkv.store.placement import Placement, PlacementRule
from raftkv.store.slots import SLOTS

PLACEMENT: Final = b"placement"


class Adopt(msgspec.Struct, frozen=True, array_like=True):
    """Replaces the rules, unless they come from a later ``revision`` of the directory. That is 0 without shards."""

    revision: Natural
    rules: tuple[PlacementRule, ...]


class _Packed(Adopt, frozen=True, array_like=True):
    unmovable_until_ms: Natural


_UNUSED: Final = _Packed(0, (), 0)


class Host(Protocol):
    """The parts of the state machine that depend on the slots of keys."""

    keyspace: Keyspace
    shards: ShardState
    transactions: TransactionState
    idempotency: IdempotencyCache
    watches: Watches
    blocked: BlockedClients


class PlacementState:
    """Implements :class:`raftkv.machine.components.Component`. The rules themselves are in the keyspace."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self.revision = 0
        self.unmovable_until_ms = 0
        """Until then, an idempotency key may be recorded under a slot that its retry no longer has."""
        self.listeners: list[Callable[[], object]] = []
        """Called on a shard at each step of a change of the rules. They must not change replicated state."""

    def apply(self, context: Context, args: Argv) -> Reply:
        try:
            order = msgspec.msgpack.decode(args[0] if len(args) == 1 else b"", type=Adopt)
        except (msgspec.DecodeError, UnicodeDecodeError):
            raise CommandError("this order about placed keys cannot be read") from None
        if 0 < order.revision < self.revision or bool(order.revision) == (self._host.shards.number is None):
            raise CommandError("the directory of shards has changed", code="TRYAGAIN")
        if order.rules != context.keyspace.placement.rules:
            self._adopt(context.keyspace, Placement(order.rules))
            self.unmovable_until_ms = max(self.unmovable_until_ms, self._host.idempotency.last_retry_ms())
        if order.revision > self.revision:
            self.revision = order.revision
            for listener in self.listeners:
                listener()
        return context.index

    def _adopt(self, keyspace: Keyspace, placement: Placement) -> None:
        host, shards = self._host, self._host.shards
        if shards.rebalancing or keyspace.locked_slots:
            raise CommandError("slots are moving, or a transaction across shards holds locks", code="TRYAGAIN")
        before, keyspace.placement = keyspace.placement, placement
        if shards.number is None:
            return
        foreign = (item for item in shards.map.ranges() if item.shard != shards.number)
        if nodes := [node for item in foreign for node in shards.unconfirmed(item.first, item.last)]:
            keyspace.placement = before  # an undelivered element could no longer be put back
            raise CommandError(f"{nodes[0]} has yet to confirm its replies to blocked clients", code="TRYAGAIN")
        host.watches.drop_slots(0, SLOTS - 1)
        host.blocked.redirect(range(SLOTS))

    @property
    def checksum(self) -> int:
        return xxh3_64_intdigest(packed) if (packed := self.packed()) else 0

    def packed(self) -> bytes:
        state = _Packed(self.revision, self._host.keyspace.placement.rules, self.unmovable_until_ms)
        return encode_msgpack(state) if state != _UNUSED else b""

    def restore(self, packed: bytes, keyspace: Keyspace) -> None:
        try:
            state = msgspec.msgpack.decode(packed, type=_Packed) if packed else _UNUSED
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise InvariantError(f"the placement rules of the snapshot are damaged: {error}") from error
        self.revision, keyspace.placement = state.revision, Placement(state.rules)
        self.unmovable_until_ms = state.unmovable_until_ms
