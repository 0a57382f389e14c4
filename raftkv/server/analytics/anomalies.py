"""What in the last minute was unlike all that came before it. Computed from the windows when somebody asks.

A window is compared with the extremes of the earlier ones, not with their mean: a job that runs every minute is usual
from its second run on. The window just before it is left out, because a burst may have begun there. A difference counts
when it is large (:data:`FACTOR`) and cannot be chance (:data:`DEVIATIONS_MIN`), neither of arrivals nor of sampling.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from math import sqrt
from typing import Final

import msgspec

from raftkv.server.analytics.estimates import Estimate, unseen
from raftkv.server.analytics.windows import WINDOW_S, Window, Windows

RECENT: Final = 7
"""Windows that are judged: a minute, and the open one."""
FIRST_JUDGED: Final = 3
LEARNING_S: Final = FIRST_JUDGED * WINDOW_S
FACTOR: Final = 3
DEVIATIONS_MIN: Final = 5
USES_MIN: Final = 100
"""In one window. Less is nobody's trouble."""
ANOMALIES_MAX: Final = 100
"""Of one node; the clearest are told."""
_NONE: Final = Estimate()


class Anomaly(msgspec.Struct, array_like=True):
    """Counts are of one window."""

    kind: str
    key: bytes | None
    ago_s: float
    """When that window began."""
    seen: int
    usual: int
    """The most of an earlier window; of a drop, the least."""
    deviations: float


def anomalies(windows: Windows, database: int, now: float) -> list[Anomaly]:
    """The clearest first; each kind and key once."""
    row = list(windows.all)
    found: list[Anomaly] = []
    for at in range(max(FIRST_JUDGED, len(row) - RECENT), len(row)):
        window, earlier = row[at], row[: at - 1]
        weight = max(one.weight for one in earlier)
        for kind, key, seen, usual in _rises(window, earlier, database):
            if deviations := _excess(seen, window.weight, usual, weight):
                found.append(Anomaly(kind, key, now - window.began, seen, usual, deviations))
        seen = window.databases.get(database, _NONE).uses
        usual = min(one.databases.get(database, _NONE).uses for one in earlier)
        if window is not windows.open and (deviations := _excess(usual, weight, seen, window.weight)):
            found.append(Anomaly("traffic-drop", None, now - window.began, seen, usual, deviations))
    clearest: dict[tuple[str, bytes | None], Anomaly] = {}
    for one in sorted(found, key=lambda one: -one.deviations):
        clearest.setdefault((one.kind, one.key), one)
    return list(clearest.values())[:ANOMALIES_MAX]


def _rises(window: Window, earlier: Sequence[Window], database: int) -> Iterator[tuple[str, bytes | None, int, int]]:
    """What may have risen: kind, key, its count, and the greatest before."""
    total, totals = window.databases.get(database, _NONE), [one.databases.get(database, _NONE) for one in earlier]
    yield "read-spike", None, total.reads, max(one.reads for one in totals)
    yield "write-spike", None, total.writes, max(one.writes for one in totals)
    for place, count in window.keys.items():
        if place[0] == database and count.uses >= DEVIATIONS_MIN**2 * window.weight:  # else it cannot be clear enough
            usual = max(one.keys.get(place, _NONE).uses or one.forgotten.get(database, 0) for one in earlier)
            yield "key-burst", place[1], count.uses, usual


def _excess(high: int, high_weight: int, low: int, low_weight: int) -> float:
    """By how many standard deviations one count is above another; 0 unless that is an anomaly.

    Random arrivals of which one in ``weight`` is picked have a variance of ``weight`` times their count.
    """
    low += unseen(low_weight)
    if high < max(USES_MIN, FACTOR * low):
        return 0.0
    deviations = (high - low) / sqrt(high * high_weight + low * low_weight)
    return deviations if deviations >= DEVIATIONS_MIN else 0.0
