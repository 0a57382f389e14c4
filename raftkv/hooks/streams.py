"""Finds the entries that reach a stream when a whole value replaces it, as in a merge, RESTORE or RENAME.

An AFTER hook ON XADD is called for each of them as if XADD had added it.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from raftkv.commands.registry import Argv
from raftkv.errors import CommandError, LimitError
from raftkv.store.keyspace import Database
from raftkv.store.stream import Stream, id_text
from raftkv.work import WorkBudget

ENTRIES_MAX: Final = 20_000
"""The most entries that one command passes to hooks. It affects how the log replays."""
_ENTRY_STEPS: Final = 500


def stream_at(db: Database, key: bytes) -> Stream:
    """Return the stream at a key, or an empty one. A cold value of another type is not loaded."""
    value_type = db.type_at(key)
    stream: Stream = db.peek(key) if value_type is not None and value_type.name == "stream" else Stream()
    return stream


class Arrivals:
    """Compares the streams of one command with those that they replace."""

    def __init__(self, budget: WorkBudget) -> None:
        self._budget, self._left = budget, ENTRIES_MAX

    def as_commands(self, key: bytes, old: Stream, new: Stream) -> Iterator[Argv]:
        """Yield an XADD for each entry of ``new`` that ``old`` never had. Then raise CommandError if any may be left."""
        doubtful = []
        removed_up_to = max(old.first_entry_id, old.deleted_id) if old else old.last_id
        has_removed = old.added > len(old)
        for stored in new.each_block():
            before = old.block_with_first(stored.first)
            if stored == before:
                continue
            block = stored.opened()
            if before is not None and block == before.opened():  # the cost must not depend on which blocks are sealed
                continue
            self._budget.spend(_ENTRY_STEPS * block.live)
            for entry_id, pairs in block.entries(0, block.live):
                if (known := old.get(entry_id)) == pairs:
                    continue
                if not self._left:
                    raise LimitError(
                        f"the hook did not run for the entries from {id_text(entry_id).decode()} on, because one "
                        f"command passes at most {ENTRIES_MAX} to hooks; read them with XRANGE"
                    )
                if known is None and has_removed and entry_id <= removed_up_to:
                    doubtful.append(id_text(entry_id).decode())
                else:
                    self._left -= 1
                    yield [b"XADD", key, id_text(entry_id), *pairs]
        if doubtful:
            raise CommandError(
                f"the hook did not run for {len(doubtful)} entries from {doubtful[0]} to {doubtful[-1]}, which it may "
                "have seen before they were removed from the stream; read them with XRANGE"
            )
