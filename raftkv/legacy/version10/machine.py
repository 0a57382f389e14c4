"""Transactions across shards, undelivered elements and aborted scripts."""

from raftkv.commands import blocking
from raftkv.legacy import replaces
from raftkv.machine import stepper
from raftkv.machine.shards import transactions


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
