"""The index of a VECTOR field."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from raftkv.indexes.fields.base import VALUE_BYTES, FieldIndex, InvalidValueError
from raftkv.indexes.schema import Field
from raftkv.vectors import distances


class VectorIndex(FieldIndex):
    """A VECTOR field. It only keeps the vectors in memory, because a query compares them all."""

    def __init__(self, field: Field) -> None:
        super().__init__(field)
        assert field.vector is not None
        self.options = field.vector
        self.vectors: dict[bytes, bytes] = {}
        """The finite, little-endian vector of each document that has one."""

    def __len__(self) -> int:
        return len(self.vectors)

    def size_of(self, values: Sequence[bytes]) -> int:
        return len(values) * self.options.dim // 2

    def _from_hash(self, raw: bytes) -> Sequence[bytes]:
        if not distances.is_valid(raw, self.options.type, self.options.dim):
            raise self._invalid()
        return (raw,)

    def _from_json(self, found: list[Any]) -> Sequence[bytes]:
        if not found:
            return ()
        numbers = found[0]
        if type(numbers) is list and len(numbers) == self.options.dim and {int, float}.issuperset(map(type, numbers)):
            packed = distances.pack(numbers, self.options.type)
            if packed is not None:
                return (packed,)
        raise self._invalid()

    def _invalid(self) -> InvalidValueError:
        return InvalidValueError(f"not a vector of {self.options.dim} finite {self.options.type} numbers")

    def set_values(self, key: bytes, values: Sequence[bytes]) -> None:
        if values:
            self.vectors[key] = values[0]
        else:
            self.vectors.pop(key, None)
        self.document_bytes = len(self.vectors) * (VALUE_BYTES + self.options.size)

    def has(self, key: bytes) -> bool:
        return key in self.vectors

    def sort_value(self, key: bytes, load: Callable[[bytes], Any]) -> None:  # noqa: ARG002 -- an override
        return None

    def vector_of(self, key: bytes) -> bytes | None:
        """Return the vector of a document, or None."""
        return self.vectors.get(key)
