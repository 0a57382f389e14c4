"""The registry of value types, with tables that look a type up by class, snapshot tag, RDB type, module ID and so on.

Only :func:`register` and :func:`unregister` may change the tables.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final, NamedTuple, TypeVar

from raftkv.errors import InvariantError
from raftkv.fast import ColdValue
from raftkv.store.rdb.primitives import ReadElements
from raftkv.store.value_types.base import ValueType

_Declared = TypeVar("_Declared", bound=ValueType[Any])

LONG_STRING_NUMBER: Final = 5
"""The tag of a long string in digests, and of a cold value in snapshots. No type may use it."""
_NUMBER_MAX: Final = 255


class RdbEncoding(NamedTuple):
    """One RDB encoding of a value type."""

    value_type: ValueType[Any]
    read: ReadElements


BY_CLASS: Final[dict[type[Any], ValueType[Any]]] = {}
PLAIN_CLASSES: Final[dict[type[Any], type[Any]]] = {}
"""The ``value_class`` for each of the :attr:`ValueType.other_classes`."""
BY_NUMBER: Final[dict[int, ValueType[Any]]] = {}
INDEXED_CLASSES: Final[dict[type[Any], ValueType[Any]]] = {}
"""The types that override :meth:`ValueType.index`, by class."""
RDB_ENCODINGS: Final[dict[int, RdbEncoding]] = {}
MODULE_ENCODINGS: Final[dict[int, RdbEncoding]] = {}
REDIS_IMPORT_ENCODINGS: Final[dict[int, RdbEncoding]] = {}
VALKEY_IMPORT_ENCODINGS: Final[dict[int, RdbEncoding]] = {}
NOT_EVENTUAL_GROUPS: Final[dict[str, ValueType[Any]]] = {}
"""The types that eventual databases refuse, by command group."""


def register(value_type: _Declared) -> _Declared:
    """Add a value type to all lookup tables and return it.

    Raises InvariantError, and adds nothing, if the type's class, number or another identifier is already registered.
    """
    if value_type.number == LONG_STRING_NUMBER or not 0 <= value_type.number <= _NUMBER_MAX:
        raise InvariantError(f"value type {value_type.name} cannot have the number {value_type.number}")
    entries = list(_entries(value_type))
    for table, what, key, _ in entries:
        if key in table:
            raise InvariantError(f"value type {value_type.name}: the {what} {key} is already registered")
    for table, _, key, entry in entries:
        table[key] = entry
    return value_type


def unregister(value_type: ValueType[Any]) -> None:
    """Undo :func:`register`. No keyspace may still hold values of the type."""
    for table, _, key, _ in _entries(value_type):
        del table[key]


def _entries(value_type: ValueType[Any]) -> Iterator[tuple[dict[Any, Any], str, Any, Any]]:
    """Yield the lookup-table entries that registering ``value_type`` adds.

    Each is (table, description of the key, key, value). An example description is ``"RDB type"``.
    """
    for value_class in (value_type.value_class, *value_type.other_classes):
        yield BY_CLASS, "class", value_class, value_type
    for value_class in value_type.other_classes:
        yield PLAIN_CLASSES, "class", value_class, value_type.value_class
    yield BY_NUMBER, "number", value_type.number, value_type
    if type(value_type).index is not ValueType.index:
        yield INDEXED_CLASSES, "class", value_type.value_class, value_type
    if value_type.eventual_refusal is not None and value_type.eventual_refuses_group:
        yield NOT_EVENTUAL_GROUPS, "command group", value_type.command_group, value_type
    for table, what, readers in (
        (RDB_ENCODINGS, "RDB type", value_type.rdb_readers),
        (MODULE_ENCODINGS, "module ID", value_type.module_readers),
        (REDIS_IMPORT_ENCODINGS, "RDB type", value_type.redis_import_readers),
        (VALKEY_IMPORT_ENCODINGS, "RDB type", value_type.valkey_import_readers),
    ):
        for code, read in readers.items():
            yield table, what, code, RdbEncoding(value_type, read)


def value_type_of(value: Any) -> ValueType[Any]:
    """Return the type of a stored value or stub. Raises KeyError if it has none, which means that a bug corrupted it."""
    kind = type(value)
    return BY_CLASS.get(kind) or (BY_NUMBER[value.kind] if kind is ColdValue else BY_CLASS[kind.__mro__[1]])


def known_type_of(value: Any) -> ValueType[Any] | None:
    """Return the type of a value or stub in a linearizable database, or None if it is of any other class."""
    return BY_CLASS.get(type(value)) or (BY_NUMBER[value.kind] if type(value) is ColdValue else None)


def newest_snapshot_version() -> int:
    """Return the snapshot format version (:mod:`raftkv.store.dump_format`) needed to store all registered value types."""
    return max(value_type.snapshot_version for value_type in BY_NUMBER.values())
