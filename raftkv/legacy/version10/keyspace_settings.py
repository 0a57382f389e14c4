"""The catalog had no settings."""

from raftkv.commands.registry import Argv, Context
from raftkv.errors import CommandError
from raftkv.legacy import amends
from raftkv.machine import catalog
from raftkv.rules import Rule


@amends(catalog._decode_order)
def _decode_order(newer: Rule, context: Context, args: Argv) -> catalog.Order:
    order: catalog.Order = newer(context, args)
    if isinstance(order, catalog.Version11Copy):
        raise CommandError(catalog._UNREADABLE)
    return order
