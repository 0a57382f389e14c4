"""Checks stored values against one schema."""

from __future__ import annotations

from typing import Any

from raftkv.errors import CommandError, LimitError
from raftkv.schemas import engine
from raftkv.schemas.cost import spend_on
from raftkv.schemas.dialects import Dialect
from raftkv.schemas.parser import parse
from raftkv.schemas.values import NotJsonError, as_json, text_readings
from raftkv.schemas.violations import explain
from raftkv.work import SCHEMA_CHECK, WorkBudget


class SchemaValidator:
    """A compiled schema. Its results depend only on the schema's text and dialect, and the value."""

    def __init__(self, source: bytes, dialect: Dialect = Dialect.V10) -> None:
        """Compile a schema. Raises CommandError."""
        self._dialect = dialect
        self._root = parse(source, dialect)
        self.memory_bytes = self._root.compile_steps  # a step leaves 0.2 to 1.3 bytes behind
        try:
            self._accepts = engine.build(self._root.schema)
        except ValueError:
            if dialect is not Dialect.V10:
                raise  # the entry failed when it was first applied, and must replay alike
            raise CommandError(
                "invalid schema: its subschemas and constants together nest too deeply; remove some levels"
            ) from None

    def __call__(self, stored: Any) -> tuple[str | None, int]:
        """Return why a value is refused, or None if it is valid, and the steps that the check took."""
        work = WorkBudget(SCHEMA_CHECK, None)
        try:
            value = as_json(stored, self._root, work)
            if self._is_valid(value, work):
                return None, work.spent
            if self._dialect is Dialect.V10 and (others := text_readings(stored, value, self._root, work)):
                if any(self._is_valid(other, work) for other in others):
                    return None, work.spent
                value = others[-1]
        except NotJsonError as error:
            return str(error), work.spent
        except LimitError as error:
            return error.message, work.spent
        search = WorkBudget(SCHEMA_CHECK, None)
        try:
            reason = explain(self._root, value, search)
        except LimitError:
            reason = "$ does not match the schema, and is too large to find out where"
        return reason, work.spent + search.spent

    def _is_valid(self, value: Any, work: WorkBudget) -> bool:
        spend_on(work, self._root, value)
        return self._accepts(value)
