"""The second representation of the hash type, for hashes with field TTLs (:mod:`raftkv.store.expiring_hash`)."""

from __future__ import annotations

import struct
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import repeat
from typing import Any, ClassVar, Final, TypeAlias

from raftkv.fast import HashValue
from raftkv.fast.plain_parts import unpack_rows
from raftkv.store.expiring_hash import DEADLINE_MAX_MS, ExpiringHash
from raftkv.store.parts import compacted, corrupt_snapshot, unpack_parts
from raftkv.store.pieces import Joining, in_order, pack_rows
from raftkv.store.rdb.encodings import PackedError, listpack
from raftkv.store.rdb.primitives import ReadElements, Reader, length
from raftkv.store.value_types.base import ValueIndexes, ValueType
from raftkv.store.value_types.hashes import HASH
from raftkv.store.value_types.registry import register
from raftkv.util.undo import UndoLog
from raftkv.versions import V8

_Field: TypeAlias = tuple[bytes, bytes] | tuple[bytes, bytes, int]

_FIXED_BYTES: Final = 450
"""What having deadlines counts in replicated estimates."""
_DEADLINE_BYTES: Final = 140
"""What one deadline counts in replicated estimates."""
_LISTING_BYTES: Final = 160
"""The actual memory of the object, and of the key's place in the database's index of field deadlines."""
_TIME: Final = struct.Struct("<q")
_TIME_BYTES: Final = _TIME.size
_NEVER_IN_VALKEY: Final = -1


def _field(name: bytes, value: bytes, at_ms: int) -> _Field:
    """Return the element for a field with a deadline. Valkey allows later deadlines than Redis, which are capped."""
    return name, value, min(max(at_ms, 1), DEADLINE_MAX_MS)


def _read(reader: Reader) -> Iterator[_Field]:
    first_ms = int.from_bytes(reader.take(_TIME_BYTES), "little")
    for _ in range(reader.length()):
        offset, name, value = reader.length(), reader.string(), reader.string()
        yield _field(name, value, first_ms + offset - 1) if offset else (name, value)


def _read_listpack(reader: Reader) -> Iterator[_Field]:
    reader.take(_TIME_BYTES)  # the earliest deadline
    items = listpack(reader.string())
    if len(items) % 3:
        raise PackedError(f"a hash with field TTLs has {len(items)} items, expected three per field")
    for name, value, at_ms in zip(items[::3], items[1::3], items[2::3], strict=True):
        if not at_ms.isdigit() or len(at_ms) > len(str(1 << 63)):
            raise PackedError("the deadline of a hash field is not a time")
        yield _field(name, value, int(at_ms)) if int(at_ms) else (name, value)


def _read_valkey(reader: Reader) -> Iterator[_Field]:
    for _ in range(reader.length()):
        name, value = reader.string(), reader.string()
        at_ms = int.from_bytes(reader.take(_TIME_BYTES), "little", signed=True)
        yield (name, value) if at_ms == _NEVER_IN_VALKEY else _field(name, value, at_ms)


def _packed_deadlines(value: ExpiringHash) -> Iterator[bytes]:
    return map(_TIME.pack, map(value.deadlines_for_walk().get, value.fields, repeat(0)))


def _check_deadlines(times: Collection[int]) -> None:
    if not any(times) or min(times) < 0 or max(times) > DEADLINE_MAX_MS:
        raise corrupt_snapshot("the field deadlines of a hash are invalid")


def deadline_commands(key: bytes, deadlines: Iterable[tuple[bytes, int]]) -> list[list[bytes]]:
    """Return the commands that set the given (field, deadline) pairs."""
    by_deadline: dict[int, list[bytes]] = {}
    for name, at_ms in deadlines:
        by_deadline.setdefault(at_ms, []).append(name)
    return [
        [b"HPEXPIREAT", key, b"%d" % at_ms, b"FIELDS", b"%d" % len(names), *names]
        for at_ms, names in by_deadline.items()
    ]


