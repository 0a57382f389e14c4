"""XINFO: introspection of streams, consumer groups and consumers.

Source: https://redis.io/docs/latest/commands/xinfo-stream/, version 8.8.
"""

from __future__ import annotations

from functools import lru_cache, partial
from itertools import islice
from typing import Final

from raftkv.commands import costs
from raftkv.commands.args import parse_int
from raftkv.commands.help import data_help
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.request_memory import PAIR_BYTES
from raftkv.commands.routing import ANY_SHARD
from raftkv.commands.streams.args import counter_reply, printable_name, subcommand_error
from raftkv.commands.streams.entries import entries_bytes, require_reply
from raftkv.errors import CommandError
from raftkv.protocol.replies import Reply
from raftkv.rules import versioned
from raftkv.store.consumers import NEVER, UNKNOWN, Consumer, Group
from raftkv.store.stream import ID_MAX, ID_MIN, Stream, id_text

_BLOCKS_COUNTED: Final = 32
_FULL_COUNT: Final = 10
"""The default number of items in each list of XINFO STREAM FULL."""
_NO_PRODUCERS: Final[dict[bytes, Reply]] = {
    b"idmp-duration": 100,
    b"idmp-maxsize": 100,
    **dict.fromkeys((b"pids-tracked", b"iids-tracked", b"iids-added", b"iids-duplicates"), 0),
}
"""What Redis reports for a stream that has never had an idempotent producer, which is every stream here."""
_info_command = partial(command, group="stream", since="5.0.0", script_cost=costs.fixed(2500, per_item=100))


def _stream(ctx: Context, argv: Argv) -> Stream:
    found: Stream | None = ctx.db.typed(argv[2], Stream)
    if found is None:
        raise CommandError("no such key")
    return found


@versioned
def _lag(ctx: Context, stream: Stream, group: Group) -> int | None:
    """Return the number of entries that the group has not read yet, or None if deletions make that unknown."""
    if not stream.added:
        return 0
    if not len(stream) or max(group.last_id, stream.deleted_id) < stream.first_entry_id:
        return len(stream)
    read = group.read
    if read == UNKNOWN or stream.has_deleted_from(group.last_id):
        read = stream.position_of(group.last_id)
    return None if read == UNKNOWN else counter_reply(ctx, stream.added - read)


def _entries_read(ctx: Context, group: Group) -> int | None:
    return None if group.read == UNKNOWN else counter_reply(ctx, group.read)


@_info_command(
    "XINFO STREAM",
    arity=-3,
    flags="readonly",
    keys=(2, 2, 1),
    version=2,
    syntax="key [FULL [COUNT count]]",
    complexity="O(1), and with FULL O(N) for N entries, groups and consumers returned",
    summary="Get the length, IDs and first and last entries of a stream. FULL adds its groups and consumers.",
)
@versioned
def xinfo_stream(ctx: Context, argv: Argv) -> Reply:
    stream, options, count = _stream(ctx, argv), argv[3:], _FULL_COUNT
    if options:
        if options[0].upper() != b"FULL" or len(options) not in {1, 3}:
            raise subcommand_error(argv)
        if len(options) == 3:
            if options[1].upper() != b"COUNT":
                raise subcommand_error(argv)
            count = parse_int(options[2])
            count = _FULL_COUNT if count < 0 else count
    info: dict[bytes, Reply] = {
        b"length": len(stream),
        b"radix-tree-keys": stream.block_count,
        b"radix-tree-nodes": _estimate_tree_nodes(ctx, stream),
        b"last-generated-id": id_text(stream.last_id),
        b"max-deleted-entry-id": id_text(stream.deleted_id),
        b"entries-added": counter_reply(ctx, stream.added),
        b"recorded-first-entry-id": id_text(stream.first_entry_id),
        **_NO_PRODUCERS,
    }
    if options:
        limit = count or None
        pending = sum([min(len(group), count or len(group)) for group in stream.groups.values()])
        require_reply(ctx, entries_bytes(ctx, stream, ID_MIN, ID_MAX, limit) + 2 * pending * PAIR_BYTES)
        groups: list[Reply] = [_full_group(ctx, stream, name, limit) for name in sorted(stream.groups)]
        return info | {b"entries": stream.replies_between(ID_MIN, ID_MAX, limit), b"groups": groups}
    (first,) = stream.replies_between(ID_MIN, ID_MAX, 1) or (None,)
    (last,) = stream.replies_between(ID_MIN, ID_MAX, 1, reverse=True) or (None,)
    return info | {b"groups": len(stream.groups), b"first-entry": first, b"last-entry": last}


