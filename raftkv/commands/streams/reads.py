"""XREAD and XREADGROUP, which read new entries from several streams, alone or as a member of a consumer group.

The state machine implements BLOCK (:mod:`raftkv.machine.blocked_clients`). The handlers here always return immediately.

Semantics and error messages follow Redis 8.8: https://redis.io/docs/latest/commands/xreadgroup/
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import chain, islice, takewhile
from typing import Final

from raftkv.commands import costs
from raftkv.commands.args import parse_int, syntax_error
from raftkv.commands.events import no_events
from raftkv.commands.held_values import may_be_paged
from raftkv.commands.registry import Argv, Blocking, Context, command
from raftkv.commands.request_memory import check_growth, new_budget
from raftkv.commands.streams.args import active_consumer, counter_reply, group_at, parse_id, seen_consumer
from raftkv.commands.streams.entries import entries_bytes, objects_bytes, require_entries, require_reply
from raftkv.commands.traits import Growth, KeywordKeys, NewOptions
from raftkv.errors import CommandError, LimitError
from raftkv.protocol.replies import NIL_ARRAY, NamedPairs, Reply
from raftkv.rules import versioned
from raftkv.store.consumers import UNKNOWN, Consumer, Group, PendingEntry
from raftkv.store.stream import BLOCK_ENTRIES, ID_MAX, ID_MIN, Id, Stream, id_after, id_before, id_text
from raftkv.versions import LATEST, V8

REPEATED_BYTES_MAX: Final = 16 << 20
"""The limit on the extra data that one XREAD or XREADGROUP can request by naming a stream more than once. Each mention
after the first counts the stream's full size.
"""
_NEW: Final = ID_MAX
"""The internal value of XREADGROUP's ``>``. The largest possible ID therefore means the same as ``>``."""
_LENGTHS: Final = {b"BLOCK": 2, b"CLAIM": 2, b"COUNT": 2, b"GROUP": 3, b"NOACK": 1}


def stream_keys(argv: Argv) -> list[bytes]:
    """Return the keys of ``... STREAMS key [key ...] id [id ...]``, or none if the arguments are invalid."""
    at = 1
    while at < len(argv):
        word = argv[at].upper()
        if word == b"STREAMS":
            count, odd = divmod(len(argv) - at - 1, 2)
            return [] if odd else argv[at + 1 : at + 1 + count]
        if word not in _LENGTHS:
            break
        at += _LENGTHS[word]
    return []


def _option_names(argv: Argv) -> Argv:
    """Return the names of the options that precede STREAMS, in upper case."""
    names, at = [], 1
    while at < len(argv) and (word := argv[at].upper()) in _LENGTHS:
        names.append(word)
        at += _LENGTHS[word]
    return names


def _ids(argv: Argv) -> Argv:
    return argv[len(argv) - len(stream_keys(argv)) :]


@dataclass(slots=True)
class _Options:
    keys: list[bytes] = field(default_factory=list)
    ids: list[bytes] = field(default_factory=list)
    count: int | None = None
    block_ms: int | None = None
    group: bytes | None = None
    consumer: bytes = b""
    no_ack: bool = False
    """Whether NOACK was given."""
    claim_ms: int | None = None
    """The minimum idle time of CLAIM."""


def _parse_block(raw: bytes) -> int:
    """Parse the BLOCK timeout in milliseconds, where 0 means forever. Raises CommandError."""
    millis = parse_int(raw, "timeout is not an integer or out of range")
    if millis < 0:
        raise CommandError("timeout is negative")
    return millis


@versioned
def _parse_claim(raw: bytes, _version: int, *, grouped: bool) -> int:
    if not grouped:
        raise CommandError("The CLAIM option is only supported by XREADGROUP. You called XREAD instead.")
    millis = parse_int(raw, "min-idle-time is not an integer or out of range")
    if millis < 0:
        raise CommandError("min-idle-time must be a positive integer")
    return millis


@versioned
def _unbalanced_error(_version: int, *, grouped: bool) -> CommandError:
    name, ids = ("'xreadgroup'", "ID or '>'") if grouped else ("'xread'", "ID, '+', or '$'")
    return CommandError(f"Unbalanced {name} list of streams: for each stream key an {ids} must be specified.")


