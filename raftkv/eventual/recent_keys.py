"""Decides when a container is packed (:mod:`raftkv.eventual.packing`)."""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from raftkv.eventual.timestamps import COUNT_BITS, Timestamp, ms_of

IDLE_MS: Final = 2000
"""A container is packed once it has not been written for this long."""
LIMIT_MIN: Final = 1024
GROWTH_MAX: Final = 64
"""The most that the limit is multiplied by."""
DATA_BYTES_PER_KEY: Final = 32 * 1024
"""Under ``maxmemory``, the limit grows to one key for this much data, of which an unpacked key takes about a tenth."""


class RecentKeys(OrderedDict[bytes, int]):
    """The keys of the containers that may be unpacked, each with the clock's time at its last write, oldest first.

    Beyond ``limit`` keys, the oldest is packed before it is idle, so that a bulk load takes little more memory than its
    result. The limit grows while such keys are written again at once, so that hot keys stay unpacked.
    """

    def __init__(self, limit_min: int = LIMIT_MIN) -> None:
        super().__init__()
        self.limit = self._limit_min = limit_min

    def note_unpacked(self, written: Timestamp, time: int, data_bytes: int | None) -> None:
        """Raise the limit if a key that is unpacked at the clock's ``time`` was not idle.

        ``written`` is the key's newest write. ``data_bytes`` is the size of the database, if memory is limited.
        """
        has_room = data_bytes is None or self.limit * DATA_BYTES_PER_KEY < data_bytes
        if has_room and self.limit < GROWTH_MAX * self._limit_min and ms_of(written) + IDLE_MS > time >> COUNT_BITS:
            self.limit += 1

    def take_due(self, now_ms: int) -> bytes | None:
        """Remove and return the oldest key, if it is idle at ``now_ms`` or exceeds the limit."""
        if len(self) <= self.limit:
            if not self or (self[next(iter(self))] >> COUNT_BITS) + IDLE_MS > now_ms:
                return None
            self.limit = max(self.limit - 1, self._limit_min)
        return self.popitem(last=False)[0]
