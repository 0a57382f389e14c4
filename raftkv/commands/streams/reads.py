"""XREAD and XREADGROUP, which read new entries from several streams, alone or as a member of a consumer group.

The state machine implements BLOCK (:mod:`raftkv.machine.blocked_clients`). The handlers here always return immediately.

Semantics and error messages follow Redis 7.0: https://redis.io/docs/latest/commands/xreadgroup/
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from raftkv.commands import costs
from raftkv.commands.args import parse_int, syntax_error
from raftkv.commands.events import no_events
from raftkv.commands.registry import Argv, Blocking, Context, command
from raftkv.commands.streams.args import group_at, parse_id
from raftkv.commands.streams.entries import entries_reply
from raftkv.commands.traits import Growth, KeywordKeys
from raftkv.errors import CommandError
from raftkv.protocol.replies import NIL_ARRAY, NamedPairs, Reply
from raftkv.store.consumers import UNKNOWN, Consumer, Group
from raftkv.store.stream import ID_MAX, ID_MIN, Id, Stream, id_after, id_text
from raftkv.versions import V4

REPEATED_BYTES_MAX: Final = 16 << 20
"""The limit on the extra data that one XREAD or XREADGROUP can request by naming a stream more than once. Each mention
after the first counts the stream's full size.
"""
_NEW: Final = ID_MAX
"""The internal value of XREADGROUP's ``>``. The largest possible ID therefore means the same as ``>``."""
_LENGTHS: Final = {b"BLOCK": 2, b"COUNT": 2, b"GROUP": 3, b"NOACK": 1}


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


def _parse_block(raw: bytes) -> int:
    """Parse the BLOCK timeout in milliseconds, where 0 means forever. Raises CommandError."""
    millis = parse_int(raw, "timeout is not an integer or out of range")
    if millis < 0:
        raise CommandError("timeout is negative")
    return millis


def _parse(argv: Argv, *, grouped: bool) -> _Options:
    found, at, last = _Options(), 1, len(argv) - 1
    while at <= last:
        word = argv[at].upper()
        if word == b"STREAMS" and at < last:
            args = argv[at + 1 :]
            if len(args) % 2:
                raise CommandError(
                    "Unbalanced XREAD list of streams: for each stream key an ID or '$' must be specified."
                )
            found.keys, found.ids = args[: len(args) // 2], args[len(args) // 2 :]
            break
        if word == b"BLOCK" and at < last:
            found.block_ms = _parse_block(argv[at + 1])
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


def _check_repeats(ctx: Context, keys: list[bytes]) -> None:
    """Raise CommandError if large streams are named repeatedly, since each mention may copy a whole stream into the
    reply.
    """
    if ctx.version < V4 or len(keys) == 1:
        return
    repeated = [(ctx.db.peek(key), mentions - 1) for key, mentions in Counter(keys).items() if mentions > 1]
    if sum(value.memory() * repeats for value, repeats in repeated if isinstance(value, Stream)) > REPEATED_BYTES_MAX:
        raise CommandError("a large stream is named more than once, so nothing was read; name each stream once")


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


def _group_deleted_error(argv: Argv, value: object) -> CommandError | None:
    if not isinstance(value, Stream):
        return CommandError("the stream key no longer exists", code="UNBLOCKED")
    if _parse(argv, grouped=True).group not in value.groups:
        return CommandError("the consumer group this client was blocked on no longer exists", code="NOGROUP")
    return None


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
    summary="Read the entries after the given IDs from one or more streams. $ means the last ID. BLOCK waits for new entries.",
    keyword_keys=(KeywordKeys("RO access", "STREAMS", start=1, last=-1, limit=2),),
    script_cost=costs.fixed(2500, per_item=100),
    blocking=_blocking_spec(grouped=False),
)
def xread(ctx: Context, argv: Argv) -> Reply:
    options = _parse(argv, grouped=False)
    wanted: list[tuple[bytes, Stream | None, Id]] = []
    for key, raw in zip(options.keys, options.ids, strict=True):
        stream: Stream | None = ctx.db.typed(key, Stream)
        if raw == b">":
            raise CommandError(
                "The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option."
            )
        last_id = ID_MIN if stream is None else stream.last_id
        wanted.append((key, stream, last_id if raw == b"$" else parse_id(raw)))
    _check_repeats(ctx, options.keys)
    found = NamedPairs()
    for key, stream, after in wanted:
        if stream is not None and stream.last_entry_id > after:
            entries = stream.between(id_after(after) or ID_MAX, ID_MAX, options.count)
            found.append((key, entries_reply(entries)))
    return found or NIL_ARRAY


# ------------------------------------------------------------------ XREADGROUP
@command(
    "XREADGROUP",
    arity=-7,
    flags="write blocking movablekeys",
    group="stream",
    since="5.0.0",
    version=2,
    key_finder=stream_keys,
    syntax="GROUP group consumer [COUNT count] [BLOCK milliseconds] [NOACK] STREAMS key [key ...] id [id ...]",
    complexity="O(log N + M) for each stream, for M of N entries",
    summary="Read entries as a group consumer: new entries with >, or its own pending entries after an ID. "
    "BLOCK waits for new entries.",
    keyword_keys=(KeywordKeys("RO access", "STREAMS", start=4, last=-1, limit=2),),
    events=no_events,
    script_cost=costs.fixed(2500, per_item=100),
    growth=Growth.AMPLIFYING,
    blocking=_blocking_spec(grouped=True),
)
def xreadgroup(ctx: Context, argv: Argv) -> Reply:
    options = _parse(argv, grouped=True)
    assert options.group is not None
    wanted: list[tuple[bytes, Stream, Group, Id]] = []
    for key, raw in zip(options.keys, options.ids, strict=True):
        ctx.db.typed(key, Stream)
        stream, group = group_at(ctx, key, options.group, " in XREADGROUP with GROUP option")
        if raw == b"$":
            raise CommandError(
                "The $ ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer by "
                "specifying a proper ID, or use the > ID to get new messages. The $ ID would just return an empty result set."
            )
        wanted.append((key, stream, group, _NEW if raw == b">" else parse_id(raw)))
    _check_repeats(ctx, options.keys)
    found = NamedPairs()
    for key, stream, group, after in wanted:
        if after == _NEW and stream.last_entry_id <= group.last_id:
            continue
        consumer = group.consumer(options.consumer, ctx.now_ms)
        entries = (
            _deliver_new(ctx, stream, group, None if options.no_ack else consumer, options.count)
            if after == _NEW
            else _history(ctx, stream, group, consumer, after, options.count)
        )
        found.append((key, entries))
        ctx.db.touch(key)
    return found or NIL_ARRAY


def _deliver_new(
    ctx: Context, stream: Stream, group: Group, consumer: Consumer | None, count: int | None
) -> list[Reply]:
    """Deliver the consumer group's new entries and mark them pending for ``consumer``. If ``consumer`` is None (NOACK),
    they count as acknowledged at once.
    """
    entries = stream.between(id_after(group.last_id) or ID_MAX, ID_MAX, count)
    for entry_id, _ in entries:
        if group.read != UNKNOWN and not stream.has_deleted_from(entry_id):
            group.read += 1
        elif stream.added:
            group.read = stream.position_of(entry_id)
        group.last_id = entry_id
        if consumer is not None:
            group.deliver(entry_id, consumer, ctx.now_ms, 1)
    return entries_reply(entries)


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
