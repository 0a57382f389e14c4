"""Imports each key with one command, for a cluster whose hooks or schemas may refuse it.

The usual ``DEL`` and ``HSET`` would lose the old value if the new one is refused, and would show a check the parts of a
large value, which may be invalid although the whole is not.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from raftkv.commands.registry import Argv, Context, lookup
from raftkv.store.rdb import rebuild, writer
from raftkv.store.rdb.rebuild import Piece, element_bytes
from raftkv.store.scratch import ScratchKeyspace
from raftkv.util.clock import SystemClock

ELEMENTS_MAX: Final = 10_000
"""The most that a checked key can hold. The rest of a key with more elements, or more than BYTES_MAX, follows in parts."""
BYTES_MAX: Final = 32 * 1024 * 1024


class WholeKeys:
    """Joins the pieces of each key into one RESTORE."""

    def __init__(self) -> None:
        self._held: list[Piece] = []
        self._elements = self._bytes = 0

    def commands(self, piece: Piece) -> Iterator[Argv]:
        """Yield the commands that are due after ``piece``. Raises CommandError if the value cannot be built."""
        if piece.replace_command is not None or not (piece.first or self._held):
            yield from rebuild.commands(piece)
            return
        self._held.append(piece)
        self._elements += len(piece.elements)
        self._bytes += sum(map(element_bytes, piece.elements))
        if piece.last or self._elements > ELEMENTS_MAX or self._bytes > BYTES_MAX:
            held, self._held, self._elements, self._bytes = self._held, [], 0, 0
            yield _restore(held)


def _restore(pieces: list[Piece]) -> Argv:
    ctx, key = Context(ScratchKeyspace(1, SystemClock().wall_ms())), pieces[0].key
    for piece in pieces:
        for argv in rebuild.commands(piece):
            lookup(argv).function(ctx, argv)
    value = ctx.db.peek(key)
    if value is None:
        return [b"DEL", key]
    return [b"RESTORE", key, b"%d" % (ctx.db.expire_at(key) or 0), writer.payload(value), b"REPLACE", b"ABSTTL"]
