"""Packs the keys of a range of slots for a move, installs them on the target, and drops them on the source.

A key that moves has not changed, so neither side reports it to change listeners. A key that expires during a move is
reported once: by the source if its deadline is not after ``Give``, and otherwise by the target.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Annotated, Any, Final, Protocol

import msgspec
from msgspec import Meta

from raftkv.errors import CommandError, InvariantError
from raftkv.fast import ColdValue
from raftkv.machine.expiry import OnExpired
from raftkv.machine.idempotency import IdempotencyCache, belongs_to
from raftkv.machine.modes import EventualPlaceholder
from raftkv.rules import versioned
from raftkv.serialization import encode_msgpack
from raftkv.store.expiring_hash import ExpiringHash, shifted_deadline
from raftkv.store.extensions import EXTENSION_TYPES, extensions_of
from raftkv.store.index_builds import deferred_indexing
from raftkv.store.keyspace import DATABASES_MAX, Database, Keyspace
from raftkv.store.value_types.base import ContainerType
from raftkv.store.value_types.registry import BY_NUMBER, value_type_of

PART_BYTES: Final = 256 * 1024
PART_KEYS: Final = 4096
"""A part ends at either limit, so that packing or installing it takes a few milliseconds."""
UNREADABLE: Final = (
    msgspec.DecodeError,
    struct.error,
    ValueError,
    LookupError,
    OverflowError,
    RecursionError,
    InvariantError,
    CommandError,
)


class _Table(msgspec.Struct, array_like=True):
    """Keys of one database, by column. Values are packed as in snapshots."""

    database: Annotated[int, Meta(ge=0, lt=DATABASES_MAX)]
    keys: list[bytes] = []
    types: list[int] = []
    values: list[bytes] = []
    deadlines: dict[bytes, Annotated[int, Meta(ge=1, le=(1 << 63) - 1)]] = {}


class _Part(msgspec.Struct, array_like=True):
    tables: list[_Table] = []
    records: dict[bytes, bytes] = {}
    """Records of the idempotency cache, by name."""


class _ExtendedPart(msgspec.Struct, array_like=True):
    """A part with records of extensions, each after its extension's name, or with keys of eventual databases. Any part
    can be read as one.
    """

    tables: msgspec.Raw = msgspec.Raw()
    records: msgspec.Raw = msgspec.Raw()
    extensions: list[tuple[bytes, bytes]] = []
    operations: list[bytes] = []
    """They create the keys of eventual databases (:mod:`raftkv.eventual.held_slots`)."""


class SlotData(Protocol):
    """The parts of the state machine that hold data by slot."""

    keyspace: Keyspace
    idempotency: IdempotencyCache


class UnreadPart:
    """A part whose cold values have yet to be read from the tier. Reading them does not make them resident."""

    def __init__(self, operations: Sequence[bytes] = ()) -> None:
        self.operations = operations
        self.content = _Part()
        self.extensions: list[tuple[bytes, bytes]] = []
        self.stubs: list[ColdValue] = []
        self._gaps: list[tuple[_Table, int]] = []

    def add(self, table: _Table, value: Any) -> int:
        """Append a value or its stub to ``table``, and return its packed size."""
        value_type = value_type_of(value)
        table.types.append(value_type.number)
        if type(value) is ColdValue:
            self.stubs.append(value)
            self._gaps.append((table, len(table.values)))
            table.values.append(b"")
            return value.size
        table.values.append(packed := value_type.pack(value))
        return len(packed)

    def read(self) -> list[bytes]:
        """Return the records of the cold values. Any thread may call this."""
        return self.stubs[0].store.read(self.stubs) if self.stubs else []

    def encode(self, records: list[bytes]) -> bytes:
        """Return the complete part, given the result of :meth:`read`."""
        for stub, record, (table, at) in zip(self.stubs, records, self._gaps, strict=True):
            stub.store.decode(stub, record)  # verifies it: the target has no digest to compare with
            table.values[at] = record
        content = self.content
        if self.operations:
            return encode_msgpack((content.tables, content.records, self.extensions, self.operations))
        return encode_msgpack((content.tables, content.records, self.extensions) if self.extensions else content)


def pack_slots(machine: SlotData, first: int, last: int) -> Iterator[bytes]:
    """Yield the parts of :func:`unread_parts`, reading cold values on this thread."""
    return (part.encode(part.read()) for part in unread_parts(machine, first, last))


def unread_parts(machine: SlotData, first: int, last: int, shift_ms: int = 0) -> Iterator[UnreadPart]:
    """Yield the data of frozen slots in at least one part. Entries may be applied between the parts.
    ``shift_ms`` is added to all deadlines.

    Raises CommandError if the state is being replaced meanwhile, since parts with missing keys must not be staged.
    """
    keyspace = machine.keyspace
    parts = _parts(machine, range(first, last + 1), shift_ms)
    while keyspace is machine.keyspace and keyspace.slot_states is not None:
        if (part := next(parts, None)) is None:
            return
        yield part
    raise CommandError("this node's state was replaced while it packed the slots", code="TRYAGAIN")


def _parts(machine: SlotData, slots: range, shift_ms: int) -> Iterator[UnreadPart]:
    part, size, count = UnreadPart(), 0, 0
    for number, database in enumerate(machine.keyspace.databases):
        table = None
        for _, keys in database.keys_by_slot(slots):
            for key in [*keys]:
                if size >= PART_BYTES or count >= PART_KEYS:
                    yield part
                    part, table, size, count = UnreadPart(), None, 0, 0
                if (value := database.stored(key)) is None:  # it has expired meanwhile
                    continue
                if table is None:
                    part.content.tables.append(table := _Table(number))
                table.keys.append(key)
                if key in database.expiries:
                    table.deadlines[key] = shifted_deadline(database.expiries[key], shift_ms)
                if shift_ms and type(value) is ExpiringHash:  # which is never cold
                    value = value.shifted(shift_ms)
                size, count = size + len(key) + part.add(table, value), count + 1
    for name, record in machine.idempotency.records_in(slots, shift_ms):
        if size >= PART_BYTES:
            yield part
            part, size = UnreadPart(), 0
        part.content.records[name] = record
        size += len(record)
    for name, records in [(item.name, item.pack_slots(slots, shift_ms)) for item in extensions_of(machine.keyspace)]:
        for record in records:
            if size >= PART_BYTES:
                yield part
                part, size = UnreadPart(), 0
            part.extensions.append((name, record))
            size += len(record)
    yield part


def check_part(keyspace: Keyspace, data: bytes, slots: range, version: int) -> None:
    """Raise CommandError unless :func:`install_part` would succeed, with data of the given slots only, on every release
    that supports the cluster version ``version``.
    """
    try:
        part = msgspec.msgpack.decode(data, type=_Part)
        values = [value for table in part.tables for value in _values(table)]
        extensions = extension_records([data])
        for name, record in extensions:
            EXTENSION_TYPES[name].check_slots(record, slots, keyspace.placement)
    except UNREADABLE:
        raise CommandError("the staged keys cannot be read") from None
    others = [value for value in values if type(value) is not bytes]
    _check_content(part, others, extensions, version)
    if any(isinstance(value_type_of(value), ContainerType) and not len(value) for value in others):
        raise CommandError("a staged key is an empty container")
    if not (
        all(slot in slots for table in part.tables for slot in set(map(keyspace.placement[table.database], table.keys)))
        and all(belongs_to(item, slots) for item in part.records.values())
    ):
        raise CommandError("the staged keys do not belong to the slots of their move")
    eventual = {number for number, item in enumerate(keyspace.databases) if isinstance(item, EventualPlaceholder)}
    if any(table.database in eventual for table in part.tables):
        raise CommandError("the staged keys belong to an eventual database")


@versioned
def _check_content(_part: _Part, _values: list[Any], _extensions: list[Any], _version: int) -> None:
    """Refuse a part that holds anything newer than the target's cluster version. Nothing is newer than the latest."""


