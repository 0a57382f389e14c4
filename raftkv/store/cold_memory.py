"""Estimates from its stub how much memory a cold value would use."""

from __future__ import annotations

from sys import getsizeof
from typing import Final

from raftkv.fast import FORM, ColdValue
from raftkv.fast.plain_accounting import GRAIN, POOLED_MAX
from raftkv.store.pages import Pageable
from raftkv.store.value_types.base import ContainerType
from raftkv.store.value_types.lists import LIST
from raftkv.store.value_types.registry import value_type_of

ELEMENT_BYTES: Final = 96
"""What an element of a typical container takes as Python objects, beyond its packed size."""
_PACKED_LENGTH_MAX, _OBJECT_BYTES, _INDEXED_BYTES = 128, 32, 48
"""Roughly the length up to which a container in C has no overhead per element, its own size, and that overhead."""
DOCUMENT_FACTOR: Final = 4
"""The size of a typical parsed JSON document, relative to its text."""


def loaded_bytes(stub: ColdValue) -> int:
    """Return the memory that the value would use once loaded: exactly for a string, and roughly otherwise.

    The elements of a container count as Python objects, because a command that reads them all creates those.
    """
    if not stub.kind:
        size = getsizeof(b"") + stub.size
        return (size + 8 * (size > POOLED_MAX) + GRAIN - 1) & -GRAIN
    return stub.size * DOCUMENT_FACTOR if value_type_of(stub).is_scalar else stub.size + ELEMENT_BYTES * len(stub)


def loaded_page_bytes(value: Pageable) -> int:
    """Return roughly the most memory that the pages of a collection would use once loaded."""
    objects = value.paged_length if FORM != "c" and value_type_of(value) is LIST else 0
    return value.paged_bytes * 5 // 4 + _INDEXED_BYTES * objects


def resident_bytes(stub: ColdValue) -> int:
    """Like :func:`loaded_bytes`, for a value that no command is reading."""
    value_type = value_type_of(stub)
    if FORM != "c" or not isinstance(value_type, ContainerType):
        return loaded_bytes(stub)
    is_packed = value_type is LIST or len(stub) <= _PACKED_LENGTH_MAX
    return _OBJECT_BYTES + stub.size + (0 if is_packed else _INDEXED_BYTES * len(stub))