@versioned
def _estimate_tree_nodes(_ctx: Context, stream: Stream) -> int:
    """Return the size of Redis' radix tree. That of a long stream is extrapolated."""
    counted = stream.first_ids(_BLOCKS_COUNTED)
    nodes = _cached_tree_nodes(*counted)
    return nodes * stream.block_count // len(counted) if counted else nodes


@lru_cache(maxsize=256)
def _cached_tree_nodes(*ids: bytes) -> int:
    """Monitors ask again and again, and a stream's oldest blocks change only when it is trimmed."""
    return _tree_nodes([*ids], 0)


def _tree_nodes(ids: list[bytes], at: int) -> int:
    """Count the nodes that Redis' radix tree would have for these sorted keys, which share their first ``at`` bytes."""
    if len(ids) < 2:
        return 1 if not ids or at == len(ids[0]) else 2
    shared = next(i for i in range(at, len(ids[0])) if ids[0][i] != ids[-1][i])
    nodes, start = 1 + (shared > at), 0
    for stop in range(1, len(ids) + 1):
        if stop == len(ids) or ids[stop][shared] != ids[start][shared]:
            nodes += _tree_nodes(ids[start:stop], shared + 1)
            start = stop
    return nodes


def _full_group(ctx: Context, stream: Stream, name: bytes, limit: int | None) -> Reply:
    group = stream.groups[name]
    return {
        b"name": name,
        b"last-delivered-id": id_text(group.last_id),
        b"entries-read": _entries_read(ctx, group),
        b"lag": _lag(ctx, stream, group),
        b"pel-count": len(group),
        b"nacked-count": group.released,
        b"pending": [
            [id_text(entry.entry_id), entry.owner, entry.delivered_ms, counter_reply(ctx, entry.delivery_count)]
            for entry in islice(group.pending(), limit)
        ],
        b"consumers": [
            {
                b"name": consumer.name,
                b"seen-time": consumer.seen_ms,
                b"active-time": consumer.last_active_ms,
                b"pel-count": len(consumer.pending),
                b"pending": [
                    [id_text(entry.entry_id), entry.delivered_ms, counter_reply(ctx, entry.delivery_count)]
                    for entry in islice(group.pending(consumer=consumer), limit)
                ],
            }
            for consumer in group.sorted_consumers()
        ],
    }


@_info_command(
    "XINFO GROUPS",
    arity=3,
    flags="readonly",
    keys=(2, 2, 1),
    version=2,
    syntax="key",
    complexity="O(N) for N groups",
    summary="List the consumer groups of a stream, with their lag.",
)
def xinfo_groups(ctx: Context, argv: Argv) -> Reply:
    stream = _stream(ctx, argv)
    return [
        {
            b"name": name,
            b"consumers": len(group.consumers),
            b"pending": len(group),
            b"last-delivered-id": id_text(group.last_id),
            b"entries-read": _entries_read(ctx, group),
            b"lag": _lag(ctx, stream, group),
        }
        for name, group in sorted(stream.groups.items())
    ]


@_info_command(
    "XINFO CONSUMERS",
    arity=4,
    flags="readonly",
    keys=(2, 2, 1),
    version=2,
    syntax="key group",
    complexity="O(N) for N consumers",
    summary="List the consumers of a group, with their idle times.",
)
@versioned
def xinfo_consumers(ctx: Context, argv: Argv) -> Reply:
    group = _stream(ctx, argv).groups.get(argv[3])
    if group is None:
        raise CommandError(
            f"No such consumer group '{printable_name(argv[3])}' for key name '{printable_name(argv[2])}'",
            code="NOGROUP",
        )
    return [_consumer_info(ctx, consumer) for consumer in group.sorted_consumers()]


def _consumer_info(ctx: Context, consumer: Consumer) -> Reply:
    active_ms = consumer.last_active_ms
    return {
        b"name": consumer.name,
        b"pending": len(consumer.pending),
        b"idle": max(ctx.now_ms - consumer.seen_ms, 0),
        b"inactive": NEVER if active_ms == NEVER else max(ctx.now_ms - active_ms, 0),
    }


@_info_command(
    "XINFO HELP",
    arity=2,
    flags="",
    version=2,
    summary="List the XINFO subcommands.",
    routing=ANY_SHARD,
)
def xinfo_help(ctx: Context, _argv: Argv) -> Reply:
    return data_help(ctx, "XINFO")