def extension_records(parts: Sequence[bytes]) -> list[tuple[bytes, bytes]]:
    """Return the records of extensions in some parts, each with its extension's name."""
    return [item for data in parts for item in msgspec.msgpack.decode(data, type=_ExtendedPart).extensions]


def eventual_operations(parts: Sequence[bytes]) -> list[bytes]:
    """Return the operations that create the eventual keys of a move."""
    return [item for data in parts for item in msgspec.msgpack.decode(data, type=_ExtendedPart).operations]


def install_extensions(machine: SlotData, records: Sequence[tuple[bytes, bytes]]) -> None:
    """Hand out the :func:`extension_records` of all parts of a move, once its keys are installed."""
    for extension in extensions_of(machine.keyspace):
        extension.install_slots([record for name, record in records if name == extension.name])


def install_part(machine: SlotData, data: bytes, given_ms: int, index: int) -> None:
    """Add, in the entry ``index``, the keys of a part that passed :func:`check_part`, without the keys and hash fields
    that had expired by ``given_ms``.
    """
    keyspace, part = machine.keyspace, msgspec.msgpack.decode(data, type=_Part)
    now_ms, keyspace.now_ms = keyspace.now_ms, given_ms
    is_small = len(data) < PART_BYTES // 16  # one entry installs any number of full parts
    for table in part.tables:
        keyspace.grow(table.database + 1)  # the nodes of this shard may have a lower setting
        for number in set(table.types):
            keyspace.mark_used(BY_NUMBER[number])
        with (
            _unobserved(keyspace.databases[table.database]) as database,
            deferred_indexing(database, takes_step=is_small),
        ):
            for key, value in zip(table.keys, _values(table), strict=True):
                database.set(key, value)
                if type(value) is not bytes:
                    needed = value_type_of(value).snapshot_version_of(value)
                    keyspace.snapshot_version = max(keyspace.snapshot_version, needed)
                if key in table.deadlines:
                    database.set_expiry(key, table.deadlines[key])
                database.expire_fields(key)
    keyspace.now_ms = now_ms
    machine.idempotency.adopt(part.records.items(), index)


