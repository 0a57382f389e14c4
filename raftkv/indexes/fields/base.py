"""What the indexes of all field types share."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Any, Final

from raftkv.documents.document import Document
from raftkv.fast import HashValue
from raftkv.indexes.numbering import Column
from raftkv.indexes.schema import Field
from raftkv.work import UNLIMITED, WorkBudget

VALUES_MAX: Final = 65_536
"""The most values that one field of a JSON document may have."""
VALUE_BYTES: Final = 80
"""The overhead per stored string."""


class InvalidValueError(Exception):
    """A document's value does not suit the type of its field."""


def source_of(value: Any, *, on_json: bool) -> Any:
    """Return what :meth:`FieldIndex.read` needs of a JSON document or else of a hash, or None for any other value."""
    if on_json:
        return value.open() if type(value) is Document else None
    fields = getattr(value, "fields", value)  # a hash with field TTLs wraps its fields
    return fields if type(fields) is HashValue or getattr(fields, "plain_class", None) is HashValue else None


class FieldIndex(ABC):
    """The values of one field, across the documents of a search index."""

    def __init__(self, field: Field) -> None:
        self.field = field
        self.document_bytes = 0
        """As :attr:`Collection.document_bytes`."""
        self.ranks: Column | None = None
        """For each document a number that never contradicts the order of :meth:`sort_value`, or NaN for None."""

    @property
    def memory(self) -> int:
        """The approximate size in bytes."""
        return self.document_bytes

    def read(self, source: Any) -> Sequence[Any]:
        """Return the field's values in a document, which are none if it is missing. Raises InvalidValueError."""
        path = self.field.path
        if path is None:
            raw = source.get(self.field.identifier)
            return () if raw is None else self._from_hash(raw)
        found = [location.value for location in path.find(source, WorkBudget(UNLIMITED, None))]
        return self._from_json([value for value in found if value is not None])

    def is_absent(self, source: Any) -> bool:
        """Return whether a document lacks the field. One that is null or an empty array is not absent."""
        path = self.field.path
        return (
            self.field.identifier not in source if path is None else not path.find(source, WorkBudget(UNLIMITED, None))
        )

    def checking_steps(self, source: Any) -> int:  # noqa: ARG002 -- for overrides
        """Return the work of :meth:`read` beyond copying, which every write of the document repeats."""
        return 0

    @abstractmethod
    def size_of(self, values: Sequence[Any]) -> int:
        """Return the work of indexing a result of :meth:`read`, as the bytes of text that take about as long."""

    @abstractmethod
    def _from_hash(self, raw: bytes) -> Sequence[Any]: ...

    @abstractmethod
    def _from_json(self, found: list[Any]) -> Sequence[Any]: ...

    @abstractmethod
    def set_values(self, key: bytes, values: Sequence[Any]) -> None:
        """Replace the values of ``key`` by a result of :meth:`read`."""

    @abstractmethod
    def has(self, key: bytes) -> bool:
        """Return whether the document has a value for this field."""

    @abstractmethod
    def sort_value(self, key: bytes, load: Callable[[bytes], Any]) -> float | bytes | None:
        """Return what SORTBY compares, or None. ``load`` returns a key's hash or document, if the index needs it."""

    def is_exact_rank(self, rank: float) -> bool:  # noqa: ARG002 -- for overrides
        """Return whether all documents with this rank have the same sort value."""
        return True


def scalars(found: list[Any]) -> list[Any]:
    """Return JSON values with each array replaced by its elements, without nulls."""
    if sum([len(value) if type(value) is list else 1 for value in found]) > VALUES_MAX:
        raise InvalidValueError(f"more than {VALUES_MAX} values")
    return [item for value in found for item in (value if type(value) is list else (value,)) if item is not None]
