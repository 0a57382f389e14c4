"""Deterministic value sizes, computed from lengths so that all replicas agree.

Log entries depend on these numbers (:mod:`raftkv.machine.expiry`, :mod:`raftkv.machine.growth`), so changing one
requires a new cluster version. :mod:`raftkv.store.memory` measures the actual memory use in this process.
"""

from __future__ import annotations

from typing import Any, Final

from raftkv.documents.document import Document
from raftkv.store.stream import Stream
from raftkv.store.value_types import value_type_of

KEY_BYTES: Final = 160
"""The fixed overhead of a key, excluding its name and the contents of its value."""
ELEMENTS_PER_UNIT: Final = 32
_BYTES_PER_UNIT: Final = {bytes: 16 * 1024, Document: 2048}
"""The bytes per unit of freeing work, for the types whose ``len`` is in bytes."""
_ELEMENT_BYTES: Final = {"list": 48, "hash": 120, "set": 120, "zset": 136}
_PENDING_BYTES: Final = 56


def freeing_work(value: Any) -> int:
    """Return the work of deleting a key with this value, in units of one small key."""
    return 1 + len(value) // _BYTES_PER_UNIT.get(type(value), ELEMENTS_PER_UNIT)


def is_container(value: Any) -> bool:
    """Return whether ``value`` has elements that :func:`element_bytes` counts."""
    return value is not None and type(value) is not bytes and type(value) is not Document


def direct_bytes(key: bytes, value: Any) -> int:
    """Return the part of a key's size that is known without visiting its elements, or 0 for a missing key."""
    if value is None:
        return 0
    size = KEY_BYTES + len(key)
    if type(value) is bytes or type(value) is Document:
        return size + len(value)
    return size + _PENDING_BYTES * sum(map(len, value.groups.values())) if type(value) is Stream else size


def element_bytes(value: Any) -> int:
    """Return the part of a key's size that :func:`direct_bytes` omits. Takes time proportional to the number of
    elements.
    """
    if not is_container(value):
        return 0
    kind = value_type_of(value).name
    if kind == "stream":
        return int(value.memory())
    size = _ELEMENT_BYTES[kind] * len(value) + sum(map(len, value.scores if kind == "zset" else value))
    return size + sum(map(len, value.values())) if kind == "hash" else size


def total_bytes(key: bytes, value: Any) -> int:
    """Return the full size of a key and its value."""
    return direct_bytes(key, value) + element_bytes(value)
