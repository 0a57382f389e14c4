"""Consumer group commands: XGROUP, XACK, XPENDING, XCLAIM and XAUTOCLAIM.

Idle times are computed from log entry timestamps, so every replica claims the same entries.

Semantics and error messages follow Redis 8.8 (7.0 before cluster version 8):
https://redis.io/docs/latest/commands/?group=stream
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from functools import partial
from itertools import islice, repeat
from typing import Final

from raftkv.commands import costs
from raftkv.commands.args import parse_int, syntax_error
from raftkv.commands.events import no_events
from raftkv.commands.held_values import may_be_paged
from raftkv.commands.help import data_help
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.request_memory import ELEMENT_BYTES, PAIR_BYTES
from raftkv.commands.routing import ANY_SHARD
from raftkv.commands.streams.args import (
    active_consumer,
    counter_reply,
    group_at,
    parse_end,
    parse_id,
    parse_start,
    printable_name,
    seen_consumer,
    subcommand_error,
)
from raftkv.commands.streams.entries import create_stream, objects_bytes, require_entries
from raftkv.commands.traits import always
from raftkv.errors import CommandError
from raftkv.protocol.replies import NIL_ARRAY, OK, Reply
from raftkv.rules import versioned
from raftkv.store.consumers import UNKNOWN, Consumer, Group, PendingEntry
from raftkv.store.stream import ID_MAX, ID_MIN, Id, Stream, id_text

_ATTEMPTS_FACTOR: Final = 10
"""The number of pending entries that XAUTOCLAIM scans per entry that it may claim."""
_CLAIMS_MAX: Final = (2**63 - 1) // 16
_group_command = partial(command, group="stream")


# ------------------------------------------------------------------ groups
def _stream_of(ctx: Context, argv: Argv) -> Stream:
    stream: Stream | None = ctx.db.typed(argv[2], Stream)
    if stream is None:
        raise CommandError(
            "The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM option "
            "to create an empty stream automatically."
        )
    return stream


def _group_of(ctx: Context, argv: Argv) -> tuple[Stream, Group]:
    stream = _stream_of(ctx, argv)
    group = stream.groups.get(argv[3])
    if group is None:
        raise CommandError(
            f"No such consumer group '{printable_name(argv[3])}' for key name '{printable_name(argv[2])}'",
            code="NOGROUP",
        )
    return stream, group


def _parse_options(argv: Argv, *, creating: bool) -> tuple[bool, int]:
    """Parse the options of XGROUP CREATE or SETID into (MKSTREAM given, ENTRIESREAD value)."""
    mkstream, read, options = False, UNKNOWN, argv[5:]
    while options:
        word = options[0].upper()
        if word == b"MKSTREAM" and creating:
            mkstream, options = True, options[1:]
        elif word == b"ENTRIESREAD" and len(options) > 1:
            read, options = parse_int(options[1]), options[2:]
            if read < UNKNOWN:
                raise CommandError("value for ENTRIESREAD must be positive or -1")
        else:
            raise subcommand_error(argv)
    return mkstream, read


@versioned
def _check_length(_ctx: Context, argv: Argv, length_max: int) -> None:
    """Refuse surplus options. Redis does so only after it has looked up the key."""
    if len(argv) > length_max:
        raise subcommand_error(argv)


@versioned
def _entries_read(_ctx: Context, stream: Stream, given: int) -> int:
    """Limit an ENTRIESREAD value to the number of entries ever added."""
    return min(given, stream.added)


def _start(raw: bytes, stream: Stream | None, *, strict: bool) -> Id:
    if raw == b"$":
        return ID_MIN if stream is None else stream.last_id
    return parse_id(raw, strict=strict)


@_group_command(
    "XGROUP CREATE",
    arity=-5,
    flags="write denyoom",
    keys=(2, 2, 1),
    since="5.0.0",
    version=2,
    syntax="key group <id | $> [MKSTREAM] [ENTRIESREAD entries-read]",
    summary="Create a consumer group that reads the entries after an ID. $ means the stream's last ID.",
    key_flags="RW update",
    script_cost=costs.fixed(800),
)
def xgroup_create(ctx: Context, argv: Argv) -> Reply:
    mkstream, read = _parse_options(argv, creating=True)
    stream: Stream | None = ctx.db.typed(argv[2], Stream) if mkstream else _stream_of(ctx, argv)
    _check_length(ctx, argv, 8)
    last_id = _start(argv[4], stream, strict=True)
    if stream is None:
        stream = create_stream(ctx, argv[2])
    if argv[3] in stream.groups:
        raise CommandError("Consumer Group name already exists", code="BUSYGROUP")
    stream.editable_groups()[argv[3]] = Group(last_id, _entries_read(ctx, stream, read))
    ctx.db.touch(argv[2])
    return OK


@_group_command(
    "XGROUP SETID",
    arity=-5,
    flags="write",
    keys=(2, 2, 1),
    since="5.0.0",
    version=2,
    syntax="key group <id | $> [ENTRIESREAD entries-read]",
    summary="Set the last delivered ID of a consumer group.",
    key_flags="RW update",
    script_cost=costs.fixed(800),
)
def xgroup_setid(ctx: Context, argv: Argv) -> Reply:
    _, read = _parse_options(argv, creating=False)
    stream, group = _group_of(ctx, argv)
    _check_length(ctx, argv, 7)
    group.last_id, group.read = _start(argv[4], stream, strict=False), _entries_read(ctx, stream, read)
    ctx.db.touch(argv[2])
    return OK


@_group_command(
    "XGROUP DESTROY",
    arity=4,
    flags="write",
    keys=(2, 2, 1),
    since="5.0.0",
    version=2,
    syntax="key group",
    complexity="O(N) for N pending entries",
    summary="Delete a consumer group and its pending entries list. Returns 1 if it existed.",
    key_flags="RW update",
    script_cost=costs.fixed(800),
)
def xgroup_destroy(ctx: Context, argv: Argv) -> Reply:
    gone = _stream_of(ctx, argv).editable_groups().pop(argv[3], None)
    if gone is not None:
        ctx.db.touch(argv[2])
    return int(gone is not None)


@_group_command(
    "XGROUP CREATECONSUMER",
    arity=5,
    flags="write denyoom",
    keys=(2, 2, 1),
    since="6.2.0",
    version=2,
    syntax="key group consumer",
    summary="Create a consumer in a group. Returns 1 if it is new. XREADGROUP also creates consumers.",
    key_flags="RW update",
    script_cost=costs.fixed(800),
)
def xgroup_createconsumer(ctx: Context, argv: Argv) -> Reply:
    _, group = _group_of(ctx, argv)
    if argv[4] in group.consumers:
        return 0
    seen_consumer(ctx, group, argv[4])
    ctx.db.touch(argv[2])
    return 1


@_group_command(
    "XGROUP DELCONSUMER",
    arity=5,
    flags="write",
    keys=(2, 2, 1),
    since="5.0.0",
    version=2,
    syntax="key group consumer",
    complexity="O(N) for N entries that are pending for it",
    summary="Delete a consumer from a group. Returns the number of its pending entries, which are no longer pending.",
    key_flags="RW update",
    script_cost=costs.fixed(800),
)
def xgroup_delconsumer(ctx: Context, argv: Argv) -> Reply:
    _, group = _group_of(ctx, argv)
    if argv[4] not in group.consumers:
        return 0
    ctx.take_elements(len(group.consumers[argv[4]].pending), PAIR_BYTES)
    ctx.db.touch(argv[2])
    return group.drop(argv[4])


@_group_command(
    "XGROUP HELP",
    arity=2,
    flags="",
    since="5.0.0",
    version=2,
    summary="List the XGROUP subcommands.",
    script_cost=costs.fixed(800),
    routing=ANY_SHARD,
)
def xgroup_help(ctx: Context, _argv: Argv) -> Reply:
    return data_help(ctx, "XGROUP")


# ------------------------------------------------------------------ pending
@_group_command(
    "XACK",
    arity=-4,
    flags="write fast",
    keys=(1, 1, 1),
    since="5.0.0",
    version=2,
    syntax="key group id [id ...]",
    complexity="O(log N) for each id, of N pending entries",
    summary="Acknowledge entries, removing them from the group's pending list. Returns the number acknowledged.",
    key_flags="RW update",
    events=no_events,
    script_cost=costs.fixed(100, per_arg=100),
)
def xack(ctx: Context, argv: Argv) -> Reply:
    stream: Stream | None = ctx.db.typed(argv[1], Stream)
    group = None if stream is None else stream.groups.get(argv[2])
    if group is None:
        return 0
    done = sum(map(group.acknowledge, [*map(parse_id, argv[3:])]))
    if done:
        ctx.db.touch(argv[1])
    return done


def _summary(group: Group) -> Reply:
    edges = group.edges()
    if edges is None:
        return [0, None, None, NIL_ARRAY]
    busy = [[name, b"%d" % size] for name, one in sorted(group.consumers.items()) if (size := len(one.pending))]
    return [len(group), id_text(edges[0]), id_text(edges[1]), busy]


@_group_command(
    "XPENDING",
    arity=-3,
    flags="readonly",
    keys=(1, 1, 1),
    since="5.0.0",
    version=2,
    syntax="key group [[IDLE min-idle-time] start end count [consumer]]",
    complexity="O(log N + M) for M of N pending entries examined",
    summary="Inspect delivered but unacknowledged entries: a summary, or each entry's consumer, idle time and delivery count.",
    script_cost=costs.fixed(2500, per_item=100),
)
def xpending(ctx: Context, argv: Argv) -> Reply:
    if len(argv) == 3:
        return _summary(group_at(ctx, argv[1], argv[2])[1])
    options, idle_ms = argv[3:], 0
    if not 3 <= len(options) <= 6:
        raise syntax_error()
    if options[0].upper() == b"IDLE":
        idle_ms, options = parse_int(options[1]), options[2:]
        if len(options) < 3:
            raise syntax_error()
    count = parse_int(options[2])
    low, high = parse_start(options[0]), parse_end(options[1])
    _, group = group_at(ctx, argv[1], argv[2])
    consumer = None
    if len(options) > 3:
        consumer = group.consumers.get(options[3])
        if consumer is None:
            return []
    found: list[Reply] = []
    count_max = counter_reply(ctx, 2**64 - 1)
    for run in group.runs(low, high, consumer):
        found += group.describe(run, count - len(found), ctx.now_ms, idle_ms, count_max)
        ctx.require_elements(len(found), PAIR_BYTES + ELEMENT_BYTES)
        if len(found) >= count:
            break
    return found


# ------------------------------------------------------------------ claim
@dataclass(slots=True)
class _Claim:
    """The options of XCLAIM."""

    delivered_ms: int
    retry_count: int = -1
    force: bool = False
    ids_only: bool = False
    last_id: Id = ID_MIN


def _parse_claim(options: list[bytes], now_ms: int) -> _Claim:
    found, at, last = _Claim(now_ms), 0, len(options) - 1
    while at <= last:
        word = options[at].upper()
        if word == b"FORCE":
            found.force = True
        elif word == b"JUSTID":
            found.ids_only = True
        elif word in {b"IDLE", b"TIME", b"RETRYCOUNT"} and at < last:
            at += 1
            number = parse_int(options[at], f"Invalid {word.decode()} option argument for XCLAIM")
            if word == b"RETRYCOUNT":
                found.retry_count = number
            else:
                at_ms = now_ms - number if word == b"IDLE" else number
                found.delivered_ms = at_ms if 0 <= at_ms <= now_ms else now_ms
        elif word == b"LASTID" and at < last:
            at += 1
            found.last_id = parse_id(options[at])
        else:
            raise CommandError(f"Unrecognized XCLAIM option '{printable_name(options[at])}'")
        at += 1
    return found


@versioned
def _begin_claim(ctx: Context, group: Group, consumer: bytes) -> None:
    """Create the consumer and mark it as seen, even if it will get no entry."""
    seen_consumer(ctx, group, consumer)


def _parse_ids(args: list[bytes]) -> list[Id]:
    """Parse leading arguments as IDs, stopping at the first that is not an ID."""
    ids: list[Id] = []
    for word in args:
        try:
            ids.append(parse_id(word))
        except CommandError:
            break
    return ids


@_group_command(
    "XCLAIM",
    arity=-6,
    flags="write fast",
    keys=(1, 1, 1),
    since="5.0.0",
    version=2,
    syntax="key group consumer min-idle-time id [id ...] [IDLE ms] [TIME unix-time-milliseconds] [RETRYCOUNT count] [FORCE] "
    "[JUSTID] [LASTID id]",
    complexity="O(log N) for each id, of N pending entries",
    summary="Transfer pending entries to another consumer if they have been idle for at least min-idle-time milliseconds.",
    key_flags="RW update",
    events=no_events,
    script_cost=costs.fixed(2500, per_item=100),
    adds_data=always,
)
def xclaim(ctx: Context, argv: Argv) -> Reply:
    stream, group = group_at(ctx, argv[1], argv[2])
    idle_ms = parse_int(argv[4], "Invalid min-idle-time argument for XCLAIM")
    ids = _parse_ids(argv[5:])
    options = _parse_claim(argv[5 + len(ids) :], ctx.now_ms)
    if len(ids) > 1 and not options.ids_only:  # each mention of an ID gets its own copy of the entry
        require_entries(ctx, zip(repeat(stream), ids))
        repeated = [(stream.get(entry_id) or [], times) for entry_id, times in Counter(ids).items() if times > 1]
        ctx.require_memory(sum([times * (ELEMENT_BYTES + len(part)) for fields, times in repeated for part in fields]))
        ctx.require_elements(len(ids), 2 * PAIR_BYTES)
    group.last_id = max(group.last_id, options.last_id)
    _begin_claim(ctx, group, argv[3])
    ctx.db.touch(argv[1])
    claimed: list[Reply] = []
    for entry_id in ids:
        entry, fields = group.find(entry_id), stream.get(entry_id)
        if fields is None:
            group.acknowledge(entry_id)
            continue
        if (entry is None and not options.force) or (entry is not None and entry.claimable_at_ms(idle_ms) > ctx.now_ms):
            continue
        times = (
            options.retry_count
            if options.retry_count >= 0
            else (1 if entry is None else entry.delivery_count) + (not options.ids_only)
        )
        group.deliver(entry_id, active_consumer(ctx, group, argv[3]), options.delivered_ms, times)
        claimed.append(id_text(entry_id) if options.ids_only else [id_text(entry_id), fields])
    return claimed


def _parse_autoclaim(options: list[bytes]) -> tuple[int, bool]:
    """Parse the options of XAUTOCLAIM into (COUNT value, JUSTID given)."""
    count, ids_only = 100, False
    while options:
        word = options[0].upper()
        if word == b"COUNT" and len(options) > 1:
            count, options = parse_int(options[1], "COUNT must be > 0", low=1, high=_CLAIMS_MAX), options[2:]
        elif word == b"JUSTID":
            ids_only, options = True, options[1:]
        else:
            raise syntax_error()
    return count, ids_only


@_group_command(
    "XAUTOCLAIM",
    arity=-6,
    flags="write fast",
    keys=(1, 1, 1),
    since="6.2.0",
    version=2,
    syntax="key group consumer min-idle-time start [COUNT count] [JUSTID]",
    complexity="O(1) if count is small",
    summary="Claim idle pending entries, starting at an ID. Returns the next cursor, the claimed entries and the IDs of deleted entries.",
    key_flags="RW delete",
    events=no_events,
    script_cost=costs.fixed(2500, per_item=100),
    adds_data=always,
)
def xautoclaim(ctx: Context, argv: Argv) -> Reply:
    idle_ms = parse_int(argv[4], "Invalid min-idle-time argument for XAUTOCLAIM")
    start = parse_start(argv[5])
    count, ids_only = _parse_autoclaim(argv[6:])
    stream, group = group_at(ctx, argv[1], argv[2])
    ctx.require_memory(objects_bytes(stream, start, ID_MAX, min(count, len(group) + 1)))
    if may_be_paged(ctx):
        tried = islice(group.pending(start), min(_ATTEMPTS_FACTOR * count, len(group)))
        idle = (entry.entry_id for entry in tried if entry.claimable_at_ms(max(idle_ms, 0)) <= ctx.now_ms)
        require_entries(ctx, zip(repeat(stream), islice(idle, count)))
    ctx.db.touch(argv[1])
    _begin_claim(ctx, group, argv[3])
    seen, next_id = _candidates(ctx, stream, group, start, count, max(idle_ms, 0))
    claimed: list[Reply] = []
    deleted: list[Reply] = []
    consumer: Consumer | None = None
    for entry, fields in seen:
        if fields is None:
            group.acknowledge(entry.entry_id)
            deleted.append(id_text(entry.entry_id))
            continue
        consumer = consumer or active_consumer(ctx, group, argv[3])
        group.deliver(entry.entry_id, consumer, ctx.now_ms, entry.delivery_count + (not ids_only))
        claimed.append(id_text(entry.entry_id) if ids_only else [id_text(entry.entry_id), fields])
    return [id_text(next_id), claimed, deleted]


def _candidates(
    ctx: Context, stream: Stream, group: Group, start: Id, count: int, idle_ms: int
) -> tuple[list[tuple[PendingEntry, list[bytes] | None]], Id]:
    """Find the pending entries for XAUTOCLAIM, from ID ``start`` on: up to ``count`` entries that have been idle for at
    least ``idle_ms`` or were deleted from the stream.

    Return each entry with its fields (None if deleted), and the next cursor (ID_MIN at the end).
    """
    found: list[tuple[PendingEntry, list[bytes] | None]] = []
    for tries, entry in enumerate(group.pending(start)):
        if tries == _ATTEMPTS_FACTOR * count or len(found) == count:
            return found, entry.entry_id
        fields = stream.get(entry.entry_id)
        if fields is None or entry.claimable_at_ms(idle_ms) <= ctx.now_ms:
            found.append((entry, fields))
    return found, ID_MIN
