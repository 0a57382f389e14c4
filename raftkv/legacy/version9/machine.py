"""The state machine before anything could span slots or shards, and before limits for background jobs."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from msgspec import UNSET
from msgspec.structs import replace

from raftkv.commands import cluster_wide
from raftkv.commands.registry import Argv, Command, Context
from raftkv.errors import CommandError
from raftkv.history.lookup import find_history
from raftkv.history.state import History
from raftkv.legacy import amends, replaces
from raftkv.machine import catalog, idempotency, memory
from raftkv.machine.shards import orders, transactions
from raftkv.machine.shards.guard import CrossSlotError, SlotGuard
from raftkv.machine.shards.state import ShardState
from raftkv.protocol.replies import Reply
from raftkv.rules import Rule
from raftkv.store import extensions
from raftkv.store.keyspace import DATABASES, Keyspace


@amends(find_history)
def _find_history(newer: Rule, ctx: Context) -> Any:
    if ctx.keyspace.slot_states is not None:
        raise CommandError("a sharded cluster keeps no history, because each shard has its own log")
    return newer(ctx)


@amends(cluster_wide._refuse_on_shard)
def _refuse_on_shard(newer: Rule, ctx: Context, command: Command) -> None:
    """The rules of history were not in the catalog, so a shard gave the errors of their handlers."""
    if command.name not in {"HISTORY.KEEP", "HISTORY.DROP"}:
        newer(ctx, command)


@amends(extensions._veto_of)
def _sharding_veto(newer: Rule, keyspace: Keyspace, extension: extensions.Extension) -> Any:
    if isinstance(extension, History):
        return f"database {extension._all[0][0]} keeps history; remove its rules with HISTORY.DROP"
    return newer(keyspace, extension)


@replaces(SlotGuard._check_several_slots)
def _refuse_several_slots(*_args: object) -> None:
    raise CrossSlotError


@replaces(transactions.TransactionState._can_take_part)
def _never(*_args: object) -> bool:
    return False


@amends(ShardState._apply_order)
def _apply_order(newer: Rule, state: ShardState, context: Context, order: orders.Order) -> Reply:
    """Keep out of the directory what shard 0 may have added, if it was upgraded before this shard."""
    if isinstance(order, orders.Enlist | orders.SetDirectory):
        if max(order.directory.eventual, default=0) >= DATABASES:
            raise CommandError("more than 16 databases need cluster version 10 on every shard; upgrade this shard")
        shards = tuple(replace(shard, incarnation=UNSET) for shard in order.directory.shards)
        order = replace(order, directory=replace(order.directory, shards=shards))
    return newer(state, context, order)


@replaces(catalog.Catalog._cache_script)
def _refuse_script(*_args: object) -> Reply:
    raise CommandError(catalog._UNREADABLE)


@amends(catalog.Catalog._copy)
def _copy(newer: Rule, state: catalog.Catalog, context: Context, order: catalog.Copy) -> None:
    if isinstance(order, catalog.Version10Copy):
        raise CommandError(
            "history, new schemas, new search indexes and more than 16 databases need cluster version 10 on "
            "every shard; upgrade the nodes of this shard"
        )
    newer(state, context, order)


@replaces(idempotency._place_of)
def _place_of(context: Context, commands: Sequence[Argv]) -> int:
    slots = {*idempotency._slots_of(context, commands)}
    return idempotency._FIRST_SLOT + slots.pop() if len(slots) == 1 else idempotency._NO_SLOT


@amends(memory.MemoryState.apply)
def _without_job_limits(newer: Rule, state: memory.MemoryState, context: Context, args: Argv) -> Reply:
    if args[:1] == [b"JOBS"]:
        raise memory._unknown_order(args)
    return newer(state, context, args)
