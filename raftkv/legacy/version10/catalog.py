"""The catalog had no settings, and shard 0 told neither clients nor their requests apart. Only its orders changed indexes.
A sharded cluster had no plugins.
"""

from raftkv.commands import cluster_wide
from raftkv.commands.registry import Argv, Context
from raftkv.errors import CommandError
from raftkv.legacy import amends, replaces
from raftkv.machine import catalog
from raftkv.machine.plugins import Plugins
from raftkv.machine.shards import state
from raftkv.rules import Rule
from raftkv.store.extensions import sharding_veto


@amends(catalog._decode_order)
def _decode_order(newer: Rule, context: Context, args: Argv) -> catalog.Order:
    order: catalog.Order = newer(context, args)
    if isinstance(order, catalog.Version11Copy | catalog.ChangePlugins):
        raise CommandError(catalog._UNREADABLE)
    return catalog.Run(order.database, order.argv, order.as_version_9) if isinstance(order, catalog.Run) else order


@replaces(cluster_wide.may_redefine_indexes)
def _only_unsharded(ctx: Context) -> bool:
    return ctx.keyspace.slot_states is None


@replaces(Plugins.apply)
def _change_plugins(plugins: Plugins, context: Context, args: Argv) -> int:
    if context.keyspace.slot_states is not None and len(args) > 2 and args[0] in {b"ADD", b"REPLACE"}:
        raise CommandError("plugins do not work in a sharded cluster; use a Lua function instead")
    return plugins.change(context, args)


@replaces(state.veto_as_shard)
def _veto_as_any_shard(host: state.Host, _number: int, _version: int) -> str | None:
    of_plugins = "it has plugins, which do not work with shards; remove them with PLUGIN.DELETE"
    return sharding_veto(host.keyspace) or (host.sharding_veto() and of_plugins)
