"""The catalog had no settings, and shard 0 told neither clients nor their requests apart. Only its orders changed indexes."""

from raftkv.commands import cluster_wide
from raftkv.commands.registry import Argv, Context
from raftkv.errors import CommandError
from raftkv.legacy import amends, replaces
from raftkv.machine import catalog
from raftkv.rules import Rule


@amends(catalog._decode_order)
def _decode_order(newer: Rule, context: Context, args: Argv) -> catalog.Order:
    order: catalog.Order = newer(context, args)
    if isinstance(order, catalog.Version11Copy):
        raise CommandError(catalog._UNREADABLE)
    return catalog.Run(order.database, order.argv, order.as_version_9) if isinstance(order, catalog.Run) else order


@replaces(cluster_wide.may_redefine_indexes)
def _only_unsharded(ctx: Context) -> bool:
    return ctx.keyspace.slot_states is None
