"""A stream as the commands that make it again, without its key: of one that is here, or as an RDB file has it.

The commands are those that Redis writes into its append-only files. What was delivered and is deleted they leave out.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator
from typing import Final, Protocol, TypeAlias

from raftkv.store.packed import PackedError, listpack
from raftkv.store.rdb_streams import SAME_FIELDS
from raftkv.store.stream import ID_MIN, Id, Stream, id_of, id_text

Words: TypeAlias = tuple[bytes, ...]
"""A command without its key."""

BEFORE_7, REDIS_7_0, REDIS_7_2, REDIS_8_6, REDIS_8_8 = 15, 19, 21, 26, 27
"""Types in RDB files."""
NOBODY: Final = b""
"""The consumer of entries that were given back with XNACK; Redis shows them so."""
PRODUCERS: Final = "ids of idempotent producers"
_U64: Final = 1 << 64
_ID_BYTES: Final = 16
_COUNTER_MAX: Final = (1 << 63) - 1
_COUNTER_POSITIONS: Final = {b"XSETID": 3, b"XGROUP": 5, b"XCLAIM": 8}
"""Where the value of ENTRIESADDED, ENTRIESREAD and RETRYCOUNT is in the commands that this module writes."""


def with_key(words: Words, key: bytes) -> list[bytes]:
    """The whole command."""
    at = 2 if words[0] == b"XGROUP" else 1
    return [*words[:at], key, *words[at:]]


def within_limits(words: Words) -> Words:
    """The command with its values lowered to what a command may set.

    A stream's counters keep growing after a command has set them to the maximum, and XSETID can move its last id below
    the highest deleted one.
    """
    if words[0] == b"XSETID" and len(words) > 5:
        words = (*words[:5], min(words[1], words[5], key=lambda text: [*map(int, text.split(b"-"))]))
    at = _COUNTER_POSITIONS.get(words[0])
    if at is None or len(words) <= at or int(words[at]) <= _COUNTER_MAX:
        return words
    return (*words[:at], b"%d" % _COUNTER_MAX, *words[at + 1 :])


def remade(stream: Stream) -> Iterator[Words]:
    """A stored stream."""
    for entry_id, fields in stream:
        yield (b"XADD", id_text(entry_id), *fields)
    if not len(stream):
        yield _made_empty(stream.last_id)
    yield _counts(stream.last_id, stream.added, stream.deleted_id)
    for name, group in stream.groups.items():
        yield _group(name, group.last_id, group.read)
        for consumer in group.in_order():
            yield (b"XGROUP", b"CREATECONSUMER", name, consumer.name)
            for one in group.pending(consumer=consumer):
                yield claim(name, consumer.name, one.entry_id, one.delivered_ms, one.times)


def _made_empty(last_id: Id) -> Words:
    return (b"XADD", b"MAXLEN", b"0", id_text(max(last_id, id_of(0, 1))), b"x", b"y")


def _counts(last_id: Id, added: int, deleted_id: Id) -> Words:
    return (b"XSETID", id_text(last_id), b"ENTRIESADDED", b"%d" % added, b"MAXDELETEDID", id_text(deleted_id))


def _group(name: bytes, last_id: Id, read: int) -> Words:
    return (b"XGROUP", b"CREATE", name, id_text(last_id), b"ENTRIESREAD", b"%d" % read)


def claim(group: bytes, consumer: bytes, entry_id: Id, delivered_ms: int, times: int) -> Words:
    """Makes an entry pending."""
    words = (b"XCLAIM", group, consumer, b"0", id_text(entry_id), b"TIME", b"%d" % delivered_ms)
    return (*words, b"RETRYCOUNT", b"%d" % times, b"JUSTID", b"FORCE")


# ------------------------------------------------------------------ RDB files
class Reader(Protocol):
    """What is read of an RDB file; each raises ImportedFileError."""

    def length(self) -> int: ...
    def string(self) -> bytes: ...
    def take(self, size: int, /) -> bytes: ...
    def lacks(self, kind: str, /) -> None: ...


def read(reader: Reader, code: int) -> Iterator[Words]:
    """The stream of type ``code`` that comes next. Raises PackedError, too."""
    entries = 0
    for _ in range(reader.length()):
        first = reader.string()
        if len(first) != _ID_BYTES:
            raise PackedError(f"a node of a stream begins with {len(first)} bytes, which are no id")
        for words in _node(first, listpack(reader.string())):
            entries += 1
            yield words
    length, last_id, added, deleted_id = reader.length(), _id(reader), entries, ID_MIN
    if length != entries:
        raise PackedError(f"a stream declares {length} entries and has {entries}")
    if code != BEFORE_7:
        _id(reader)  # of the first entry
        deleted_id, added = _id(reader), reader.length()
    if not entries:
        yield _made_empty(last_id)
    yield _counts(last_id, added, deleted_id)
    for _ in range(reader.length()):
        yield from _groups(reader, code)
    if code >= REDIS_8_6:
        _pass_producers(reader)


def _pass_producers(reader: Reader) -> None:
    """What XADD IDMP remembers in order to refuse duplicates."""
    _seconds, _most = reader.length(), reader.length()
    for _ in range(reader.length()):
        reader.string()
        for _ in range(reader.length()):
            reader.lacks(PRODUCERS)
            reader.string()
            _id(reader)
    _added, _refused = reader.length(), reader.length()


def _id(reader: Reader) -> Id:
    return id_of(reader.length(), reader.length())


def _node(first: Id, words: list[bytes]) -> Iterator[Words]:
    """Entries of a listpack that are not marked as deleted."""
    ms, sequence = struct.unpack(">QQ", first)
    numbers: Callable[[slice], Iterable[int]] = lambda part: map(int, words[part])  # noqa: E731 -- a name for one line
    try:
        live, deleted, count = numbers(slice(0, 3))
        fields, at = words[3 : 3 + count], 4 + count
        for _ in range(live + deleted):
            flags, ms_more, sequence_more = numbers(slice(at, at + 3))
            at += 3
            if flags & SAME_FIELDS:
                pairs = [word for pair in zip(fields, words[at : at + count], strict=True) for word in pair]
                at += count + 1
            else:
                size = 2 * int(words[at])
                pairs = words[at + 1 : at + 1 + size]
                at += size + 2
            if not flags & 1:
                yield (b"XADD", id_text(id_of((ms + ms_more) % _U64, (sequence + sequence_more) % _U64)), *pairs)
    except (ValueError, IndexError) as error:
        raise PackedError("a node of a stream is not what it declares") from error
    if at != len(words):
        raise PackedError(f"a node of a stream has {len(words)} words and declares {at}")


def _groups(reader: Reader, code: int) -> Iterator[Words]:
    """One group."""
    name, last_id = reader.string(), _id(reader)
    read_count = -1 if code == BEFORE_7 else (reader.length() + 1) % _U64 - 1
    yield _group(name, last_id, read_count)
    pending: dict[bytes, tuple[int, int]] = {}
    for _ in range(reader.length()):
        entry_id = reader.take(_ID_BYTES)
        pending[entry_id] = int.from_bytes(reader.take(8), "little"), reader.length()
    for _ in range(reader.length()):
        consumer = reader.string()
        reader.take(16 if code >= REDIS_7_2 else 8)  # when it was seen, and since 7.2 when it was active
        yield (b"XGROUP", b"CREATECONSUMER", name, consumer)
        yield from _claims(reader, name, consumer, pending)
    if code >= REDIS_8_8:
        yield from _claims(reader, name, NOBODY, pending)


def _claims(reader: Reader, group: bytes, consumer: bytes, pending: dict[bytes, tuple[int, int]]) -> Iterator[Words]:
    for _ in range(reader.length()):
        entry_id = reader.take(_ID_BYTES)
        if entry_id not in pending:
            raise PackedError(f"an entry is pending for {consumer!r} and not for its group")
        yield claim(group, consumer, entry_id, *pending[entry_id])
