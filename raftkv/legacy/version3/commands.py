"""SORT, SCAN and streams before their work and their counters were bounded."""

from collections.abc import Iterator

from raftkv.commands import scan, sorting
from raftkv.commands.registry import Argv, Context
from raftkv.commands.streams import args, entries, reads
from raftkv.legacy import amends, replaces
from raftkv.rules import Rule
from raftkv.store import listpack
from raftkv.store.slots import SLOTS
from raftkv.store.stream import Id, Stream
from raftkv.store.stream_blocks import BLOCK_HEAD, ID_PARTS
from raftkv.store.value_types import streams
from raftkv.store.value_types.streams.commands import KeylessCommand, with_key


@replaces(sorting._check_lookups, sorting._check_stored_bytes, reads._check_repeats)
def _skip(*_: object) -> None:
    """These limits did not exist."""


@replaces(scan._walk_slots)
def _walk_slots(ctx: Context, slot: int, count: int) -> tuple[int, list[bytes]]:
    """Expired keys did not count."""
    found: list[bytes] = []
    while slot < SLOTS and len(found) < count:
        if len(ctx.db.bucket(slot)):
            found += ctx.db.keys_in_slot(slot)
        slot += 1
    return slot if slot < SLOTS else 0, found


@replaces(args.counter_reply)
def _counter_reply(_ctx: Context, count: int) -> int:
    return count


@replaces(streams._restore_commands)
def _restore_commands(steps: list[KeylessCommand], key: bytes, _version: int) -> Iterator[Argv]:
    return (with_key(step, key) for step in steps)


@amends(entries._append)
def _append(newer: Rule, ctx: Context, stream: Stream, entry_id: Id, fields: Argv) -> None:
    """An entry 2**63 ms or more after its block's first counted only its flags and strings, which moves the block's end."""
    newer(ctx, stream, entry_id, fields)
    block = stream.block_at(len(stream.blocks) - 1).opened()
    if ID_PARTS.unpack(entry_id)[0] - ID_PARTS.unpack(block.first)[0] >= 1 << 63:
        own = tuple(fields[::2]) != block.fields
        counted = listpack.integer_bytes(0) + sum(map(listpack.element_bytes, fields if own else fields[1::2]))
        _, size, taken, gone = BLOCK_HEAD.unpack_from(block.rows)
        size += counted - block._redis_bytes(entry_id, fields, own=own)
        BLOCK_HEAD.pack_into(block.rows, 0, entry_id, size, taken, gone)
