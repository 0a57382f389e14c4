"""Stateless cursors for HSCAN, SSCAN and ZSCAN. A cursor is a position in the 32-bit hash space of names.

A call returns the names whose hash falls in a window that starts at the cursor, and the end of that window is the next
cursor. The hash of a name never changes, so a name that exists throughout the scan is returned exactly once. This holds
across additions, removals and snapshot restores, if another value replaces the key, and whichever node serves each call.

The window is as wide as COUNT names are on average, so a page may have more or fewer, which SCAN allows. The containers
find a window without visiting the other names.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from raftkv.commands.held_values import may_be_paged
from raftkv.commands.paged_reads import counted, in_steps, require_strings
from raftkv.commands.registry import Context
from raftkv.commands.request_memory import PAIR_BYTES
from raftkv.commands.traits import ExecutedCommand
from raftkv.fast import HashValue, IndexedSet, Scores, sort_strings
from raftkv.rules import versioned
from raftkv.store.expiring_hash import LiveFields

SMALL_MAX: Final = 128
"""Collections up to this size are returned in one call regardless of COUNT, like the compact encodings of Redis."""
_SPACE: Final = 1 << 32
_WINDOW_NAMES: Final = 16
"""With tiering, about this many names are read before they are counted."""


@versioned
def scan_page(
    ctx: Context, names: HashValue | LiveFields | IndexedSet | Scores, cursor: int, count: int
) -> tuple[int, list[bytes]]:
    """Return the next cursor (0 at the end) and about ``count`` names, possibly none, in byte order.

    A collection of at most SMALL_MAX names is returned whole, in its own order.
    """
    size = len(names)
    if size <= SMALL_MAX:
        require_strings(ctx, names)
        return 0, list(names)
    ctx.require_elements(min(count, size), PAIR_BYTES, of=(names,))
    end = cursor + (_SPACE * count // size or 1)
    window = min(cursor, _SPACE), min(end, _SPACE)
    if may_be_paged(ctx):
        page = [*counted(ctx, in_steps(names.names_by_crc, *window, _SPACE * _WINDOW_NAMES // size), len)]
    else:
        page = names.names_by_crc(*window)
    page = sorted(page) if len(page) <= SMALL_MAX else sort_strings(page, len(page))
    ctx.examined += len(page)
    return (end if end < _SPACE else 0), page


@versioned
def scan_set_page(ctx: Context, members: IndexedSet, cursor: int, count: int) -> tuple[int, list[bytes]]:
    """Like :func:`scan_page`, with cursors that lie above the hash space.

    Up to cluster version 10, a cursor of SSCAN was a position in the set. Either rule starts anew at a cursor of the
    other, so a scan that spans the upgrade repeats members instead of missing them.
    """
    end, page = scan_page(ctx, members, max(cursor - _SPACE, 0), count)
    return end and end + _SPACE, page


def alternated(names: list[bytes], values: Iterable[bytes]) -> list[bytes]:
    """Return each name followed by its value."""
    page = names * 2
    page[::2], page[1::2] = names, values
    return page


@versioned
def scan_cost(run: ExecutedCommand) -> int:
    """Charge a script for the names in the window, or for the whole of a small collection."""
    if run.size_before <= SMALL_MAX:
        return 500 + 12 * run.size_before
    return 1000 + 50 * run.examined
