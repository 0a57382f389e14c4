"""A search index, as FT.CREATE defines it: a collection of hashes or JSON documents with one index per field."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple, Self

from msgspec import Struct
from xxhash import xxh3_64_intdigest

from raftkv.indexes.collection import Collection
from raftkv.indexes.fields import field_index
from raftkv.indexes.fields.base import InvalidValueError, source_of
from raftkv.indexes.schema import parse_schema
from raftkv.serialization import encode_msgpack

DOCUMENT_BYTES_MAX: Final = 2 * 1024 * 1024
"""The most that one document may add to an index (:meth:`FieldIndex.size_of`), which takes about a second."""
_FAILURE_BYTES: Final = 200


class IndexedValues(NamedTuple):
    """The part of a key's value that a search index holds."""

    values: list[Sequence[Any]]
    """The values of each field, or nothing if the key is left out."""
    size: int
    """The sum of :meth:`FieldIndex.size_of` over the fields that were read."""
    failure: tuple[bytes, str] | None


class SearchDefinition(Struct, frozen=True):
    """The arguments of FT.CREATE."""

    name: bytes
    arguments: tuple[bytes, ...]

    @property
    def parts(self) -> list[bytes]:
        """The definition as snapshots and digests hold it."""
        return [self.name, *self.arguments]

    @property
    def command(self) -> list[bytes]:
        """The command that creates the index."""
        return [b"FT.CREATE", *self.parts]


class SearchIndex(Collection):
    """A collection whose documents all have valid values, or none, in the fields of a schema."""

    def __init__(self, definition: SearchDefinition) -> None:
        """Raises CommandError if the definition is invalid."""
        self.definition = definition
        self.schema = schema = parse_schema(definition.name, definition.arguments)
        super().__init__(definition.name, schema.prefixes, on_json=schema.on_json)
        self.fields = {field.name: field_index(field, schema) for field in schema.fields}
        self.failures: dict[bytes, tuple[bytes, str]] = {}
        """The documents that are left out, each with its first invalid field and the reason."""
        self._fingerprint = xxh3_64_intdigest(encode_msgpack(definition.parts))

    @property
    def fingerprint(self) -> int:
        return self._fingerprint

    @property
    def document_bytes(self) -> int:
        fields = sum([index.document_bytes for index in self.fields.values()])
        return super().document_bytes + fields + _FAILURE_BYTES * len(self.failures)

    @property
    def memory(self) -> int:
        return self.document_bytes + sum([index.memory - index.document_bytes for index in self.fields.values()])

    def update_key(self, key: bytes, value: Any) -> None:
        values, _, failure = self.read(value)
        if failure is None:
            self.failures.pop(key, None)
        else:
            self.failures[key] = failure
        if values:
            key = self._add_member(key)
            for index, found in zip(self.fields.values(), values, strict=True):
                index.set_values(key, found)
        elif self._remove_member(key):
            for index in self.fields.values():
                index.set_values(key, ())

    def read(self, value: Any) -> IndexedValues:
        """Return what the index takes from the value of a key, which may have any type."""
        source = source_of(value, on_json=self.on_json)
        values, size = [], 0
        for name, index in () if source is None else self.fields.items():
            try:
                values.append(index.read(source))
            except InvalidValueError as error:
                return IndexedValues([], size, (name, error.args[0]))
            size += index.size_of(values[-1])
            if size > DOCUMENT_BYTES_MAX:
                return IndexedValues([], size, (name, f"more than {DOCUMENT_BYTES_MAX} bytes in all fields together"))
        return IndexedValues(values, size, None)

    def emptied(self) -> Self:
        return type(self)(self.definition)
