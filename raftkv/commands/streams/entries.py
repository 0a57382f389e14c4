"""Stream commands that add, read and remove entries.

Auto-generated IDs come from the log entry's timestamp, so they are the same on every replica. IDs never decrease.

Semantics and error messages follow Redis 8.8 (7.0 before cluster version 8):
https://redis.io/docs/latest/commands/?group=stream
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from itertools import islice
from typing import Final

from raftkv.commands import costs
from raftkv.commands.args import parse_int, syntax_error, wrong_arity
from raftkv.commands.held_values import may_be_paged, reply_bytes
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.request_memory import ELEMENT_BYTES, PAIR_BYTES
from raftkv.commands.streams.args import (
    POLICIES,
    check_trim,
    parse_end,
    parse_id,
    parse_new_id,
    parse_start,
    parse_trim,
    trim_option_words,
)
from raftkv.commands.traits import Cost, NewOptions
from raftkv.errors import CommandError
from raftkv.protocol.replies import NIL_ARRAY, OK, Reply
from raftkv.rules import versioned
from raftkv.store.stream import BLOCK_ENTRIES, ID_MAX, ID_MIN, Id, Stream, id_after, id_of, id_text
from raftkv.store.value_types.streams import STREAM
from raftkv.versions import V8

_ENTRY_BYTES_MAX: Final = 1 << 30
_POLICY_OPTIONS: Final = NewOptions(V8, b" ".join(POLICIES), trim_option_words)
_stream_command = partial(command, keys=(1, 1, 1), group="stream", since="5.0.0")


def _trim_cost(steps: int, per_entry: int) -> Cost:
    """Return the script cost of a command that trims. DELREF and ACKED also pay for each look-up in a group."""
    by_size = costs.by_size_change(steps, per_entry)
    return lambda run: by_size(run) + 100 * run.examined


def entries_bytes(ctx: Context, stream: Stream, low: Id, high: Id, count: int | None, *, reverse: bool = False) -> int:
    """Estimate the memory of a reply with up to ``count`` entries of a range."""
    if count and count <= BLOCK_ENTRIES and ctx.keyspace.job_limits is None:  # this case only saves calls
        return 0
    size = (
        reply_bytes(stream.bytes_between(low, high, count, reverse=reverse)) if count != 1 and may_be_paged(ctx) else 0
    )
    return size + objects_bytes(stream, low, high, count)


def require_entries(ctx: Context, entries: Iterable[tuple[Stream, Id]], size: int = 0) -> None:
    """Raise LimitError unless the entries with these IDs fit into a reply, beside contents of ``size`` bytes. One entry
    always fits.
    """
    for stream, entry_id in islice(entries, 1, None) if may_be_paged(ctx) else ():
        ctx.require_memory(reply_bytes(size := size + sum(map(len, stream.get(entry_id) or ()))))


def objects_bytes(stream: Stream, low: Id, high: Id, count: int | None) -> int:
    """Like :func:`entries_bytes`, without the contents. The entries of one block count nothing."""
    if (count and count <= BLOCK_ENTRIES) or (most := min(count or len(stream), len(stream))) <= BLOCK_ENTRIES:
        return 0
    entries, fields = stream.estimate_between(low, high)
    return min(entries, most) * (2 * PAIR_BYTES + fields * ELEMENT_BYTES)


def require_reply(ctx: Context, size: int) -> None:
    """Call this before a read builds a reply of ``size`` bytes, as :func:`entries_bytes` counts them."""
    if size:
        ctx.require_memory(size)
        ctx.expect(size // 2)


def create_stream(ctx: Context, key: bytes) -> Stream:
    """Create an empty stream at ``key`` and return it."""
    stream = Stream()
    ctx.keyspace.mark_used(STREAM)
    ctx.db.set(key, stream)
    return stream


# ------------------------------------------------------------------ add
@_stream_command(
    "XADD",
    arity=-5,
    flags="write denyoom fast",
    version=2,
    syntax="key [NOMKSTREAM] [KEEPREF | DELREF | ACKED] [<MAXLEN | MINID> [= | ~] threshold [LIMIT count]] "
    "<* | id> field value [field value ...]",
    complexity="O(1), and O(N) for N entries that are trimmed",
    summary="Append an entry to a stream. Returns its ID, which * generates from the log timestamp.",
    key_flags="RW update",
    script_cost=_trim_cost(800, 20),
    new_options=_POLICY_OPTIONS,
)
def xadd(ctx: Context, argv: Argv) -> Reply:
    trim = parse_trim(argv, adds=True, version=ctx.version)
    given = None
    if trim.end < len(argv) and argv[trim.end] != b"*":
        given = parse_new_id(argv[trim.end])
    check_trim(trim, adds=True)
    fields = argv[trim.end + 1 :]
    if not fields or len(fields) % 2:
        raise wrong_arity(argv)
    if given == (ID_MIN, True):
        raise CommandError("The ID specified in XADD must be greater than 0-0")
    stream: Stream | None = ctx.db.typed(argv[1], Stream)
    if stream is None and not trim.create:
        return None
    entry_id = _new_id(ctx, ID_MIN if stream is None else stream.last_id, given)
    if sum(map(len, fields)) > _ENTRY_BYTES_MAX:
        raise CommandError("Elements are too large to be stored")
    if stream is None:
        stream = create_stream(ctx, argv[1])
    elif trim.policy and ctx.keyspace.job_limits is not None:
        trim.admit(ctx, stream, 1)
    _append(ctx, stream, entry_id, fields)
    trim(ctx, stream)
    ctx.db.touch(argv[1])
    return id_text(entry_id)


@versioned
def _append(_ctx: Context, stream: Stream, entry_id: Id, fields: Argv) -> None:
    stream.append(entry_id, fields)


def _new_id(ctx: Context, last_id: Id, given: tuple[Id, bool] | None) -> Id:
    """Return the ID for the next entry. Raises CommandError if it would not exceed ``last_id``."""
    if last_id == ID_MAX:
        raise CommandError("The stream has exhausted the last possible ID, unable to add more items")
    if given is None:
        return max(id_of(ctx.now_ms, 0), id_after(last_id) or ID_MAX)
    entry_id, complete = given
    if not complete and entry_id[:8] == last_id[:8]:
        entry_id = id_after(last_id) or ID_MAX
        if entry_id[:8] != last_id[:8]:
            entry_id = ID_MIN
    if entry_id <= last_id:
        raise CommandError("The ID specified in XADD is equal or smaller than the target stream top item")
    return entry_id


# ------------------------------------------------------------------ read
@_stream_command(
    "XLEN",
    arity=2,
    flags="readonly fast",
    version=2,
    syntax="key",
    summary="Get the number of entries in a stream.",
    key_flags="RO",
    script_cost=costs.no_cost,
)
def xlen(ctx: Context, argv: Argv) -> Reply:
    stream: Stream | None = ctx.db.typed(argv[1], Stream)
    return 0 if stream is None else len(stream)


def _range(ctx: Context, argv: Argv, *, reverse: bool) -> Reply:
    first, last = (argv[3], argv[2]) if reverse else (argv[2], argv[3])
    low, high = parse_start(first), parse_end(last)
    count = None
    options = argv[4:]
    while options:
        if len(options) < 2 or options[0].upper() != b"COUNT":
            raise syntax_error()
        count = max(parse_int(options[1]), 0)
        options = options[2:]
    stream: Stream | None = ctx.db.typed(argv[1], Stream)
    if stream is None:
        return []
    if count == 0:
        return NIL_ARRAY
    if size := entries_bytes(ctx, stream, low, high, count, reverse=reverse):
        require_reply(ctx, size)
    return stream.replies_between(low, high, count, reverse=reverse)


@_stream_command(
    "XRANGE",
    arity=-4,
    flags="readonly",
    version=2,
    syntax="key start end [COUNT count]",
    complexity="O(log N + M) for M of N entries",
    summary="Get the entries in a range of IDs. ( makes a bound exclusive; - and + are the smallest and largest IDs.",
    script_cost=costs.fixed(2500, per_item=100),
)
def xrange(ctx: Context, argv: Argv) -> Reply:
    return _range(ctx, argv, reverse=False)


@_stream_command(
    "XREVRANGE",
    arity=-4,
    flags="readonly",
    version=2,
    syntax="key end start [COUNT count]",
    complexity="O(log N + M) for M of N entries",
    summary="Like XRANGE, but return the newest entry first.",
    script_cost=costs.fixed(2500, per_item=100),
)
def xrevrange(ctx: Context, argv: Argv) -> Reply:
    return _range(ctx, argv, reverse=True)


# ------------------------------------------------------------------ remove
@_stream_command(
    "XDEL",
    arity=-3,
    flags="write fast",
    version=2,
    syntax="key id [id ...]",
    complexity="O(log N) for each id, of N entries",
    summary="Delete stream entries by ID. Returns the number deleted.",
    key_flags="RW delete",
    script_cost=costs.fixed(100, per_arg=100),
)
def xdel(ctx: Context, argv: Argv) -> Reply:
    stream: Stream | None = ctx.db.typed(argv[1], Stream)
    if stream is None:
        return 0
    removed = sum([stream.delete(entry_id) for entry_id in [parse_id(raw) for raw in argv[2:]]])
    if removed:
        ctx.db.touch(argv[1])
    return removed


@_stream_command(
    "XTRIM",
    arity=-4,
    flags="write",
    version=2,
    syntax="key <MAXLEN | MINID> [= | ~] threshold [LIMIT count] [KEEPREF | DELREF | ACKED]",
    complexity="O(N) for N entries that are removed",
    summary="Remove the oldest entries, down to a length (MAXLEN) or below an ID (MINID). ~ may keep a few more.",
    key_flags="RW delete",
    script_cost=_trim_cost(1200, 40),
    new_options=_POLICY_OPTIONS,
)
def xtrim(ctx: Context, argv: Argv) -> Reply:
    trim = parse_trim(argv, adds=False, version=ctx.version)
    check_trim(trim, adds=False)
    stream: Stream | None = ctx.db.typed(argv[1], Stream)
    if stream is None:
        return 0
    if trim.policy and ctx.keyspace.job_limits is not None:
        trim.admit(ctx, stream)
    if removed := trim(ctx, stream):
        ctx.db.touch(argv[1])
    return removed


@_stream_command(
    "XSETID",
    arity=-3,
    flags="write denyoom fast",
    version=2,
    syntax="key last-id [ENTRIESADDED entries-added] [MAXDELETEDID max-deleted-id]",
    summary="Set the last ID of a stream, which new IDs must exceed. Intended for tools that copy streams.",
    key_flags="RW update",
    script_cost=costs.fixed(800),
)
def xsetid(ctx: Context, argv: Argv) -> Reply:
    last_id, added, deleted_id = parse_id(argv[2]), None, ID_MIN
    options = argv[3:]
    while options:
        word, value = options[0].upper(), options[1:2]
        if word == b"ENTRIESADDED" and value:
            added = parse_int(value[0])
            if added < 0:
                raise CommandError("entries_added must be positive")
        elif word == b"MAXDELETEDID" and value:
            deleted_id = parse_id(value[0])
            if last_id < deleted_id:
                raise CommandError("The ID specified in XSETID is smaller than the provided max_deleted_entry_id")
        else:
            raise syntax_error()
        options = options[2:]
    stream: Stream | None = ctx.db.typed(argv[1], Stream)
    if stream is None:
        raise CommandError("no such key")
    _check_above_deleted(ctx, stream, last_id)
    if len(stream):
        if last_id < stream.last_entry_id:
            raise CommandError("The ID specified in XSETID is smaller than the target stream top item")
        if added is not None and added < len(stream):
            raise CommandError("The entries_added specified in XSETID is smaller than the target stream length")
    if last_id < stream.last_id:
        for group in stream.groups.values():
            group.reset_claim_index()
    stream.set_counts(last_id, stream.added if added is None else added)
    if deleted_id != ID_MIN:
        stream.deleted_id = deleted_id
    ctx.db.touch(argv[1])
    return OK


@versioned
def _check_above_deleted(_ctx: Context, stream: Stream, last_id: Id) -> None:
    if last_id < stream.deleted_id:
        raise CommandError("The ID specified in XSETID is smaller than current max_deleted_entry_id")
