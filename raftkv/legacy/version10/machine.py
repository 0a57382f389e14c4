"""Transactions across shards."""

from raftkv.legacy import replaces
from raftkv.machine.shards import transactions


@replaces(transactions._add_to_sum)
def _skip(*_args: object) -> None:
    """Shards counted their transactions, but kept no sums of their IDs."""
