"""Which values can be checked, and the interface of built-in checks, such as schemas.

A built-in check is a CHECK hook whose ``kind`` has been registered here. It is stored, replicated and enforced like any
other hook (:mod:`.table`), so a new kind needs only a validator and the commands that manage it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, Protocol
from weakref import WeakKeyDictionary

from raftkv.commands.glob import literal_prefix
from raftkv.commands.traits import KeyPrefix
from raftkv.documents.document import Document
from raftkv.hooks.hook import Hook
from raftkv.hooks.limits import ELEMENTS_MAX, VALUE_BYTES_MAX
from raftkv.store.expiring_hash import ExpiringHash
from raftkv.store.sizes import is_container


class Validator(Protocol):
    """A compiled check."""

    memory_bytes: int
    """An estimate of its size, the same on every replica."""

    def __call__(self, value: Any, /) -> tuple[str | None, int]:
        """Given a value, which it must not change, return why it is invalid, or None, and the steps that it spent. Both
        must depend on the value alone.
        """
        ...


_COMPILERS: Final[dict[str, Callable[[bytes], Validator]]] = {}
_VALIDATORS: Final[WeakKeyDictionary[Hook, Validator]] = WeakKeyDictionary()


def register_check(kind: str, compiler: Callable[[bytes], Validator]) -> None:
    """Declare a kind of built-in check. ``compiler`` is given a hook's source, and may raise CommandError."""
    if _COMPILERS.setdefault(kind, compiler) is not compiler:
        raise ValueError(f"the check {kind!r} is declared twice")


def is_built_in(kind: str) -> bool:
    """Return whether ``kind`` has been registered."""
    return kind in _COMPILERS


def validator_of(hook: Hook) -> Validator:
    """Compile a built-in check, once for as long as the hook exists. Raises CommandError."""
    validator = _VALIDATORS.get(hook)
    if validator is None:
        validator = _VALIDATORS[hook] = _COMPILERS[hook.kind](hook.source)
    return validator


def pattern_access(pattern: bytes) -> list[KeyPrefix]:
    """Return the access that a user needs in order to bind a hook to ``pattern``."""
    return [KeyPrefix(literal_prefix(pattern), "access update")]


def why_unchecked(value: Any) -> str | None:
    """Return why no checked key can hold ``value``, or None if one can."""
    if type(value) is ExpiringHash:
        return "the fields of a checked hash cannot have a TTL, because their expiry would change it unchecked"
    if is_container(value):
        return f"a checked key can hold at most {ELEMENTS_MAX} elements" if len(value) > ELEMENTS_MAX else None
    if len(value) > VALUE_BYTES_MAX and (type(value) is not Document or value.is_longer_than(VALUE_BYTES_MAX)):
        return f"a checked key can hold at most {VALUE_BYTES_MAX} bytes"
    return None


def violation(hook: Hook, value: Any) -> tuple[str | None, int]:
    """Return why a built-in check refuses a value, or None if it does not, and the steps to charge."""
    if (reason := why_unchecked(value)) is not None:
        return reason, 0
    return validator_of(hook)(value)
