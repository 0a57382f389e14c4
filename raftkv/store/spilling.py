"""Chooses the values that move to disk (:mod:`raftkv.store.cold`): the least recently used, by sampling.

Values that were used only once or twice age faster, which raises the hit rate under skewed loads and resists scans.
Only the values that the ledger lists as spillable are sampled, so the cost does not depend on the number of small keys.

Collections that are too large to move whole give up pages instead (:mod:`raftkv.store.pages`). A busy queue is never the
least recently used value, although its backlog is. So they go first whenever they take more memory than the other values.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from operator import attrgetter, itemgetter
from random import Random
from typing import Final

from raftkv.store.cold import BATCH_BYTES, BATCH_RECORDS, ColdStore
from raftkv.store.extensions import extension_bytes
from raftkv.store.keyspace import Keyspace
from raftkv.store.usage import KeyspaceUsage, MemoryUsage

SAMPLES: Final = 8
"""The number of values sampled for each one that is spilled."""
SAMPLES_MIN: Final = 64
_PAGED_BYTES: Final = BATCH_BYTES // 2
_IN_USE_MS: Final = 1000
_NO_KEYS: Final[set[bytes]] = set()


class Spiller:
    """Moves the coldest values to ``store``. Call its methods only between commands."""

    def __init__(self, store: ColdStore) -> None:
        self.store = store
        self.value_bytes_max = sys.maxsize
        """A larger value is pinned instead of being written."""
        self._usage = KeyspaceUsage(Random(0))  # noqa: S311 -- seeds the sampling
        self._now_ms = 0

    def spill(self, usages: Iterable[MemoryUsage], wanted: int, *, may_write: bool = True) -> int:
        """Spill one batch of about ``wanted`` bytes, at most BATCH_BYTES, and return the bytes of memory freed.

        Every chosen value stops being spillable, even if it turns out that it cannot move, so repeated calls end.
        Without ``may_write``, only values that still have their record are chosen. Raises the engine's OSError.
        """
        usages, wanted, freed = [*usages], min(wanted, BATCH_BYTES), 0
        paging = [usage for usage in usages if usage.pageable and may_write and usage.database.may_page]
        while sum([usage.pageable_bytes for usage in paging]) > sum([usage.ledger.spillable_bytes for usage in usages]):
            usage = max(paging, key=attrgetter("pageable_bytes"))
            key = max(usage.pageable, key=usage.pageable.__getitem__)
            if freed := self._page_out(usage, key) or usage.spill_rest(self.store, key, self.value_bytes_max):
                return freed
        for usage, keys in _choose(usages, wanted, may_write=may_write).items():
            ledger = usage.ledger
            for key, size in [*keys.items()] if usage.pages and may_write and usage.database.may_page else ():
                if self._prefers_pages(usage, key, size) and (paged := self._page_out(usage, key)):
                    freed += paged
                    del keys[key]
            before = ledger.spillable_bytes
            movable = [
                key for key, size in keys.items() if size <= self.value_bytes_max or ledger.stub_of(key) is not None
            ]
            moved = usage.database.spill(self.store, movable)
            freed += before - ledger.spillable_bytes
            if moved < len(keys):
                for key in keys:
                    ledger.pin(key)
        return freed

    def _prefers_pages(self, usage: MemoryUsage, key: bytes, size: int) -> bool:
        """Return whether a value is too large to move whole, or would soon have to be loaded again."""
        if size <= BATCH_BYTES:
            return False
        is_too_large = size > self.value_bytes_max and usage.ledger.stub_of(key) is None
        return is_too_large or usage.ledger.row(key)[1] < _IN_USE_MS

    def _page_out(self, usage: MemoryUsage, key: bytes) -> int:
        self.store.pager.flush()  # a disk that takes nothing more must leave the elements where they count as spillable
        freed = usage.page_out(self.store, key, _PAGED_BYTES)
        self.store.pager.flush()
        return freed

    def trim(self, keyspace: Keyspace, resident_bytes: int, now_ms: int = 0) -> int:
        """Spill until ``keyspace`` uses at most ``resident_bytes`` or nothing more can move, delete the records that
        are no longer needed, and return the bytes of memory freed. Raises the engine's OSError.

        This turns memory accounting on, for a keyspace whose owner has none. Use one instance per keyspace.
        """
        usage, freed = self._usage, 0
        self._now_ms = max(now_ms, self._now_ms + 1)
        while True:
            usage.refresh(keyspace.databases, self._now_ms, spills=True, pages=True)
            if not usage.complete:
                continue
            excess = usage.used + extension_bytes(keyspace) + self.store.memory - resident_bytes
            waiting = 0 if keyspace.savepoint is None else sum([one.pageable_bytes for one in usage.databases.values()])
            if excess <= 0 or usage.spillable_bytes <= waiting:
                break
            freed += self.spill(usage.databases.values(), excess)
        while self.store.collect(BATCH_RECORDS) == BATCH_RECORDS:
            pass
        return freed


def _choose(usages: Iterable[MemoryUsage], wanted: int, *, may_write: bool) -> dict[MemoryUsage, dict[bytes, int]]:
    """Return the coldest sampled keys whose values add up to ``wanted`` bytes, with their sizes, by database."""
    candidates = [usage for usage in usages if (usage.ledger.spillable_keys if may_write else usage.ledger.stubs)]
    if not candidates:
        return {}
    keys = sum([usage.ledger.spillable_keys for usage in candidates])
    size = sum([usage.ledger.spillable_bytes for usage in candidates])
    count = min(wanted * keys // size + 1, BATCH_RECORDS)
    samples = max(count * SAMPLES, SAMPLES_MIN)
    most = count if may_write else samples
    rows = [
        (*row, usage)
        for usage in candidates
        for row in usage.ledger.coldest(samples * usage.ledger.spillable_keys // keys + 1, most, _NO_KEYS, True)
        if may_write or usage.ledger.stub_of(row[2]) is not None
    ]
    if len(candidates) > 1:
        rows.sort(key=itemgetter(0), reverse=True)
    chosen: dict[MemoryUsage, dict[bytes, int]] = {usage: {} for usage in candidates}
    for _, size, key, usage in rows[:count]:
        if key not in chosen[usage]:  # the sample may hold a key twice
            chosen[usage][key] = size
            wanted -= size
            if wanted <= 0:
                break
    return {usage: found for usage, found in chosen.items() if found}
