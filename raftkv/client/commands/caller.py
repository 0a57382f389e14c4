"""The base class and argument helpers of the command groups."""

from __future__ import annotations

from typing import Any, Generic, TypeVar

from raftkv.client.conversion import Shape, Word

T = TypeVar("T", bytes, str)
"""The type of returned strings: ``bytes``, or ``str`` with ``decode_responses``."""


class Caller(Generic[T]):
    """Base class of the command groups. Subclasses implement ``_call`` as blocking, awaitable or queued."""

    def _call(self, *words: Word, shape: Shape | None = None) -> Any:
        raise NotImplementedError


def option(name: str, *values: Word | None) -> list[Word]:
    """Return ``name`` followed by its values, or an empty list if any value is None."""
    given = [value for value in values if value is not None]
    return [name, *given] if len(given) == len(values) else []


def flags(**given: bool) -> list[Word]:
    """Return the upper-cased names of the arguments that are true."""
    return [name.upper() for name, on in given.items() if on]


def optional(value: Word | None) -> list[Word]:
    """Return a list that holds ``value``, or an empty list if it is None."""
    return [] if value is None else [value]
