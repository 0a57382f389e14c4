"""Tracks the access history of recently used keys, and suggests a TTL from that history."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence
from math import ceil, inf
from typing import Final, NamedTuple

import msgspec

from raftkv.server.analytics.estimates import Estimate, unseen
from raftkv.server.analytics.windows import DbKey

HISTORIES_MAX: Final = 8192
"""The maximum number of tracked keys. Beyond it, the least recently seen key is evicted."""
TTL_S_MIN: Final = 60
READ_INTERVALS: Final = 10
"""The TTL in mean intervals between reads. With this TTL a read-through cache hits 10 times out of 11."""
WRITE_INTERVALS: Final = 3
"""The TTL in mean intervals between writes. 95% of random (Poisson) writes follow the previous one within it."""
USES_MIN: Final = 3
"""The minimum number of accesses needed to estimate an interval."""
_CONFIDENCE: Final = (("high", 100, 600), ("medium", 10, 60), ("low", 0, 0))
"""Each confidence level, with the samples and seconds of observation that it requires."""


class _History(Estimate, gc=False):
    first: float = 0.0
    read: float = -inf
    written: float = -inf
    complete: bool = True


class Usage(msgspec.Struct, array_like=True):
    """The accesses to one key. Times are in seconds ago (inf for never), so node clocks need not agree."""

    count: Estimate
    complete: bool
    """False if earlier accesses may have been evicted from the history."""
    first_s: float = 0.0
    read_s: float = inf
    written_s: float = inf

    @classmethod
    def of(cls, parts: Sequence[Usage]) -> Usage:
        """Combine the usage reported by several nodes."""
        count = Estimate()
        for usage in parts:
            count.add(usage.count)
        return cls(
            count,
            all(usage.complete for usage in parts),
            max(usage.first_s for usage in parts),
            min(usage.read_s for usage in parts),
            min(usage.written_s for usage in parts),
        )


class Histories:
    """An LRU table of the per-key access histories on one node."""

    def __init__(self) -> None:
        self._keys: OrderedDict[DbKey, _History] = OrderedDict()
        self._complete = True
        self.weight = 1
        """The coarsest sampling rate so far: one command in this many."""

    def add_sample(self, db_key: DbKey, weight: int, write: bool, now: float) -> None:
        """Record one sampled access to a key. The sample stands for ``weight`` accesses."""
        history = self._keys.get(db_key)
        if history is None:
            history = self._keys[db_key] = _History(first=now, complete=self._complete)
            if len(self._keys) > HISTORIES_MAX:
                self._keys.popitem(last=False)
                self._complete = False
        else:
            self._keys.move_to_end(db_key)
        history.add_sample(weight, write)
        if write:
            history.written = now
        else:
            history.read = now

    def usage(self, db_key: DbKey, now: float) -> Usage:
        """Return the usage of a key, which is empty if the key was never seen."""
        count = Estimate(missed=unseen(self.weight))
        history = self._keys.get(db_key)
        if history is None:
            return Usage(count, self._complete)
        count.add(history)
        return Usage(count, history.complete, now - history.first, now - history.read, now - history.written)


class Suggestion(NamedTuple):
    """A suggested TTL. ``ttl_s`` is None if there is too little data."""

    ttl_s: int | None
    confidence: str
    reason: str


def suggest_ttl(usage: Usage) -> Suggestion:
    """Suggest a TTL for a key from its access history. The suggestion is a multiple of the average time between
    accesses, so that the key rarely expires before its next access.
    """
    count = usage.count
    candidates = [
        (pauses * usage.first_s / uses, f"{verb} every {usage.first_s / uses:.3g} s on average; {pauses} times that")
        for verb, uses, pauses in (("read", count.reads, READ_INTERVALS), ("written", count.writes, WRITE_INTERVALS))
        if min(uses, count.samples) >= USES_MIN
    ]
    if not candidates:
        return Suggestion(None, "none", f"not enough data: at least {USES_MIN} reads or {USES_MIN} writes are needed")
    ttl_s, reason = max(candidates)
    if ttl_s < TTL_S_MIN:
        ttl_s, reason = TTL_S_MIN, f"{reason}, but at least {TTL_S_MIN} s"
    confidence = next(
        name for name, samples, seconds in _CONFIDENCE if count.samples >= samples and usage.first_s >= seconds
    )
    return Suggestion(ceil(ttl_s), confidence, reason)
