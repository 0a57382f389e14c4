"""Converts a stream, in memory or in an RDB file, into the commands that recreate it. The commands omit their key.

They are the same commands that Redis writes to its append-only files. Pending entries whose stream entry was deleted
are lost.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator
from itertools import repeat
from typing import Final, TypeAlias

from raftkv.fast import append_stream_node
from raftkv.store.rdb.encodings import PackedError, listpack
from raftkv.store.rdb.primitives import Reader
from raftkv.store.stream import ID_MIN, Block, Id, Stream, id_of, id_text
from raftkv.store.value_types.streams.rdb_writer import SAME_FIELDS

KeylessCommand: TypeAlias = tuple[bytes, ...]
"""The arguments of a command, without its key."""

BEFORE_7, REDIS_7_0, REDIS_7_2, REDIS_8_6, REDIS_8_8 = 15, 19, 21, 26, 27
"""The RDB type numbers of streams, by the Redis version that introduced them."""
NO_CONSUMER: Final = b""
"""The empty consumer name under which Redis shows entries released with XNACK."""
PRODUCERS: Final = "ids of idempotent producers"
PRODUCER_LIMITS: Final = "XCFGSET limits of a stream"
_DEFAULT_PRODUCER_LIMITS: Final = 100, 100
"""The seconds for which Redis remembers a producer's ids, and how many."""
_U64: Final = 1 << 64
_ID_BYTES: Final = 16
_COUNTER_MAX: Final = (1 << 63) - 1
_COUNTER_POSITIONS: Final = {b"XSETID": 3, b"XGROUP": 5, b"XCLAIM": 8}
"""The argument positions of the ENTRIESADDED, ENTRIESREAD and RETRYCOUNT values in this module's commands."""


def with_key(args: KeylessCommand, key: bytes) -> list[bytes]:
    """Return the stream command ``args``, which was built without a key, with ``key`` inserted at the right
    position.
    """
    at = 2 if args[0] == b"XGROUP" else 1
    return [*args[:at], key, *args[at:]]


def within_limits(args: KeylessCommand) -> KeylessCommand:
    """Clamp the arguments of a command that recreates a stream, so that the command will be accepted.

    A stream can reach states that XSETID and similar commands reject as arguments. A counter, such as the number of
    entries ever added, can grow beyond the largest accepted value. The highest deleted ID can also exceed the stream's
    last ID, if XSETID has lowered the last ID.
    """
    if args[0] == b"XSETID" and len(args) > 5:
        args = (*args[:5], min(args[1], args[5], key=lambda text: [*map(int, text.split(b"-"))]))
    at = _COUNTER_POSITIONS.get(args[0])
    if at is None or len(args) <= at or int(args[at]) <= _COUNTER_MAX:
        return args
    return (*args[:at], b"%d" % _COUNTER_MAX, *args[at + 1 :])


def stream_commands(stream: Stream) -> Iterator[KeylessCommand]:
    """Yield the commands that recreate an in-memory stream."""
    for entry_id, fields in stream:
        yield (b"XADD", id_text(entry_id), *fields)
    if not len(stream):
        yield _create_empty(stream.last_id)
    yield _counts(stream.last_id, stream.added, stream.deleted_id)
    for name, group in stream.groups.items():
        yield _group(name, group.last_id, group.read)
        for consumer in group.sorted_consumers():
            yield (b"XGROUP", b"CREATECONSUMER", name, consumer.name)
            for entry in group.pending(consumer=consumer):
                yield claim(name, consumer.name, entry.entry_id, entry.delivered_ms, entry.delivery_count)
        for entry in group.pending() if group.released else ():
            if entry.consumer is None:
                yield claim(name, NO_CONSUMER, entry.entry_id, 0, entry.delivery_count)


def _create_empty(last_id: Id) -> KeylessCommand:
    return (b"XADD", b"MAXLEN", b"0", id_text(max(last_id, id_of(0, 1))), b"x", b"y")


def _counts(last_id: Id, added: int, deleted_id: Id) -> KeylessCommand:
    return (b"XSETID", id_text(last_id), b"ENTRIESADDED", b"%d" % added, b"MAXDELETEDID", id_text(deleted_id))


def _group(name: bytes, last_id: Id, read: int) -> KeylessCommand:
    return (b"XGROUP", b"CREATE", name, id_text(last_id), b"ENTRIESREAD", b"%d" % read)


def claim(group: bytes, consumer: bytes, entry_id: Id, delivered_ms: int, delivery_count: int) -> KeylessCommand:
    """Return the XCLAIM command that recreates a pending entry."""
    args = (b"XCLAIM", group, consumer, b"0", id_text(entry_id), b"TIME", b"%d" % delivered_ms)
    return (*args, b"RETRYCOUNT", b"%d" % delivery_count, b"JUSTID", b"FORCE")


