"""Readers for the RDB value types added in Redis 7.4 to 8.8 and Valkey 9. From type 22 on, the two assign numbers
differently.

These readers are for imports only. RESTORE must not accept these types, because a log in which it rejected one has to
replay to the same state.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final, TypeAlias

from raftkv.store.rdb.encodings import PackedError, listpack
from raftkv.store.value_types.streams import commands as stream_commands
from raftkv.store.value_types.streams.commands import REDIS_8_6, REDIS_8_8, Reader

Types: TypeAlias = dict[int, tuple[str, Callable[[Reader], Iterator[Any]]]]
"""Maps an RDB type number to the name that TYPE reports and a function that reads the elements."""

FIELD_DEADLINES: Final = "deadlines of hash fields"
_TIME_BYTES: Final = 8
_NEVER: Final = b"\xff" * _TIME_BYTES


def _hash(reader: Reader) -> Iterator[tuple[bytes, bytes]]:
    reader.take(_TIME_BYTES)  # the earliest field deadline, which remains even after that TTL was removed
    for _ in range(reader.length()):
        if reader.length():
            reader.report_unsupported(FIELD_DEADLINES)
        yield reader.string(), reader.string()


def _packed_hash(reader: Reader) -> Iterator[tuple[bytes, bytes]]:
    reader.take(_TIME_BYTES)
    items = listpack(reader.string())
    if len(items) % 3:
        raise PackedError(f"a hash with field TTLs has {len(items)} items, expected three per field")
    if any(at_ms != b"0" for at_ms in items[2::3]):
        reader.report_unsupported(FIELD_DEADLINES)
    return zip(items[::3], items[1::3], strict=True)


def _valkey_hash(reader: Reader) -> Iterator[tuple[bytes, bytes]]:
    for _ in range(reader.length()):
        pair = reader.string(), reader.string()
        if reader.take(_TIME_BYTES) != _NEVER:
            reader.report_unsupported(FIELD_DEADLINES)
        yield pair


def _array(reader: Reader) -> Iterator[bytes]:
    """Skip a value of the unsupported array type."""
    reader.report_unsupported("array")
    count = reader.length()
    if reader.length():
        reader.length()  # the ARINSERT cursor
    for _ in range(count):
        _index, form = reader.length(), reader.length()
        if form in {0, 3}:
            reader.string()
        elif form in {1, 2}:  # an integer, a double
            reader.take(8)
        else:
            raise PackedError(f"an array element has unknown encoding {form}")
    return iter(())


REDIS_TYPES: Final[Types] = {
    24: ("hash", _hash),
    25: ("hash", _packed_hash),
    **{code: ("stream", partial(stream_commands.read, code=code)) for code in (REDIS_8_6, REDIS_8_8)},
    28: ("array", _array),
}
"""The newer Redis types. Types 22 and 23 are omitted because only release candidates of 7.4 wrote them."""
VALKEY_TYPES: Final[Types] = {22: ("hash", _valkey_hash)}
