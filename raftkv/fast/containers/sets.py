"""The set type in Python: a list of members plus a dict of their positions.

A hash table alone cannot serve SPOP in O(1) without depending on hash order, which differs between processes. Here the
order is that of a list changed only by add and discard, so it is the same on every replica that applied the same
commands, and the i-th member is one lookup away. The order is therefore part of the state: snapshots preserve it.

* add: append to the list;
* discard: move the last member into the hole, so that nothing else moves;
* random member: call :meth:`IndexedSet.at` with a position that the caller drew.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import count, islice
from typing import Final

from raftkv.fast.containers.crc_index import CrcIndexed
from raftkv.fast.containers.undoable import UNDO_SLOTS, Undoable
from raftkv.fast.plain_accounting import NUMBER_BYTES, measure_objects, measure_strings
from raftkv.util.chunking import CHUNK_SIZE, unique

_SHARED_NUMBERS: Final = 257
"""The number of small integers (0 to 256) that CPython preallocates."""


class IndexedSet(Undoable, CrcIndexed):
    """A set of ``bytes`` with numbered members, iterated in list order. All single-member operations are O(1)."""

    __slots__ = (*UNDO_SLOTS, "_crc_index", "_members", "_positions")

    def __init__(self, members: Iterable[bytes] = ()) -> None:
        """Create a set of ``members`` in their given order, keeping the first of any duplicates."""
        self._log = None
        self._crc_index = None
        self._members = list(unique(members))
        self._positions: dict[bytes, int] = {}
        numbered = zip(self._members, count(), strict=False)
        for _ in range(0, len(self._members), CHUNK_SIZE):
            self._positions.update(islice(numbered, CHUNK_SIZE))

    @classmethod
    def from_distinct(cls, members: Collection[bytes], /) -> IndexedSet:
        """Create a set of members of which none repeats. The C type builds it faster than its constructor."""
        return cls(members)

    def memory(self, samples: int) -> int:
        """Return the bytes in use, extrapolated from ``samples`` members (0 for all)."""
        positions = NUMBER_BYTES * max(len(self) - _SHARED_NUMBERS, 0)
        return measure_objects((self, self._members, self._positions)) + measure_strings(self, samples) + positions

    def copy(self) -> IndexedSet:
        """Return an independent set with the same members in the same order."""
        result = IndexedSet()
        result._members = self._members.copy()
        result._positions = self._positions.copy()
        return result

    # ---------------------------------------------------------------- change
    def add(self, member: bytes) -> bool:
        """Append ``member``. Return False if it was already present."""
        if member in self._positions:
            return False
        self._note(self._drop_last)
        self._positions[member] = len(self._members)
        self._members.append(member)
        self._index_name(member)
        return True

    def update(self, members: Iterable[bytes]) -> int:
        """Add members in order and return the number that were new."""
        if self._log is not None or self._crc_index is not None:
            return sum(IndexedSet.add(self, member) for member in members)
        positions, listed = self._positions, self._members
        before = len(listed)
        for member in members:
            if member not in positions:
                positions[member] = len(listed)
                listed.append(member)
        return len(listed) - before

    def discard(self, member: bytes) -> bool:
        """Remove ``member``, moving the last member into its position. Return False if it was absent."""
        position = self._positions.get(member)
        if position is None:
            return False
        IndexedSet.pop_at(self, position)
        return True

    def pop_at(self, position: int) -> bytes:
        """Remove and return the member at ``position``, in ``range(len(self))``; the last member takes its place."""
        member = self._members[position]
        self._note(self._put_back, member, position)
        del self._positions[member]
        last = self._members.pop()
        if position < len(self._members):
            self._members[position] = last
            self._positions[last] = position
        return member

    # ---------------------------------------------------------------- undo
    def _drop_last(self) -> None:
        del self._positions[self._members.pop()]

    def _put_back(self, member: bytes, position: int) -> None:
        members = self._members
        members.append(member)
        members[position], members[-1] = member, members[position]
        self._positions[members[-1]], self._positions[member] = len(members) - 1, position
        self._index_name(member)

    def _snapshot(self) -> IndexedSet:
        return IndexedSet.copy(self)

    def _restore(self, snapshot: IndexedSet, /) -> None:
        self._members, self._positions = snapshot._members, snapshot._positions
        self._crc_index = None

    # ---------------------------------------------------------------- look-up
    def at(self, position: int) -> bytes:
        """Return the member at ``position``. Raises IndexError if the position is out of range."""
        return self._members[position]

    def names_at(self, positions: Sequence[int], /) -> list[bytes]:
        """Like :meth:`at`, for several positions."""
        return [self._members[at] for at in positions]

    def slice(self, start: int, stop: int) -> list[bytes]:
        """Return the members from ``start`` to ``stop`` (exclusive), which must lie in ``0..len``."""
        return self._members[start:stop]

    def __contains__(self, member: object) -> bool:
        return member in self._positions

    def __len__(self) -> int:
        return len(self._members)

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._members)

    def __eq__(self, other: object) -> bool:
        """Compare members and their order. Sets that differ only in order give different SPOP results."""
        return self._members == other._members if isinstance(other, IndexedSet) else NotImplemented

    __hash__ = None  # type: ignore[assignment]  # mutable, as the built-in set

    def __repr__(self) -> str:
        return f"IndexedSet({self._members!r})"