# ------------------------------------------------------------------ RDB files
def read(reader: Reader, code: int) -> Iterator[KeylessCommand | Stream]:
    """Read a stream of RDB type ``code`` and yield the commands that recreate it. Raises ImportedFileError or
    PackedError.

    If the reader builds values, the fast path may append the first entries to a stream. That stream then stands in for each
    of their commands, so that the memory budget counts the same number of elements on every replica.
    """
    entries, base = 0, Stream()
    for _ in range(reader.length()):
        first = reader.string()
        if len(first) != _ID_BYTES:
            raise PackedError(f"a stream node's key has {len(first)} bytes and is not a valid ID")
        node = reader.string()
        if reader.builds_values and len(base) == entries and append_stream_node(base, Block, first, node):
            yield from repeat(base, len(base) - entries)
            entries = len(base)
            continue
        for args in _node(first, listpack(node)):
            entries += 1
            yield args
    length, last_id, added, deleted_id = reader.length(), _id(reader), entries, ID_MIN
    if length != entries:
        raise PackedError(f"a stream declares {length} entries and has {entries}")
    if code != BEFORE_7:
        _id(reader)  # skip the ID of the first entry
        deleted_id, added = _id(reader), reader.length()
    if not entries:
        yield _create_empty(last_id)
    yield _counts(last_id, added, deleted_id)
    for _ in range(reader.length()):
        yield from _read_group(reader, code)
    if code >= REDIS_8_6:
        _skip_producers(reader)


def _skip_producers(reader: Reader) -> None:
    """Skip the part of a stream's RDB encoding in which Redis records idempotent producers (``XADD ... IDMP``) to
    reject duplicate entries.
    """
    if (reader.length(), reader.length()) != _DEFAULT_PRODUCER_LIMITS:
        reader.report_dropped(PRODUCER_LIMITS)
    for _ in range(reader.length()):
        reader.string()
        for _ in range(reader.length()):
            reader.report_unsupported(PRODUCERS)
            reader.string()
            _id(reader)
    _added, _refused = reader.length(), reader.length()


def _id(reader: Reader) -> Id:
    return id_of(reader.length(), reader.length())


def _node(first: Id, items: list[bytes]) -> Iterator[KeylessCommand]:
    """Yield an XADD command for each entry of a listpack node that is not marked as deleted."""
    ms, sequence = struct.unpack(">QQ", first)
    numbers: Callable[[slice], Iterable[int]] = lambda part: map(int, items[part])  # noqa: E731 -- a name for one line
    try:
        live, deleted, count = numbers(slice(0, 3))
        fields, at = items[3 : 3 + count], 4 + count
        for _ in range(live + deleted):
            flags, ms_more, sequence_more = numbers(slice(at, at + 3))
            at += 3
            if flags & SAME_FIELDS:
                pairs = [word for pair in zip(fields, items[at : at + count], strict=True) for word in pair]
                at += count + 1
            else:
                size = 2 * int(items[at])
                pairs = items[at + 1 : at + 1 + size]
                at += size + 2
            if not flags & 1:
                yield (b"XADD", id_text(id_of((ms + ms_more) % _U64, (sequence + sequence_more) % _U64)), *pairs)
    except (ValueError, IndexError) as error:
        raise PackedError("a stream node does not match its header") from error
    if at != len(items):
        raise PackedError(f"a stream node has {len(items)} items but declares {at}")


def _read_group(reader: Reader, code: int) -> Iterator[KeylessCommand]:
    """Read one consumer group and yield the commands that recreate it."""
    name, last_id = reader.string(), _id(reader)
    read_count = -1 if code == BEFORE_7 else (reader.length() + 1) % _U64 - 1
    yield _group(name, last_id, read_count)
    pending: dict[bytes, tuple[int, int]] = {}
    for _ in range(reader.length()):
        entry_id = reader.take(_ID_BYTES)
        pending[entry_id] = int.from_bytes(reader.take(8), "little"), reader.length()
    for _ in range(reader.length()):
        consumer = reader.string()
        reader.take(16 if code >= REDIS_7_2 else 8)  # the seen time, and since 7.2 the active time
        yield (b"XGROUP", b"CREATECONSUMER", name, consumer)
        yield from _claims(reader, name, consumer, pending)
    if code >= REDIS_8_8:
        yield from _claims(reader, name, NO_CONSUMER, pending)


def _claims(
    reader: Reader, group: bytes, consumer: bytes, pending: dict[bytes, tuple[int, int]]
) -> Iterator[KeylessCommand]:
    for _ in range(reader.length()):
        entry_id = reader.take(_ID_BYTES)
        if entry_id not in pending:
            raise PackedError(f"an entry is pending for {consumer!r} and not for its group")
        yield claim(group, consumer, entry_id, *pending[entry_id])
