"""Streams as in Redis 7.0."""

from typing import Any, Final

from raftkv.commands.registry import Argv, Context
from raftkv.commands.streams import args, entries, groups, info, reads
from raftkv.errors import CommandError
from raftkv.legacy import amends, replaces
from raftkv.protocol.replies import Reply
from raftkv.rules import Rule
from raftkv.store.consumers import UNKNOWN, Consumer, Group
from raftkv.store.stream import Id, Stream

_LATER_FIELDS: Final = frozenset((*info._NO_PRODUCERS, b"nacked-count", b"active-time", b"inactive"))


@replaces(entries._check_above_deleted, groups._check_length, groups._begin_claim)
def _skip(*_: object) -> None:
    """These steps did not exist."""


@amends(args._parse_flag)
def _parse_flag(newer: Rule, version: int, word: bytes, found: args.TrimOptions, *, adds: bool) -> bool:
    return word == b"NOMKSTREAM" and newer(version, word, found, adds=adds)


@replaces(args.seen_consumer, args.active_consumer)
def _consumer(ctx: Context, group: Group, name: bytes) -> Consumer:
    return group.consumer(name, ctx.now_ms)


@replaces(groups._entries_read)
def _entries_read(_ctx: Context, _stream: Stream, given: int) -> int:
    return given


@replaces(reads._unbalanced_error)
def _unbalanced_error(_version: int, **_: bool) -> CommandError:
    return CommandError("Unbalanced XREAD list of streams: for each stream key an ID or '$' must be specified.")


@amends(reads._read_after, reads._history_after)
def _without_plus(newer: Rule, *given: Any) -> Any:
    """The ID, which is the last argument, could not be ``+``."""
    return args.parse_id(b"+") if given[-1] == b"+" else newer(*given)


@amends(reads._group_deleted_error)
def _group_deleted_error(newer: Rule, ctx: Context, argv: Argv, key: bytes) -> CommandError | None:
    if newer(ctx, argv, key) is None:
        return None
    if isinstance(ctx.db.get(key), Stream):
        return CommandError("the consumer group this client was blocked on no longer exists", code="NOGROUP")
    return CommandError("the stream key no longer exists", code="UNBLOCKED")


@amends(reads._read_as_consumer)
def _read(newer: Rule, ctx: Context, key: bytes, stream: Stream, group: Group, after: Id, options: object) -> Reply:
    """A read that found no new entry did not create its consumer."""
    if after == reads._NEW and stream.last_entry_id <= group.last_id:
        return []
    return newer(ctx, key, stream, group, after, options)


def _has_gap(stream: Stream, entry_id: Id) -> bool:
    """Gaps before the first entry were ignored."""
    return len(stream) > 0 and stream.deleted_id >= max(entry_id, stream.first_entry_id)


@replaces(reads._advance)
def _advance(_ctx: Context, stream: Stream, group: Group, delivered: list[Id]) -> None:
    for entry_id in delivered:
        if group.read != UNKNOWN and not _has_gap(stream, entry_id):
            group.read += 1
        elif stream.added:
            group.read = stream._position_by_counts(entry_id)
        group.last_id = entry_id


@replaces(info._lag)
def _lag(ctx: Context, stream: Stream, group: Group) -> int | None:
    if not stream.added:
        return 0
    read = group.read
    if read == UNKNOWN or _has_gap(stream, group.last_id):
        read = stream._position_by_counts(group.last_id)
    return None if read == UNKNOWN else args.counter_reply(ctx, stream.added - read)


@amends(info.xinfo_stream, info.xinfo_consumers)
def _xinfo(newer: Rule, ctx: Context, argv: Argv) -> Reply:
    return _without_later_fields(newer(ctx, argv))


def _without_later_fields(reply: Reply) -> Reply:
    if type(reply) is dict:
        return {name: _without_later_fields(value) for name, value in reply.items() if name not in _LATER_FIELDS}
    return [*map(_without_later_fields, reply)] if type(reply) is list else reply
