"""Carries values from the shards to the coordinator, between the two rounds of a transaction.

Where a command needs little of a value, the shard sends a *stand-in*: a tiny value on which that command does the same.
So LMOVE gets a list of one element, however long the real list is.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from enum import IntEnum
from random import Random
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec import Struct

from raftkv.commands.args import printable_arg
from raftkv.commands.registry import Argv, Context, lookup
from raftkv.commands.slots import HASH_TAG_ADVICE
from raftkv.commands.traits import KeyRef
from raftkv.errors import CommandError
from raftkv.machine.shards.staged_values import Assembly
from raftkv.protocol.replies import Reply
from raftkv.serialization import encode_msgpack
from raftkv.store.cold import is_cold
from raftkv.store.keyspace import Database
from raftkv.store.sizes import total_bytes
from raftkv.store.value_types.registry import BY_NUMBER, value_type_of
from raftkv.store.value_types.streams import STREAM

if TYPE_CHECKING:
    from raftkv.machine.machine import StateMachine

VALUE_BYTES_MAX: Final = 4 * 1024 * 1024
"""The most that the answers to a transaction's rounds may hold, as :mod:`raftkv.store.sizes` counts it. From cluster
version 11, further values are sent in pieces (:mod:`.streaming`).
"""
VALUE_ELEMENTS_MAX: Final = 50_000
"""The most elements in those values. It is checked first, because counting bytes visits every element."""
SMALL_BYTES_MAX: Final = 64 * 1024
SMALL_ELEMENTS_MAX: Final = 1000
"""Up to these sizes, copying a value for a script costs less than a round in which its shard runs a command."""
_SAMPLES: Final = 16
_STREAM_ENTRY_ELEMENTS: Final = 4
"""What a stream entry counts, because RESTORE runs a command for each."""
_ONE_OF_TYPE: Final[dict[str, Argv]] = {
    "list": [b"RPUSH", b""],
    "set": [b"SADD", b""],
    "zset": [b"ZADD", b"0", b""],
    "stream": [b"XADD", b"1", b"", b""],
    "ReJSON-RL": [b"JSON.SET", b"$", b"0"],
}
"""The commands, without their key, that create a value of each type that a stand-in must tell from a string."""


class Detail(IntEnum):
    """How much of a value is needed, besides its deadline."""

    WHOLE = 0
    EXISTENCE = 1
    TYPE = 2
    LEFT_END = 3
    RIGHT_END = 4
    MEMBER = 5
    """Its type, and whether it is a set or a list with a given member."""
    GROUP = 6
    """Its type, and whether it is a stream with a given consumer group."""
    IF_SMALL = 7
    IF_FITTING = 8
    """These two ask for the whole value if it is small, or within the limits, and otherwise leave it where it is."""


class Need(Struct, frozen=True, array_like=True):
    """What the coordinator must know about one key."""

    database: int
    key: bytes
    detail: Detail = Detail.WHOLE
    name: bytes = b""
    """The member or the consumer group."""


class Value(Struct, array_like=True):
    """The answer to a :class:`Need` for a key that exists."""

    database: int
    key: bytes
    expire_at_ms: int | None
    size: int
    elements: int
    """What it counts towards the two limits. The size of a value that has stayed on its shard is an estimate."""
    stand_in: Argv
    """The command that creates the stand-in, or nothing for a whole value."""
    type_number: int = 0
    packed: bytes = b""

    @property
    def is_here(self) -> bool:
        """False if the value has stayed on its shard."""
        return self.elements >= 0


def _left_there(database: int, key: bytes, expire_at_ms: int | None, size: int, type_number: int) -> Value:
    return Value(database, key, expire_at_ms, size, -1, [], type_number)


def estimated_bytes(value: Any) -> int:
    """Return about how much memory a value or its pieces take, without loading it or visiting all elements."""
    if is_cold(value):
        return int(value.size)
    value_type = value_type_of(value)
    return max(value_type.measure_memory(value, _SAMPLES), value_type.repeated_bytes(value))


class _Total:
    """Enforces the limits: on each shard for its own values, and on the coordinator for all."""

    def __init__(self) -> None:
        self._bytes = self._elements = 0

    def has_room(self, size: int, elements: int) -> bool:
        return self._bytes + size <= VALUE_BYTES_MAX and self._elements + elements <= VALUE_ELEMENTS_MAX

    def add(self, key: bytes, size: int, elements: int = 0) -> int:
        """Return ``size``. Raises CommandError."""
        if not self.has_room(size, elements):
            raise CommandError(
                f"the keys are on several shards, and with '{printable_arg(key)}' the values to bring together exceed "
                f"{VALUE_BYTES_MAX} bytes or {VALUE_ELEMENTS_MAX} elements; nothing was done. To lift the limit, "
                f"{HASH_TAG_ADVICE}"
            )
        self._bytes += size
        self._elements += elements
        return size


_QUERY: Final = msgspec.msgpack.Decoder(list[Need])
_VALUES: Final = msgspec.msgpack.Decoder(list[Value])


def encode_query(needs: Sequence[Need]) -> bytes:
    """Return the query for :func:`read_values`."""
    return encode_msgpack(needs)


def read_values(machine: StateMachine, query: bytes, at_ms: int) -> bytes:
    """Answer a query as of ``at_ms``, on the leader of a shard that holds the locks. Raises CommandError."""
    try:
        needs = _QUERY.decode(query)
    except msgspec.DecodeError:
        raise CommandError("this query of a transaction cannot be read") from None
    keyspace = machine.read_context(at_ms, Random(0)).keyspace  # noqa: S311 -- is not used
    later_ms, keyspace.now_ms = keyspace.now_ms, at_ms  # expiry leaves locked keys alone
    try:
        total, found = (
            _Total(),
            (need for need in sorted(needs, key=_is_optional) if need.key in keyspace[need.database]),
        )
        return encode_msgpack([_read(keyspace[need.database], need, total) for need in found])
    finally:
        keyspace.now_ms = later_ms


def decode_values(answers: Iterable[bytes]) -> list[Value]:
    """Decode results of :func:`read_values`."""
    return [value for answer in answers for value in _VALUES.decode(answer)]


def within_limits(values: Mapping[KeyRef, Value], needs: Mapping[KeyRef, Need]) -> dict[KeyRef, Value]:
    """Apply the limits to the values of all shards. Raises CommandError unless those beyond them are optional."""
    total, kept = _Total(), dict(values)
    for key_ref, value in sorted(values.items(), key=lambda item: _is_optional(needs[item[0]])):
        if not value.is_here or (_is_optional(needs[key_ref]) and not total.has_room(value.size, value.elements)):
            kept[key_ref] = _left_there(*key_ref, value.expire_at_ms, value.size, value.type_number)
        else:
            total.add(value.key, value.size, value.elements)
    return kept


def load_values(ctx: Context, values: Iterable[Value], fetched: Mapping[KeyRef, tuple[int, list[bytes]]]) -> None:
    """Store values in a scratch keyspace, except those that have expired since they were read. ``fetched`` has the type
    and the pieces of those that came separately.
    """
    for value in values:
        if (found := fetched.get((value.database, value.key))) is None and not value.is_here:
            continue
        ctx.db_index = value.database
        if found is not None:
            ctx.db.set(value.key, Assembly(*found).value)
        elif value.stand_in:
            lookup(value.stand_in).function(ctx, value.stand_in)
        else:
            ctx.db.set(value.key, BY_NUMBER[value.type_number].unpack(value.packed))
        if value.expire_at_ms is not None:
            ctx.db.set_expiry(value.key, value.expire_at_ms)


def _is_optional(need: Need) -> bool:
    return need.detail in {Detail.IF_SMALL, Detail.IF_FITTING}


def _read(db: Database, need: Need, total: _Total) -> Value:
    """Read a key that exists."""
    key = need.key
    if _is_optional(need):
        if not _may_be_copied(db, need, total):
            size, value_type = estimated_bytes(stored := db.stored(key)), value_type_of(stored)
            return _left_there(need.database, key, db.expire_at(key), size, value_type.number)
    elif need.detail is not Detail.WHOLE:
        value_type = value_type_of(db.stored(key))
        argv = stand_in(need, value_type.name, _part_of(db, need, value_type.name))
        return Value(need.database, key, db.expire_at(key), total.add(key, len(argv[-1])), 0, argv)
    size, elements = _known_size(db, key)
    total.add(key, size, elements)
    value = db.get(key)
    check_unlinked(db, key, value)
    size += total.add(key, _bytes_of(key, value) - size)
    value_type = value_type_of(value)
    return Value(need.database, key, db.expire_at(key), size, elements, [], value_type.number, value_type.pack(value))


def _known_size(db: Database, key: bytes) -> tuple[int, int]:
    """Return the bytes and the elements that a value counts at least, without loading or visiting it."""
    stored = db.stored(key)
    value_type = value_type_of(stored)
    elements = 0 if value_type.is_scalar else len(stored) * (_STREAM_ENTRY_ELEMENTS if value_type is STREAM else 1)
    return stored.size if is_cold(stored) else 0, elements


def _bytes_of(key: bytes, value: object) -> int:
    return max(total_bytes(key, value), value_type_of(value).repeated_bytes(value))


def _is_linked(db: Database, value: object) -> bool:
    return any(other in db for other in value_type_of(value).linked_keys(value))


def check_unlinked(db: Database, key: bytes, value: object) -> None:
    """Raise CommandError for a value that cannot leave its shard."""
    if _is_linked(db, value):
        raise CommandError(
            f"time series '{printable_arg(key)}' has a compaction rule, so it cannot be used together with keys of "
            f"other shards; nothing was done. To use them together, {HASH_TAG_ADVICE}"
        )


def _may_be_copied(db: Database, need: Need, total: _Total) -> bool:
    def fits(size: int, elements: int) -> bool:
        is_small = size <= SMALL_BYTES_MAX and elements <= SMALL_ELEMENTS_MAX
        return total.has_room(size, elements) and (is_small or need.detail is Detail.IF_FITTING)

    size, elements = _known_size(db, need.key)
    if not fits(size, elements):
        return False
    value = db.get(need.key)
    return not _is_linked(db, value) and fits(_bytes_of(need.key, value), elements)


def _part_of(db: Database, need: Need, type_name: str) -> Reply:
    """Return what the command of :func:`part_query` would, or whether a stream has the group."""
    match need.detail, type_name:
        case Detail.LEFT_END | Detail.RIGHT_END, "list":
            items = db.get(need.key)
            return items[0 if need.detail is Detail.LEFT_END else len(items) - 1]
        case Detail.MEMBER, "set" | "list":
            return need.name in db.get(need.key)
        case Detail.GROUP, "stream":
            return need.name in db.get(need.key).groups
    return None


def part_query(need: Need) -> Argv | None:
    """Return the command that reads what a stand-in has besides its type, if it has more."""
    match need.detail:
        case Detail.LEFT_END | Detail.RIGHT_END:
            return [b"LINDEX", need.key, b"0" if need.detail is Detail.LEFT_END else b"-1"]
        case Detail.MEMBER:
            return [b"SISMEMBER", need.key, need.name]
        case Detail.GROUP:
            return [b"XPENDING", need.key, need.name, b"-", b"+", b"0"]
    return None


def stand_in(need: Need, type_name: str, part: Reply) -> Argv:
    """Return the command that creates the stand-in for a value of the given type."""
    key = need.key
    match need.detail, type_name:
        case Detail.LEFT_END | Detail.RIGHT_END, "list" if isinstance(part, bytes):
            return [b"RPUSH", key, part]
        case Detail.MEMBER, "set" | "list":
            return [b"SADD" if type_name == "set" else b"RPUSH", key, need.name if part == 1 else need.name + b"'"]
        case Detail.GROUP, "stream" if part is True or isinstance(part, list):
            return [b"XGROUP", b"CREATE", key, need.name, b"0", b"MKSTREAM"]
    name, *args = _ONE_OF_TYPE.get(type_name, [b"SET", b""])
    return [name, key, *args]
