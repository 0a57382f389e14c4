"""Writes a stream in the Redis 7.0 RDB format: listpack nodes, then consumer groups. Older Redis versions cannot read
it.

Source: rdb.c and t_stream.c of Redis. The reader is :mod:`raftkv.store.value_types.streams.commands`.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import Final

from raftkv.fast import stream_node
from raftkv.store.consumers import Group
from raftkv.store.id_rows import ID_BYTES
from raftkv.store.listpack import element, integer, listpack
from raftkv.store.rdb.primitives import length
from raftkv.store.stream import ID_MAX, ID_MIN, Block, Id, Stream

SAME_FIELDS: Final = 2
"""The flag of an entry whose field names equal those of its listpack's master entry."""

_U64: Final = 1 << 64
_PENDING: Final = struct.Struct(">16sqQ4x")
"""A packed pending entry: its ID, its delivery time (negative if it was released) and its delivery count."""
_DELIVERY: Final = struct.Struct("<16sQ")


def parts(stream: Stream) -> Iterator[bytes]:
    """Serialize a stream."""

    def numbers(*ids: Id) -> Iterator[bytes]:
        for item in ids:
            yield from map(length, struct.unpack(">QQ", item))

    yield length(stream.used_blocks())
    for block in (stored.opened() for stored in stream.each_block() if stored.live):
        packed = stream_node(block) or node(block)
        yield from (length(len(block.first)), block.first, length(len(packed)), packed)
    yield from (length(len(stream)), *numbers(stream.last_id, stream.first_entry_id, stream.deleted_id))
    yield from (length(stream.added), length(len(stream.groups)))
    for name, group in stream.groups.items():
        yield from (length(len(name)), name, *numbers(group.last_id), length(group.read % _U64))
        yield from _pending(group)


def node(block: Block) -> bytes:
    """Encode a block of consecutive stream entries as a Redis listpack. IDs are stored as deltas from the block's first
    ID.
    """
    first = struct.unpack(">QQ", block.first)
    rows = [integer(block.live), integer(0), integer(len(block.fields)), *map(element, block.fields), integer(0)]
    for entry_id, pairs in block.entries(0, block.live):
        ms, sequence = (one - other for one, other in zip(struct.unpack(">QQ", entry_id), first, strict=True))
        same = tuple(pairs[::2]) == block.fields
        items = pairs[1::2] if same else pairs
        rows += (integer(SAME_FIELDS if same else 0), integer(_signed(ms)), integer(_signed(sequence)))
        if not same:
            rows.append(integer(len(pairs) // 2))
        rows += map(element, items)
        rows.append(integer(len(items) + 3 + (not same)))
    return listpack(rows)


def _signed(number: int) -> int:
    return (number + (1 << 63)) % _U64 - (1 << 63)


def _pending(group: Group) -> Iterator[bytes]:
    yield length(len(group))
    for run in group.runs(ID_MIN, ID_MAX):
        rows = _PENDING.iter_unpack(run)
        yield b"".join(
            [_DELIVERY.pack(entry_id, at_ms * (at_ms > 0)) + length(count) for entry_id, at_ms, count in rows]
        )
    owners = {name: (consumer.seen_ms, consumer.pending.packed()) for name, consumer in group.consumers.items()}
    if group.released:  # this format needs an owner for every entry, so the consumer with the empty name gets them
        seen_ms, _ = owners.get(b"", (0, b""))
        owners[b""] = seen_ms, b"".join([entry.entry_id for entry in group.pending() if not entry.owner])
    yield length(len(owners))
    for name, (seen_ms, ids) in owners.items():
        yield length(len(name)) + name + seen_ms.to_bytes(8, "little")
        yield length(len(ids) // ID_BYTES) + ids
