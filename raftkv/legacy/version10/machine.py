"""Shards, their transactions, undelivered elements and aborted scripts."""

from msgspec import UNSET
from msgspec.structs import replace

from raftkv.commands import blocking
from raftkv.commands.registry import Context
from raftkv.errors import CommandError
from raftkv.legacy import amends, replaces
from raftkv.machine import stepper
from raftkv.machine.shards import guard, orders, transactions
from raftkv.machine.shards.state import ShardState, keeps_abandoned
from raftkv.protocol.replies import Reply
from raftkv.rules import Rule


@amends(ShardState._apply_order)
def _apply_order(newer: Rule, state: ShardState, context: Context, order: orders.Order) -> Reply:
    """A cluster stayed sharded. The directory had no autopilot, which shard 0 may add if it is upgraded first."""
    if isinstance(order, orders.Unshard):
        raise CommandError("this order about shards cannot be read")
    if isinstance(order, orders.Enlist | orders.SetDirectory):
        order = replace(order, directory=replace(order.directory, autopilot=UNSET, abandoned=UNSET))
    return newer(state, context, order)


@replaces(keeps_abandoned)
def _not_yet(_version: int) -> bool:
    """A shard could not be recovered alone."""
    return False


@replaces(guard.cross_slot_refusal)
def _final_refusal(_version: int) -> guard.CrossSlotError:
    """Without placement rules, a sender knew which keys share a slot."""
    return guard.CrossSlotError()


@replaces(transactions._add_to_sum)
def _skip(*_args: object) -> None:
    """Shards counted their transactions, but kept no sums of their IDs."""


@replaces(blocking.can_undo)
def _always(*_args: object) -> bool:
    """An undelivered element left the destination of its move, even if the source could not take it."""
    return True


@replaces(stepper._lua_abort_text)
def _internal_error(*_args: object, **_options: object) -> str:
    """Only a failure could abort a script."""
    return ""
