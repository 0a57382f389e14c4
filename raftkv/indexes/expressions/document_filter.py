"""Evaluates the FILTER of a search index."""

from __future__ import annotations

from typing import Any, Final

from raftkv.documents.budget import WorkBudget
from raftkv.errors import CommandError
from raftkv.indexes.expressions.parser import parse_expression
from raftkv.indexes.expressions.values import Value, from_json, to_number
from raftkv.indexes.schema import NUMERIC, Schema

STEPS_MAX: Final = 200_000
"""The most work for one document. One that needs more is left out of the index."""


class DocumentFilter:
    """Decides which documents belong to an index. It can read ``@__key``, the attributes and any field of a hash."""

    def __init__(self, text: bytes, schema: Schema) -> None:
        """Raises CommandError if the expression is invalid."""
        self._expression = parse_expression(text)
        self._on_json = schema.on_json
        self._fields = {field.name: field for field in schema.fields}

    def accepts(self, key: bytes, source: Any) -> bool:
        """Return whether the expression is true for the fields of a hash or an opened document. An error is false."""
        work = WorkBudget(STEPS_MAX)
        row: dict[bytes, Value] = {}
        try:
            for name in self._expression.properties:
                if (value := key if name == b"__key" else self._read(name, source, work)) is not None:
                    row[name] = value
            return bool(self._expression.evaluate(row, work))
        except CommandError:
            return False

    def _read(self, name: bytes, source: Any, work: WorkBudget) -> Value:
        field = self._fields.get(name)
        if self._on_json:
            found = [] if field is None or field.path is None else field.path.find(source, work)
            return from_json(found[0].value) if found else None
        raw: bytes | None = source.get(name if field is None else field.identifier)
        return to_number(raw) if field is not None and field.kind == NUMERIC else raw
