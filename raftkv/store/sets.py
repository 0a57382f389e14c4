"""The set type: a list of members plus a dict of their positions.

A hash table alone cannot serve SPOP in O(1) without depending on hash order, which differs between processes. Here the
order is that of a list changed only by add and discard, so it is the same on every replica that applied the same
commands, and the i-th member is one lookup away. The order is therefore part of the state: snapshots preserve it, and
:meth:`IndexedSet.from_members` restores it.

* add: append to the list;
* discard: move the last member into the hole, so that nothing else moves;
* random member: call :meth:`IndexedSet.at` with a position that the caller drew.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import count, islice

from raftkv.util.chunking import CHUNK_SIZE, unique


class IndexedSet:
    """A set of ``bytes`` with numbered members, iterated in list order. All single-member operations are O(1)."""

    __slots__ = ("_members", "_positions")

    def __init__(self) -> None:
        self._members: list[bytes] = []
        self._positions: dict[bytes, int] = {}

    @classmethod
    def from_members(cls, members: Iterable[bytes]) -> IndexedSet:
        """Create a set of ``members`` in their given order, keeping the first of any duplicates."""
        result = cls()
        result._members = list(unique(members))
        numbered = zip(result._members, count(), strict=False)
        for _ in range(0, len(result._members), CHUNK_SIZE):
            result._positions.update(islice(numbered, CHUNK_SIZE))
        return result

    def containers(self) -> list[object]:
        """Return the Python objects that hold the set's data (itself, its list and its dict), for memory measurement.
        The members and position numbers inside them are not included.
        """
        return [self, self._members, self._positions]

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
        self._positions[member] = len(self._members)
        self._members.append(member)
        return True

    def update(self, members: Iterable[bytes]) -> int:
        """Add members in order and return the number that were new."""
        positions, listed = self._positions, self._members
        before = len(listed)
        for member in members:
            if member not in positions:
                positions[member] = len(listed)
                listed.append(member)
        return len(listed) - before

    def discard(self, member: bytes) -> bool:
        """Remove ``member``, moving the last member into its position. Return False if it was absent."""
        position = self._positions.pop(member, None)
        if position is None:
            return False
        self._fill(position)
        return True

    def pop_at(self, position: int) -> bytes:
        """Remove and return the member at ``position``, in ``range(len(self))``; the last member takes its place."""
        member = self._members[position]
        del self._positions[member]
        self._fill(position)
        return member

    def _fill(self, hole: int) -> None:
        last = self._members.pop()
        if hole < len(self._members):
            self._members[hole] = last
            self._positions[last] = hole

    # ---------------------------------------------------------------- look-up
    def at(self, position: int) -> bytes:
        """Return the member at ``position``. Raises IndexError if the position is out of range."""
        return self._members[position]

    @property
    def index(self) -> Mapping[bytes, int]:
        """The read-only mapping from member to position. Loops use it to test membership without a Python
        method call.
        """
        return self._positions

    def scan(self, cursor: int, count: int) -> tuple[int, list[bytes]]:
        """Return the next cursor and up to ``count`` members (``count`` >= 1). Cursor 0 starts and ends a scan.

        A positive cursor means that the positions below it are still unvisited. The scan runs from the end of the list
        to the start, which preserves this invariant under any changes between calls: *a member that is present
        throughout the scan and has not been returned yet is below the cursor*. Initially all members are. An addition
        moves no member. A removal at position p moves only the last member, to p:

        * If p is below the cursor, the moved member ends up below the cursor. It may be returned a second time, which
          SCAN allows.
        * If p is at or above the cursor, the last member was too. It was already returned or was added after the scan
          began, so nothing is missed.

        A forward scan would miss members, because the unvisited last member could move into a hole behind the cursor.
        If the list has shrunk below the cursor, no members lie in between, so clamping the cursor to the length is
        safe. The cursor is a plain position, so it means the same on every replica and survives a restart.

        The invariant holds only while the set is modified in place. A command that replaces the whole value
        (SUNIONSTORE, or DEL and SADD) assigns new positions.
        """
        end = min(cursor, len(self._members)) if cursor else len(self._members)
        start = max(0, end - count)
        return start, self._members[start:end][::-1]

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
