"""Checks stored values against one schema."""

from __future__ import annotations

from typing import Any

from raftkv.errors import CommandError
from raftkv.schemas import engine
from raftkv.schemas.cost import STEPS_MAX, Meter, TooCostlyError
from raftkv.schemas.dialects import Dialect
from raftkv.schemas.parser import parse
from raftkv.schemas.values import NotJsonError, as_json, text_readings
from raftkv.schemas.violations import explain


class SchemaValidator:
    """A compiled schema. Its results depend only on the schema's text and dialect, and the value."""

    def __init__(self, source: bytes, dialect: Dialect = Dialect.V10) -> None:
        """Compile a schema. Raises CommandError."""
        self._dialect = dialect
        self._root = parse(source, dialect)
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
        meter = Meter()
        reason = self._violation(stored, meter)
        return reason, min(meter.steps, meter.limit)

    def _is_valid(self, value: Any, meter: Meter) -> bool:
        meter.charge(self._root, value)
        return self._accepts(value)

    def _violation(self, stored: Any, meter: Meter) -> str | None:
        try:
            value = as_json(stored, self._root, meter)
            if self._is_valid(value, meter):
                return None
            if self._dialect is Dialect.V10 and (others := text_readings(stored, value, self._root, meter)):
                if any(self._is_valid(other, meter) for other in others):
                    return None
                value = others[-1]
        except NotJsonError as error:
            return str(error)
        except TooCostlyError:
            return (
                f"checking the value takes more than {STEPS_MAX} steps; store less in one key, or simplify the schema"
            )
        meter.limit = meter.steps + STEPS_MAX
        try:
            return explain(self._root, value, meter)
        except TooCostlyError:
            return "$ does not match the schema, and is too large to find out where"
