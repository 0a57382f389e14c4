"""Carries values from the shards to the coordinator, between the two rounds of a transaction.

Where a command needs little of a value, the shard sends a *stand-in*: a tiny value on which that command does the same.
So LMOVE gets a list of one element, however long the real list is.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from enum import IntEnum
from random import Random
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec import Struct

from raftkv.commands.args import printable_arg
from raftkv.commands.registry import Argv, Context, lookup
from raftkv.commands.slots import HASH_TAG_ADVICE
from raftkv.errors import CommandError
from raftkv.serialization import encode_msgpack
from raftkv.store.cold import is_cold
from raftkv.store.keyspace import Database
from raftkv.store.sizes import total_bytes
from raftkv.store.value_types.registry import BY_NUMBER, value_type_of
from raftkv.store.value_types.streams import STREAM

if TYPE_CHECKING:
    from raftkv.machine.machine import StateMachine

VALUE_BYTES_MAX: Final = 4 * 1024 * 1024
"""The most that one transaction brings together, as :mod:`raftkv.store.sizes` counts it. The coordinator works on the
values in one step, and must be done before the shards lose patience with its locks.
"""
VALUE_ELEMENTS_MAX: Final = 50_000
"""The most elements in those values. It is checked first, because counting bytes visits every element."""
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
    """Its type, and whether it is a set with a given member."""
    GROUP = 6
    """Its type, and whether it is a stream with a given consumer group."""


class Need(Struct, frozen=True, array_like=True):
    """What the coordinator must know about one key."""

    database: int
    key: bytes
    detail: Detail = Detail.WHOLE
    name: bytes = b""
    """The member or the consumer group."""


class _Value(Struct, array_like=True):
    database: int
    key: bytes
    expire_at_ms: int | None
    size: int
    elements: int
    """What it counts towards the two limits."""
    stand_in: Argv
    """The command that creates the stand-in, or nothing for a whole value."""
    type_number: int = 0
    packed: bytes = b""


class _Total:
    """Enforces the limits: on each shard for its own values, and on the coordinator for all."""

    def __init__(self) -> None:
        self._bytes = self._elements = 0

    def add(self, key: bytes, size: int, elements: int = 0) -> int:
        """Return ``size``. Raises CommandError."""
        self._bytes += size
        self._elements += elements
        if self._bytes > VALUE_BYTES_MAX or self._elements > VALUE_ELEMENTS_MAX:
            raise CommandError(
                f"the keys are on several shards, and with '{printable_arg(key)}' the values to bring together exceed "
                f"{VALUE_BYTES_MAX} bytes or {VALUE_ELEMENTS_MAX} elements; nothing was done. To lift the limit, "
                f"{HASH_TAG_ADVICE}"
            )
        return size


_QUERY: Final = msgspec.msgpack.Decoder(list[Need])
_VALUES: Final = msgspec.msgpack.Decoder(list[_Value])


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
        total, found = _Total(), (need for need in needs if need.key in keyspace[need.database])
        return encode_msgpack([_read(keyspace[need.database], need, total) for need in found])
    finally:
        keyspace.now_ms = later_ms


def load_values(ctx: Context, answers: Iterable[bytes]) -> None:
    """Store the results of :func:`read_values` in a scratch keyspace, except those that have expired since.

    Raises CommandError.
    """
    values, total = [value for answer in answers for value in _VALUES.decode(answer)], _Total()
    for value in values:
        total.add(value.key, value.size, value.elements)
    for value in values:
        ctx.db_index = value.database
        if value.stand_in:
            lookup(value.stand_in).function(ctx, value.stand_in)
        else:
            ctx.db.set(value.key, BY_NUMBER[value.type_number].unpack(value.packed))
        if value.expire_at_ms is not None:
            ctx.db.set_expiry(value.key, value.expire_at_ms)


def _read(db: Database, need: Need, total: _Total) -> _Value:
    """Read a key that exists."""
    key = need.key
    if need.detail is not Detail.WHOLE:
        stand_in = _stand_in(db, need)
        return _Value(need.database, key, db.expire_at(key), total.add(key, len(stand_in[-1])), 0, stand_in)
    stored = db.stored(key)
    value_type = value_type_of(stored)
    elements = 0 if value_type.is_scalar else len(stored) * (_STREAM_ENTRY_ELEMENTS if value_type is STREAM else 1)
    size = total.add(key, stored.size if is_cold(stored) else 0, elements)
    value = db.get(key)
    if any(other in db for other in value_type.linked_keys(value)):
        raise CommandError(
            f"time series '{printable_arg(key)}' has a compaction rule, so it cannot be used together with keys of "
            f"other shards; nothing was done. To use them together, {HASH_TAG_ADVICE}"
        )
    size += total.add(key, max(total_bytes(key, value), value_type.repeated_bytes(value)) - size)
    return _Value(need.database, key, db.expire_at(key), size, elements, [], value_type.number, value_type.pack(value))


def _stand_in(db: Database, need: Need) -> Argv:
    key, value_type = need.key, db.type_at(need.key)
    assert value_type is not None
    match need.detail, value_type.name:
        case Detail.LEFT_END | Detail.RIGHT_END, "list":
            items = db.get(key)
            return [b"RPUSH", key, items[0 if need.detail is Detail.LEFT_END else len(items) - 1]]
        case Detail.MEMBER, "set":
            return [b"SADD", key, need.name if need.name in db.get(key) else need.name + b"'"]
        case Detail.GROUP, "stream" if need.name in db.get(key).groups:
            return [b"XGROUP", b"CREATE", key, need.name, b"0", b"MKSTREAM"]
    name, *args = _ONE_OF_TYPE.get(value_type.name, [b"SET", b""])
    return [name, key, *args]
