"""The inbox of conflicts: what the rules have thrown away, so that somebody can look at it.

It is of one node, bounded, and no part of the state that all come to.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final, Literal, NamedTuple, TypeAlias

from raftkv.eventual.operations import Payload
from raftkv.eventual.stamps import Stamp

KEPT_MAX: Final = 10_000
"""Conflicts; the oldest go first."""
POPPED_MAX: Final = 10_000
"""Elements that commands have taken from lists here, remembered for the case that another node took them, too."""

Reason: TypeAlias = Literal["older write", "other type", "popped twice", "internal error"]


class Conflict(NamedTuple):
    """``lost`` was thrown away for ``won``; an element that was popped twice was taken at both."""

    database: int
    key: bytes
    element: bytes
    reason: Reason
    value: Payload
    lost: Stamp
    won: Stamp


class Conflicts:
    """Newest last."""

    def __init__(self) -> None:
        self._found: OrderedDict[Conflict, None] = OrderedDict()
        self._popped: OrderedDict[bytes, tuple[bytes, Stamp]] = OrderedDict()
        self.count = 0
        """Since the start, those that were dropped included."""

    def note(self, conflict: Conflict) -> None:
        """Once for each that lost, however often both are heard of."""
        if conflict not in self._found:
            self._found[conflict] = None
            self.count += 1
            if len(self._found) > KEPT_MAX:
                self._found.popitem(last=False)

    def popped(self, place: bytes, value: bytes, stamp: Stamp) -> None:
        """A command took an element from a list here."""
        self._popped[place] = (value, stamp)
        if len(self._popped) > POPPED_MAX:
            self._popped.popitem(last=False)

    def popped_again(self, database: int, key: bytes, place: bytes, stamp: Stamp) -> None:
        """Another node has taken an element that is not here any more."""
        found = self._popped.pop(place, None)
        if found is not None:
            value, ours = found
            self.note(Conflict(database, key, b"", "popped twice", value, min(ours, stamp), max(ours, stamp)))

    def of(self, database: int, key: bytes | None = None) -> list[Conflict]:
        """Those of one database, or of one key."""
        return [one for one in self._found if one.database == database and key in (None, one.key)]
