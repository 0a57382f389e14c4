"""A part with a command for whole databases could also write keys of another shard."""

from raftkv.legacy import replaces
from raftkv.machine.shards import transactions


@replaces(transactions._named_slots)
def _no_slots(_context: object, _part: object) -> frozenset[int]:
    return frozenset()
