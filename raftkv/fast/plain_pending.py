"""The rows of a consumer group's pending entries list (:mod:`raftkv.store.consumers`), as XPENDING shows them."""

from __future__ import annotations

from struct import Struct
from typing import Any, Final

_ROW: Final = Struct(">QQqQI")
"""The two parts of the ID, the delivery time (negative if released), the delivery count and the consumer's number."""


def describe_pending(
    rows: bytes, owners: dict[int, Any], most: int, now_ms: int, idle_ms: int, count_max: int, /
) -> list[Any]:
    """Return ``[id, owner, idle time, delivery count]`` for up to ``most`` rows that have been idle for ``idle_ms``.

    A released entry always counts as idle, and its idle time is -1. Delivery counts are clamped to ``count_max``.
    """
    found: list[Any] = []
    for ms, sequence, at_ms, count, number in _ROW.iter_unpack(rows):
        if len(found) >= most:
            break
        owner, idle = (b"", -1) if at_ms < 0 else (owners[number].name, max(now_ms - at_ms, 0))
        if at_ms < 0 or idle >= idle_ms:
            found.append([b"%d-%d" % (ms, sequence), owner, idle, min(count, count_max)])
    return found
