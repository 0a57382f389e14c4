"""Deterministic value sizes, computed from lengths so that all replicas agree.

Log entries depend on these numbers (:mod:`raftkv.machine.expiry`, :mod:`raftkv.machine.growth`), so changing one
requires a new cluster version. :mod:`raftkv.store.memory` measures the actual memory use in this process.

The constant-time functions tolerate a value of an unknown class, which a bug may have stored, so that such a key can
still expire without stopping apply. They also accept the stub of a cold value, :func:`direct_bytes` only that of a
scalar.
"""

from __future__ import annotations

from typing import Any, Final

from raftkv.store.value_types.base import ELEMENTS_PER_UNIT
from raftkv.store.value_types.registry import BY_CLASS, known_type_of, value_type_of

KEY_BYTES: Final = 160
"""The fixed overhead of a key, excluding its name and the contents of its value."""


def freeing_work(value: Any) -> int:
    """Estimate the cost of deleting a key with this value. Deleting a key with a small value costs 1."""
    value_type = BY_CLASS.get(type(value)) or known_type_of(value)  # saves a call for each expired key
    return 1 + len(value) // (ELEMENTS_PER_UNIT if value_type is None else value_type.length_per_work_unit)


def charged_length(value: Any) -> int:
    """Return the length of ``value`` that counts towards a Lua script's step limit when the script runs a command on
    it.

    The result is 0 for a missing key, and for a type whose length does not affect the cost.
    """
    if value is None:
        return 0
    value_type = BY_CLASS.get(type(value)) or known_type_of(value)
    return len(value) if value_type is None or value_type.length_costs_steps else 0


def is_container(value: Any) -> bool:
    """Return whether ``value`` is a collection of elements, such as a list or hash, rather than a scalar."""
    value_type = known_type_of(value)
    return value is not None if value_type is None else not value_type.is_scalar


def direct_bytes(key: bytes, value: Any) -> int:
    """Return the bytes of a key and its value that can be counted in constant time, or 0 for a missing key.

    This leaves out the elements of a container, which :func:`element_bytes` counts.
    """
    if value is None:
        return 0
    value_type = known_type_of(value)
    return KEY_BYTES + len(key) + (0 if value_type is None else value_type.direct_bytes(value))


def element_bytes(value: Any) -> int:
    """Return the part of a key's size that :func:`direct_bytes` omits. Takes time proportional to the number of
    elements.
    """
    return 0 if value is None else value_type_of(value).element_bytes(value)


def total_bytes(key: bytes, value: Any) -> int:
    """Return the full size of a key and its value."""
    return direct_bytes(key, value) + element_bytes(value)
