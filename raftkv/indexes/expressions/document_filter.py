"""Evaluates the FILTER of a search index."""

from __future__ import annotations

from typing import Any, Final

from raftkv.documents import pieces
from raftkv.documents.text import REPLY_COPIES
from raftkv.errors import CommandError, LimitError
from raftkv.indexes.expressions.parser import Expression, parse_expression
from raftkv.indexes.expressions.values import Value, from_json, size_of, to_number
from raftkv.indexes.schema import NUMERIC, Schema
from raftkv.work import BYTES_PER_UNIT, INDEX_FILTER, WorkBudget

SMALL_STEPS_MAX: Final = 4000
"""The most work besides a step for every few bytes that the filter reads, because builds take many documents at once."""
_BYTES_PER_STEP: Final = 4


def parse_filter(text: bytes) -> Expression:
    """Compile the FILTER of an index. Raises CommandError."""
    expression = parse_expression(text)
    if expression.steps > SMALL_STEPS_MAX // 2:
        raise LimitError(f"the FILTER of an index has at most {SMALL_STEPS_MAX} tokens; use a shorter one")
    return expression


def _within(item: Any, work: WorkBudget) -> Value:
    """Like :func:`from_json`, but stop as soon as the text is too long for the remaining work. Raises LimitError."""
    length_max = BYTES_PER_UNIT * (work.left + 1)

    def require(size: int) -> None:
        if size > REPLY_COPIES * length_max:
            raise LimitError("the text is too long")

    if type(item) not in (list, dict):
        return from_json(item[:length_max] if type(item) is str else item)
    try:
        return pieces.write(item, require)
    except LimitError:
        work.charge(work.left + 1)
        raise


class DocumentFilter:
    """Decides which documents belong to an index. It can read ``@__key``, the attributes and any field of a hash."""

    def __init__(self, text: bytes, schema: Schema) -> None:
        """Raises CommandError if the expression is invalid."""
        self._expression = parse_filter(text)
        self.properties = self._expression.properties
        self._on_json = schema.on_json
        self._fields = {field.name: field for field in schema.fields}

    def accepts(self, key: bytes, source: Any) -> bool:
        """Return whether the expression is true for the fields of a hash or an opened document. An error is false."""
        return self.evaluate(key, source)[0]

    def evaluate(self, key: bytes, source: Any) -> tuple[bool, int]:
        """Return the result of :meth:`accepts`, and the steps that it takes."""
        work, withheld = WorkBudget(INDEX_FILTER, None), 0
        row: dict[bytes, Value] = {}
        try:
            for name in self.properties:
                if (value := key if name == b"__key" else self._read(name, source, work)) is not None:
                    row[name] = value
            withheld = max(0, work.left - SMALL_STEPS_MAX - size_of([*row.values()]) // _BYTES_PER_STEP)
            work.charge(withheld)
            is_true = bool(self._expression.evaluate(row, work))
        except CommandError:
            is_true = False
        return is_true, work.spent - withheld

    def _read(self, name: bytes, source: Any, work: WorkBudget) -> Value:
        field = self._fields.get(name)
        if self._on_json:
            found = [] if field is None or field.path is None else field.path.find(source, work)
            value = _within(found[0].value, work) if found else None
            work.spend(size_of(value) // BYTES_PER_UNIT)
            return value
        raw: bytes | None = source.get(name if field is None else field.identifier)
        return to_number(raw) if field is not None and field.kind == NUMERIC else raw
