"""The wrapper around jsonschema-rs, which is imported on first use.

The library only ever answers whether a value is valid. Its error objects are not used: they copy the value once per
failed branch, which can take seconds, and their paths lose names such as "" and "007". It sees only what
:mod:`raftkv.schemas.parser` produces, which has no references, so it has nothing to fetch.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, TypeAlias

Predicate: TypeAlias = Callable[[Any], bool]

_PROGRAM_BYTES_MAX: Final = 64 * 1024 * 1024
"""Far above what the limits on patterns allow, so that those limits alone decide, on every platform."""
_MATCH_CACHE_BYTES: Final = 64 * 1024


def _canonical(value: Any) -> str:
    """Return a text that is equal for two values exactly if JSON Schema considers them equal."""
    if type(value) is dict:
        return "{" + ",".join([f"{name!a}:{_canonical(value[name])}" for name in sorted(value)]) + "}"
    if type(value) is list:
        return "[" + ",".join([_canonical(item) for item in value]) + "]"
    return ascii(int(value) if type(value) is float and value.is_integer() and abs(value) <= 2**64 else value)


class _UniqueItems:
    """Replaces the library's keyword, which takes quadratic time for items whose hashes collide, as large IDs do."""

    def __init__(self, parent_schema: dict[str, Any], value: Any, schema_path: list[str | int]) -> None:
        """Ignore the arguments, because the parser removes ``"uniqueItems": false``."""

    def validate(self, instance: Any) -> None:
        if type(instance) is list and len(set(map(_canonical, instance))) < len(instance):
            raise ValueError


class _Pause:
    """A keyword that accepts everything. The library holds the GIL throughout, except while it calls Python code."""

    def __init__(self, parent_schema: dict[str, Any], value: Any, schema_path: list[str | int]) -> None:
        """Ignore the arguments."""

    def validate(self, instance: Any) -> None:
        """Give other threads a turn, above all the one that sends heartbeats."""


def interruptible(*schemas: dict[str, Any]) -> dict[str, Any]:
    """Return the conjunction of schemas that are applied to any number of items or members."""
    return {"allOf": [{"pause": True}, *schemas]}


def build(schema: dict[str, Any]) -> Predicate:
    """Compile a schema of draft 2020-12. Raises ValueError if it has an invalid pattern or nests too deeply."""
    import jsonschema_rs

    return jsonschema_rs.Draft202012Validator(
        schema,
        offline=True,
        keywords={"uniqueItems": _UniqueItems, "pause": _Pause},
        pattern_options=jsonschema_rs.RegexOptions(size_limit=_PROGRAM_BYTES_MAX, dfa_size_limit=_MATCH_CACHE_BYTES),
    ).is_valid
