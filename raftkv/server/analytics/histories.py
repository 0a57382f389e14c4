"""How single keys were used, for as long as they stay among those seen last; and which time to live suits that."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence
from math import ceil, inf
from typing import Final, NamedTuple

import msgspec

from raftkv.server.analytics.estimates import Estimate, unseen
from raftkv.server.analytics.windows import Place

HISTORIES_MAX: Final = 8192
"""One more pushes out the key that was not seen for the longest time."""
TTL_S_MIN: Final = 60
READ_PAUSES: Final = 10
"""A cache that is filled on a miss, and keeps a value for so many mean pauses between reads, hits 10 times in 11."""
WRITE_PAUSES: Final = 3
"""Of writes that come at random, 19 in 20 follow the one before within so many mean pauses."""
USES_MIN: Final = 3
"""Fewer show no rhythm."""
_CONFIDENCE: Final = (("high", 100, 600), ("medium", 10, 60), ("low", 0, 0))
"""With the samples and the seconds of observation that each needs."""


class _History(Estimate, gc=False):
    first: float = 0.0
    read: float = -inf
    written: float = -inf
    complete: bool = True


class Usage(msgspec.Struct, array_like=True):
    """Of one key. Times are seconds ago, so that the clocks of nodes need not agree; inf: never."""

    count: Estimate
    complete: bool
    """False: earlier uses may have been forgotten."""
    first_s: float = 0.0
    read_s: float = inf
    written_s: float = inf

    @classmethod
    def of(cls, parts: Sequence[Usage]) -> Usage:
        """The sum of what several nodes saw."""
        count = Estimate()
        for one in parts:
            count.add(one.count)
        return cls(
            count, all(one.complete for one in parts), max(one.first_s for one in parts),
            min(one.read_s for one in parts), min(one.written_s for one in parts),
        )  # fmt: skip


class Histories:
    """Of one node."""

    def __init__(self) -> None:
        self._keys: OrderedDict[Place, _History] = OrderedDict()
        self._complete = True
        self.weight = 1
        """At worst, one command in so many was picked."""

    def note(self, place: Place, weight: int, write: bool, now: float) -> None:
        """One sample."""
        history = self._keys.get(place)
        if history is None:
            history = self._keys[place] = _History(first=now, complete=self._complete)
            if len(self._keys) > HISTORIES_MAX:
                self._keys.popitem(last=False)
                self._complete = False
        else:
            self._keys.move_to_end(place)
        history.note(weight, write)
        if write:
            history.written = now
        else:
            history.read = now

    def usage(self, place: Place, now: float) -> Usage:
        """Also of a key that was never seen."""
        count = Estimate(missed=unseen(self.weight))
        history = self._keys.get(place)
        if history is None:
            return Usage(count, self._complete)
        count.add(history)
        return Usage(count, history.complete, now - history.first, now - history.read, now - history.written)


class Suggestion(NamedTuple):
    """A time to live; None where too little was seen."""

    ttl_s: int | None
    confidence: str
    reason: str


def suggest_ttl(usage: Usage) -> Suggestion:
    """The shortest life with which the key is nearly always there when it is used again."""
    count = usage.count
    rhythms = [
        (pauses * usage.first_s / uses, f"{verb} every {usage.first_s / uses:.3g} s on average; {pauses} times that")
        for verb, uses, pauses in (("read", count.reads, READ_PAUSES), ("written", count.writes, WRITE_PAUSES))
        if min(uses, count.samples) >= USES_MIN
    ]
    if not rhythms:
        return Suggestion(None, "none", f"too little was seen: it takes {USES_MIN} reads or {USES_MIN} writes")
    ttl_s, reason = max(rhythms)
    if ttl_s < TTL_S_MIN:
        ttl_s, reason = TTL_S_MIN, f"{reason}, but at least {TTL_S_MIN} s"
    confidence = next(
        name for name, samples, seconds in _CONFIDENCE if count.samples >= samples and usage.first_s >= seconds
    )
    return Suggestion(ceil(ttl_s), confidence, reason)
