"""Reports the pending entries that a copy of a stream loses.

A consumer group can still list a message that was deleted or trimmed, but no command can recreate such an entry.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from typing import Final, TypeVar

from raftkv.commands.streams.args import parse_id
from raftkv.migration.left_out import key_name
from raftkv.store.rdb.reader import Skipped
from raftkv.store.rdb.rebuild import Piece
from raftkv.store.stream import ID_MIN, Id
from raftkv.store.value_types.streams import STREAM

_Event = TypeVar("_Event")
_ID_BYTES: Final = len(ID_MIN)


def _holds(ids: bytearray, wanted: Id) -> bool:
    def id_at(offset: int) -> Id:
        return bytes(ids[offset : offset + _ID_BYTES])

    return id_at(_ID_BYTES * bisect_left(range(0, len(ids), _ID_BYTES), wanted, key=id_at)) == wanted


def with_lost_entries(events: Iterable[_Event]) -> Iterator[_Event | Skipped]:
    """Yield ``events``, and a :class:`Skipped` for each pending entry whose message is not in its stream."""
    ids = bytearray()  # in ascending order, and packed because a stream may have millions
    for event in events:
        yield event
        if not isinstance(event, Piece) or event.value_type is not STREAM:
            continue
        for name, *args in event.elements:
            if name == b"XADD" and args[0] != b"MAXLEN":  # MAXLEN creates an empty stream
                ids += parse_id(args[0])
            elif name == b"XCLAIM" and not _holds(ids, parse_id(args[3])):
                yield Skipped("pending entry of a deleted stream message", key_name(event.key))
        if event.last:
            ids.clear()