def _parse(argv: Argv, version: int = LATEST, *, grouped: bool) -> _Options:
    found, at, last = _Options(), 1, len(argv) - 1
    while at <= last:
        word = argv[at].upper()
        if word == b"STREAMS" and at < last:
            args = argv[at + 1 :]
            if len(args) % 2:
                raise _unbalanced_error(version, grouped=grouped)
            found.keys, found.ids = args[: len(args) // 2], args[len(args) // 2 :]
            break
        if word == b"BLOCK" and at < last:
            found.block_ms = _parse_block(argv[at + 1])
        elif word == b"CLAIM" and at < last:
            found.claim_ms = _parse_claim(argv[at + 1], version, grouped=grouped)
        elif word == b"COUNT" and at < last:
            found.count = max(parse_int(argv[at + 1]), 0) or None
        elif (word == b"GROUP" and at + 1 < last) or word == b"NOACK":
            if not grouped:
                raise CommandError(
                    f"The {word.decode()} option is only supported by XREADGROUP. You called XREAD instead."
                )
            if word == b"NOACK":
                found.no_ack = True
            else:
                found.group, found.consumer = argv[at + 1 : at + 3]
        else:
            raise syntax_error()
        at += _LENGTHS[word]
    if not found.keys:
        raise syntax_error()
    if grouped and found.group is None:
        raise CommandError("Missing GROUP option for XREADGROUP")
    return found


def group_name(argv: Argv) -> bytes:
    """Return the consumer group of XREADGROUP, or an empty name if the arguments are invalid."""
    try:
        return _parse(argv, grouped=True).group or b""
    except CommandError:
        return b""


@versioned
def _check_repeats(ctx: Context, keys: list[bytes]) -> None:
    """Raise CommandError if large streams are named repeatedly, since each mention may copy a whole stream into the
    reply.
    """
    if len(keys) == 1:
        return
    repeated = [(ctx.db.peek(key), mentions - 1) for key, mentions in Counter(keys).items() if mentions > 1]
    if sum(value.memory() * repeats for value, repeats in repeated if isinstance(value, Stream)) > REPEATED_BYTES_MAX:
        raise LimitError("a large stream is named more than once, so nothing was read; name each stream once")


# ------------------------------------------------------------------ blocking
def _for_key(argv: Argv, key: bytes) -> Argv:
    keys = stream_keys(argv)
    return [*argv[: -2 * len(keys)], key, argv[keys.index(key) - len(keys)]]


def _resolve_last_ids(ctx: Context, argv: Argv) -> Argv:
    """Replace each ``$`` with the stream's last ID at the time of the request."""
    keys, resolved = stream_keys(argv), list(argv)
    for at, key in enumerate(keys, -len(keys)):
        if argv[at] == b"$":
            value = ctx.db.get(key)
            resolved[at] = id_text(value.last_id if isinstance(value, Stream) else ID_MIN)
    return resolved


def _group_to_read(ctx: Context, key: bytes, name: bytes) -> tuple[Stream, Group]:
    return group_at(ctx, key, name, " in XREADGROUP with GROUP option")


@versioned
def _group_deleted_error(ctx: Context, argv: Argv, key: bytes) -> CommandError | None:
    name = _parse(argv, grouped=True).group
    assert name is not None
    try:
        _group_to_read(ctx, key, name)
    except CommandError as error:
        return error
    return None


def _deliverable_at_ms(argv: Argv, stream: Stream) -> int | None:
    """Return the time from which a blocked XREADGROUP gets entries from the stream as it is now, or None for never."""
    options = _parse(argv, grouped=True)
    group = stream.groups.get(options.group or b"")
    if group is None or stream.last_entry_id > group.last_id:
        return 0
    if options.claim_ms is None:
        return None
    oldest = next(group.by_idle_time(stream.__contains__, stream.last_id), None)
    return None if oldest is None else oldest.claimable_at_ms(options.claim_ms)


def idle_since_ms(ctx: Context, argv: Argv) -> int | None:
    """If an XREADGROUP of one stream would do nothing but renew its consumer's last-seen time, return that time."""
    options = _parse(argv, grouped=True)
    stream = ctx.db.peek(options.keys[0])
    group = stream.groups.get(options.group or b"") if isinstance(stream, Stream) else None
    if group is None or options.ids != [b">"] or (consumer := group.consumers.get(options.consumer)) is None:
        return None
    at_ms = _deliverable_at_ms(argv, stream)
    return consumer.seen_ms if at_ms is None or at_ms > ctx.now_ms else None


def _no_undo(_argv: Argv, _reply: Reply) -> list[Argv]:
    """Return no commands: a blocking stream read needs no undoing if its reply never reaches the client.

    Reading leaves the entries in the stream. Entries read through a consumer group stay pending and can be claimed.
    """
    return []


def _blocking_spec(*, grouped: bool) -> Blocking:
    return Blocking(
        lambda argv: _parse(argv, grouped=grouped).block_ms,
        "stream",
        stream_keys,
        _for_key,
        _no_undo,
        resolve=None if grouped else _resolve_last_ids,
        unblock_error=_group_deleted_error if grouped else None,
        ready_at_ms=_deliverable_at_ms if grouped else None,
        rereads_all_keys=True,
        wakes_by_time=lambda argv: b"CLAIM" in _option_names(argv),
    )


# ------------------------------------------------------------------ XREAD
@command(
    "XREAD",
    arity=-4,
    flags="readonly blocking movablekeys",
    group="stream",
    since="5.0.0",
    version=2,
    key_finder=stream_keys,
    syntax="[COUNT count] [BLOCK milliseconds] STREAMS key [key ...] id [id ...]",
    complexity="O(log N + M) for each stream, for M of N entries",
    summary="Read the entries after the given IDs from one or more streams. $ means the last ID, and + reads the last entry. "
    "BLOCK waits for new entries.",
    keyword_keys=(KeywordKeys("RO access", "STREAMS", start=1, last=-1, limit=2),),
    script_cost=costs.fixed(2500, per_item=100),
    blocking=_blocking_spec(grouped=False),
    new_options=NewOptions(V8, b"+", _ids),
)
def xread(ctx: Context, argv: Argv) -> Reply:
    options = _parse(argv, ctx.version, grouped=False)
    wanted: list[tuple[bytes, Stream | None, Id]] = []
    for key, raw in zip(options.keys, options.ids, strict=True):
        stream: Stream | None = ctx.db.typed(key, Stream)
        if raw == b">":
            raise CommandError(
                "The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option."
            )
        wanted.append((key, stream, _read_after(ctx, stream, raw)))
    _check_repeats(ctx, options.keys)
    if len(wanted) > 1 and may_be_paged(ctx):
        _require_contents(ctx, [(stream, after) for _, stream, after in wanted if stream is not None], options.count)
    found, size = NamedPairs(), 0
    for key, stream, after in wanted:
        if stream is not None and stream.last_entry_id > after:
            require_reply(ctx, size := size + entries_bytes(ctx, stream, after, ID_MAX, options.count))
            found.append((key, stream.replies_between(id_after(after) or ID_MAX, ID_MAX, options.count)))
    return found or NIL_ARRAY


def _require_contents(
    ctx: Context, new: list[tuple[Stream, Id]], count: int | None, pending: Iterable[tuple[Stream, Id]] = ()
) -> None:
    """Raise LimitError unless ``pending`` entries fit into one reply with the entries after an ID in several streams.

    :func:`entries_bytes` leaves out the first entry of each stream, which may be the only one and of any size.
    """
    new = [(stream, start) for stream, after in new if (start := id_after(after)) is not None]
    size = 0 if count == 1 else sum([stream.bytes_between(start, ID_MAX, count) for stream, start in new])
    first = ((stream, entry_id) for stream, start in new for entry_id in stream.ids_between(start, ID_MAX, 1))
    require_entries(ctx, chain(first, pending), size)


@versioned
def _read_after(_ctx: Context, stream: Stream | None, raw: bytes) -> Id:
    """Return the ID after which XREAD starts. Raises CommandError."""
    if raw == b"$":
        return ID_MIN if stream is None else stream.last_id
    if raw == b"+":
        return ID_MIN if stream is None else id_before(stream.last_entry_id) or ID_MIN
    return parse_id(raw)


# ------------------------------------------------------------------ XREADGROUP
@command(
    "XREADGROUP",
    arity=-7,
    flags="write blocking movablekeys",
    group="stream",
    since="5.0.0",
    version=2,
    key_finder=stream_keys,
    syntax="GROUP group consumer [COUNT count] [BLOCK milliseconds] [CLAIM min-idle-time] [NOACK] "
    "STREAMS key [key ...] id [id ...]",
    complexity="O(log N + M) for each stream, for M of N entries",
    summary="Read entries as a group consumer: new entries with >, or its own pending entries after an ID. "
    "CLAIM first takes over idle pending entries. BLOCK waits for entries.",
    keyword_keys=(KeywordKeys("RO access", "STREAMS", start=4, last=-1, limit=2),),
    events=no_events,
    script_cost=costs.fixed(2500, per_item=100),
    growth=Growth.AMPLIFYING,
    blocking=_blocking_spec(grouped=True),
    new_options=NewOptions(V8, b"CLAIM", _option_names),
)
def xreadgroup(ctx: Context, argv: Argv) -> Reply:
    options = _parse(argv, ctx.version, grouped=True)
    assert options.group is not None
    wanted: list[tuple[bytes, Stream, Group, Id]] = []
    for key, raw in zip(options.keys, options.ids, strict=True):
        stream, group = _group_to_read(ctx, key, options.group)
        wanted.append((key, stream, group, _NEW if raw == b">" else _history_after(ctx, raw)))
    _check_repeats(ctx, options.keys)
    if (limits := ctx.keyspace.job_limits) is not None and limits.request_bytes_max:
        _admit_delivery(ctx, wanted, options)
    found = NamedPairs()
    for key, stream, group, after in wanted:
        entries = _read_as_consumer(ctx, key, stream, group, after, options)
        if entries or after != _NEW:
            found.append((key, entries))
    return found or NIL_ARRAY


@versioned
def _history_after(_ctx: Context, raw: bytes) -> Id:
    if raw in {b"$", b"+"}:
        sign = raw.decode()
        raise CommandError(
            f"The {sign} ID is meaningless in the context of XREADGROUP: you want to read the history of this "
            f"consumer by specifying a proper ID, or use the > ID to get new messages. The {sign} ID would just "
            "return an empty result set."
        )
    return parse_id(raw)


@versioned
def _read_as_consumer(
    ctx: Context, key: bytes, stream: Stream, group: Group, after: Id, options: _Options
) -> list[Reply]:
    consumer = seen_consumer(ctx, group, options.consumer)
    ctx.db.touch(key)
    if after != _NEW:
        return _history(ctx, stream, group, consumer, after, options.count)
    entries = [] if options.claim_ms is None else _claim(ctx, stream, group, options, options.claim_ms)
    return entries + _deliver_new(ctx, stream, group, options, options.count and options.count - len(entries))


def _admit_delivery(ctx: Context, wanted: list[tuple[bytes, Stream, Group, Id]], options: _Options) -> None:
    """Raise LimitError unless the reply and the new pending entries fit. A consumer can always get its own again."""
    if any(
        (after == _NEW and not options.no_ack) or options.consumer not in group.consumers for *_, group, after in wanted
    ):
        check_growth(ctx.memory or new_budget(ctx))
    if (is_paged := may_be_paged(ctx)) or not 0 < (options.count or 0) <= BLOCK_ENTRIES:
        ctx.require_memory(sum([_delivery_bytes(ctx, *item[1:], options) for item in wanted]))
    if is_paged and (len(wanted) > 1 or wanted[0][3] != _NEW or options.claim_ms is not None):
        new = [(stream, group.last_id) for _, stream, group, after in wanted if after == _NEW]
        _require_contents(ctx, new, options.count, _delivered_again(ctx, wanted, options))


def _delivered_again(
    ctx: Context, wanted: list[tuple[bytes, Stream, Group, Id]], options: _Options
) -> Iterator[tuple[Stream, Id]]:
    for _, stream, group, after in wanted:
        if after != _NEW and (consumer := group.consumers.get(options.consumer)) is not None:
            again = group.pending(id_after(after) or ID_MIN, consumer)
        elif after == _NEW and options.claim_ms is not None:
            again = _idle(ctx, stream, group, options.claim_ms)
        else:
            continue
        yield from ((stream, entry.entry_id) for entry in islice(again, options.count))


def _delivery_bytes(ctx: Context, stream: Stream, group: Group, after: Id, options: _Options) -> int:
    """Estimate the memory of the entries that a consumer gets from one stream."""
    size = entries_bytes(ctx, stream, group.last_id, ID_MAX, options.count) if after == _NEW else 0
    if len(group) and (after != _NEW or options.claim_ms is not None):
        size += objects_bytes(stream, ID_MIN, ID_MAX, min(options.count or len(group), len(group)))
    return size


def _idle(ctx: Context, stream: Stream, group: Group, idle_ms: int) -> Iterator[PendingEntry]:
    return takewhile(
        lambda entry: entry.claimable_at_ms(idle_ms) <= ctx.now_ms,
        group.by_idle_time(stream.__contains__, stream.last_id),
    )


def _claim(ctx: Context, stream: Stream, group: Group, options: _Options, idle_ms: int) -> list[Reply]:
    """Take over the pending entries that have been idle for ``idle_ms``, longest first. Each reply also has the entry's
    idle time and its number of earlier deliveries.
    """
    entries: list[Reply] = []
    for entry_id, _, delivered_ms, count in list(islice(_idle(ctx, stream, group, idle_ms), options.count)):
        group.deliver(entry_id, active_consumer(ctx, group, options.consumer), ctx.now_ms, count + 1)
        idle_reply = max(ctx.now_ms - delivered_ms, 0)
        entries.append([id_text(entry_id), stream.get(entry_id), idle_reply, counter_reply(ctx, count)])
    return entries


def _deliver_new(ctx: Context, stream: Stream, group: Group, options: _Options, count: int | None) -> list[Reply]:
    """Deliver the consumer group's new entries and mark them pending. With NOACK, they count as acknowledged at once."""
    if stream.last_entry_id <= group.last_id:
        return []
    start = id_after(group.last_id) or ID_MAX
    ids, entries = stream.ids_between(start, ID_MAX, count), stream.replies_between(start, ID_MAX, count)
    _advance(ctx, stream, group, ids)
    if ids and not options.no_ack:
        group.deliver_new(ids, active_consumer(ctx, group, options.consumer), ctx.now_ms)
    return entries if options.claim_ms is None else [[*entry, 0, 0] for entry in entries]


@versioned
def _advance(_ctx: Context, stream: Stream, group: Group, ids: list[Id]) -> None:
    """Move the group past the entries with these IDs, and count them as read."""
    first_id = stream.first_entry_id
    for done, entry_id in enumerate(ids):
        if group.read != UNKNOWN and group.last_id >= first_id and not stream.has_deleted_from(group.last_id):
            group.read, group.last_id = group.read + len(ids) - done, ids[-1]  # no gap follows
            return
        if stream.added:
            group.read = stream.position_of(entry_id)
        group.last_id = entry_id


def _history(
    ctx: Context, stream: Stream, group: Group, consumer: Consumer, after: Id, count: int | None
) -> list[Reply]:
    """Redeliver the consumer's pending entries after an ID. Deleted entries are returned with nil fields."""
    entries: list[Reply] = []
    start = id_after(after) or ID_MIN
    for entry in list(islice(group.pending(start, consumer), count)):
        fields = stream.get(entry.entry_id)
        if fields is not None:
            group.deliver(entry.entry_id, consumer, ctx.now_ms, entry.delivery_count + 1)
        entries.append([id_text(entry.entry_id), NIL_ARRAY if fields is None else fields])
    return entries