def expire_slots(keyspace: Keyspace, slots: range, on_expired: OnExpired) -> int:
    """Remove the expired keys and hash fields of ``slots`` as active expiry does, and return the number of keys."""
    removed = 0
    for database in keyspace.overdue():
        expiries, never = database.expiries, keyspace.now_ms + 1
        expired = [key for key in _keys(database, slots) if expiries.get(key, never) < never]
        with deferred_indexing(database):
            removed += database.delete_all(expired)
            on_expired(keyspace.databases.index(database), expired)
            for key in database.keys_with_expired_fields():
                if database.slot_of(key) in slots:
                    database.expire_fields(key)
    return removed


def drop_slots(machine: SlotData, slots: range) -> None:
    """Remove the data of a range of slots."""
    for database in machine.keyspace.databases:
        if database.size:
            with _unobserved(database), deferred_indexing(database):
                database.delete_all(_keys(database, slots))
    machine.idempotency.drop_slots(slots)
    for extension in extensions_of(machine.keyspace):
        extension.drop_slots(slots)


def _keys(database: Database, slots: range) -> list[bytes]:
    return [key for _, keys in database.keys_by_slot(slots) for key in keys]


def _values(table: _Table) -> list[Any]:
    """Unpack the values. Raises ValueError if the columns differ in length."""
    columns = zip(table.keys, table.types, table.values, strict=True)
    return [BY_NUMBER[number].unpack(packed) for _, number, packed in columns]


@contextmanager
def _unobserved(database: Database) -> Iterator[Database]:
    watched, key_filter, on_change = database.watched, database.key_filter, database.on_change
    database.watched = database.key_filter = None
    if database.is_copy:  # a branch would take the move for its own writes
        database.on_change = None
    try:
        yield database
    finally:
        database.watched, database.key_filter = watched, key_filter
        if database.is_copy:
            database.on_change = on_change