class ExpiringHashType(ValueType[ExpiringHash]):
    """The elements are (field, value, deadline in ms), or (field, value) for a field without a TTL."""

    name = command_group = "hash"
    value_class = ExpiringHash
    eventual_refusal = "hash field TTLs, because nodes could not agree on when a field expires"
    eventual_refuses_group = False
    number = 8
    snapshot_version = 5
    restore_version = V8
    spill_length_max = -1  # whether the key exists depends on the deadlines, and expiry must not wait for the disk
    rdb_type = 24
    rdb_version = 12
    # Only release candidates of Redis 7.4 wrote the types 22 and 23.
    redis_import_readers: ClassVar[Mapping[int, ReadElements]] = {rdb_type: _read, 25: _read_listpack}
    valkey_import_readers: ClassVar[Mapping[int, ReadElements]] = {22: _read_valkey}

    def save(self, value: ExpiringHash, log: UndoLog, /) -> bool:
        return value.save(log)

    def index(self, indexes: ValueIndexes, key: bytes, value: ExpiringHash, /) -> None:
        indexes.index_fields(key, value)

    def encoding(self, value: ExpiringHash, /) -> bytes:
        return HASH.encoding(value.fields).replace(b"listpack", b"listpackex")

    def pack(self, value: ExpiringHash, /) -> bytes:
        """Pack the fields as a plain hash, followed by the deadline of each (i64, 0 for none)."""
        return b"".join([HASH.pack(value.fields), *compacted(_packed_deadlines(value))])

    def unpack(self, raw: bytes, /) -> ExpiringHash:
        parts, end = unpack_parts(raw)
        fields = HashValue(zip(parts[::2], parts[1::2], strict=True))
        times = struct.unpack(f"<{len(fields)}q", raw[end:])
        _check_deadlines(times)
        return ExpiringHash(fields, {name: at_ms for name, at_ms in zip(fields, times, strict=True) if at_ms})

    def split(self, value: ExpiringHash, /) -> Iterator[bytes]:
        return pack_rows(value.fields, value.fields.values(), _packed_deadlines(value))

    def join(self) -> Joining[ExpiringHash]:
        value = ExpiringHash(HashValue(), {})
        while piece := (yield):
            names, contents, times = unpack_rows(piece, 3)
            value.fields.update(dict(zip(names, contents, strict=True)))
            for name, (at_ms,) in zip(names, map(_TIME.unpack, times), strict=True):
                if at_ms:
                    value.set_deadline((name,), at_ms)
        _check_deadlines(value.deadlines.values())
        return value

    def digest_parts(self, value: ExpiringHash, /) -> Iterator[bytes]:
        times, deadlines = bytearray(), value.deadlines_for_walk()
        for name in in_order(value.fields):
            times += _TIME.pack(deadlines.get(name, 0))
            yield from (name, value.fields[name])
        yield bytes(times)

    def element_bytes(self, value: ExpiringHash, /) -> int:
        return HASH.element_bytes(value.fields) + _DEADLINE_BYTES * len(value.deadlines)

    def estimate_memory(self, value: ExpiringHash, samples: int, /) -> int:
        return HASH.estimate_memory(value.fields, samples) + _FIXED_BYTES + _DEADLINE_BYTES * len(value.deadlines)

    def measure_memory(self, value: ExpiringHash, samples: int, /) -> int:
        return value.memory(samples) + _LISTING_BYTES

    def elements(self, value: ExpiringHash, /) -> list[_Field]:
        deadlines = value.deadlines_for_walk()
        return [(*pair, deadlines[pair[0]]) if pair[0] in deadlines else pair for pair in value.fields.items()]

    def from_elements(self, elements: list[Any], /) -> Any:
        fields = HASH.from_elements([element[:2] for element in elements])
        return ExpiringHash(fields, dict(_deadlines_in(elements))).simplified()

    def add_commands(self, key: bytes, elements: list[Any], /) -> list[list[bytes]]:
        pairs = [element[:2] for element in elements]
        return HASH.add_commands(key, pairs) + deadline_commands(key, _deadlines_in(elements))

    def equal(self, value: ExpiringHash, other: ExpiringHash, /) -> bool:
        return value.fields == other.fields and value.deadlines == other.deadlines

    def write_rdb(self, value: ExpiringHash, /) -> Iterator[bytes]:
        first_ms, deadlines = value.first_ms, value.deadlines_for_walk()
        yield first_ms.to_bytes(_TIME_BYTES, "little") + length(len(value))
        for name, content in value.fields.items():
            offset = deadlines[name] - first_ms + 1 if name in deadlines else 0
            yield b"".join((length(offset), length(len(name)), name, length(len(content)), content))


def _deadlines_in(elements: list[Any]) -> list[tuple[bytes, int]]:
    return [(element[0], element[2]) for element in elements if element[2:]]


EXPIRING_HASH: Final = register(ExpiringHashType())
