"""The cursor of SSCAN."""

from __future__ import annotations

from raftkv.fast import IndexedSet


def scan(members: IndexedSet, cursor: int, count: int) -> tuple[int, list[bytes]]:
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
    end = min(cursor, len(members)) if cursor else len(members)
    start = max(0, end - count)
    return start, members.slice(start, end)[::-1]
