"""The rules that place keys on one shard, by their prefix or their database.

A rule acts like a hash tag: its keys count as keys of the rule's slot, so they are owned, locked and moved with it. They
are still stored in the bucket of their own hash slot. Code that means a bucket therefore calls ``key_slot``, and code that
means an owner, a lock or a move calls ``keyspace.placement[database]``, which is ``key_slot`` where no rule applies.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from raftkv.errors import LimitError
from raftkv.protocol.slots import PlacedPrefixes, SlotOf, slot_function
from raftkv.store.slots import SLOTS, key_slot


class PlacementRule(Struct, frozen=True):
    """The keys of ``databases``, and those of any other database that begin with one of ``prefixes``, are in ``slot``."""

    slot: Annotated[int, Meta(ge=0, lt=SLOTS)]
    prefixes: tuple[bytes, ...] = ()
    databases: tuple[int, ...] = ()


class Placement(dict[int, SlotOf]):
    """Maps a database number to the function that returns the slot of a key. The rules never overlap, and never change."""

    __slots__ = ("databases", "prefixes", "rules", "slots")

    def __init__(self, rules: tuple[PlacementRule, ...] = ()) -> None:
        self.rules = rules
        self.slots = frozenset(rule.slot for rule in rules)
        self.prefixes: PlacedPrefixes = tuple((prefix, rule.slot) for rule in rules for prefix in rule.prefixes)
        self.databases = {number: rule.slot for rule in rules for number in rule.databases}

    def __missing__(self, database: int) -> SlotOf:
        return self.setdefault(database, slot_function(self.prefixes_in(database), key_slot))

    def prefixes_in(self, database: int) -> PlacedPrefixes:
        """Return the rules of a database. If it is placed as a whole, that is the empty prefix."""
        return self.prefixes if (slot := self.databases.get(database)) is None else ((b"", slot),)

    def buckets(self, slots: range) -> range:
        """Return the buckets that may hold keys of ``slots``."""
        return range(SLOTS) if any(slot in slots for slot in self.slots) else slots

    def check_together(self, one: int, other: int) -> None:
        """Refuse to use two databases in one request, unless a name has the same slot in both."""
        if self.databases.get(one) != self.databases.get(other):
            raise LimitError(
                f"databases {one} and {other} cannot be used in one command, transaction or script, because a rule "
                "places one of them apart from the other; place both with one rule"
            )
