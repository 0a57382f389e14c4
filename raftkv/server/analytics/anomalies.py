"""Detects unusual traffic in the last minute. Computed from the time windows on request.

A window is compared with the extremes of earlier windows rather than their mean, so a job that runs every minute is
normal from its second run on. The immediately preceding window is skipped, because a burst may have started in it. A
difference is reported if it is large (:data:`FACTOR`) and cannot be explained by random arrivals or sampling
(:data:`DEVIATIONS_MIN`).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from math import sqrt
from typing import Final

import msgspec

from raftkv.server.analytics.estimates import Estimate, unseen
from raftkv.server.analytics.windows import WINDOW_S, Window, Windows

RECENT_WINDOWS: Final = 7
"""The number of windows checked: one minute, plus the open window."""
WARMUP_WINDOWS: Final = 3
LEARNING_S: Final = WARMUP_WINDOWS * WINDOW_S
FACTOR: Final = 3
DEVIATIONS_MIN: Final = 5
USES_MIN: Final = 100
"""The minimum accesses per window for an anomaly. Less traffic is not worth reporting."""
ANOMALIES_MAX: Final = 100
"""The maximum number of anomalies that a node reports. The most significant are kept."""
_NONE: Final = Estimate()


class Anomaly(msgspec.Struct, array_like=True):
    """An unusual access count. All counts are per window."""

    kind: str
    key: bytes | None
    ago_s: float
    """Seconds since the anomalous window began."""
    seen: int
    usual: int
    """The highest count of any earlier window, or the lowest for a traffic drop."""
    deviations: float


def anomalies(windows: Windows, database: int, now: float) -> list[Anomaly]:
    """Return the anomalies of a database, most significant first, with at most one per kind and key."""
    row = list(windows.all)
    found: list[Anomaly] = []
    for at in range(max(WARMUP_WINDOWS, len(row) - RECENT_WINDOWS), len(row)):
        window, earlier = row[at], row[: at - 1]
        weight = max(window.weight for window in earlier)
        for kind, key, seen, usual in _rises(window, earlier, database):
            if deviations := _excess(seen, window.weight, usual, weight):
                found.append(Anomaly(kind, key, now - window.began, seen, usual, deviations))
        seen = window.databases.get(database, _NONE).uses
        usual = min(window.databases.get(database, _NONE).uses for window in earlier)
        if window is not windows.open and (deviations := _excess(usual, weight, seen, window.weight)):
            found.append(Anomaly("traffic-drop", None, now - window.began, seen, usual, deviations))
    strongest: dict[tuple[str, bytes | None], Anomaly] = {}
    for anomaly in sorted(found, key=lambda anomaly: -anomaly.deviations):
        strongest.setdefault((anomaly.kind, anomaly.key), anomaly)
    return list(strongest.values())[:ANOMALIES_MAX]


def _rises(window: Window, earlier: Sequence[Window], database: int) -> Iterator[tuple[str, bytes | None, int, int]]:
    """Yield the access counts of ``window`` that should be tested for a spike, each as (anomaly kind, key or None,
    count, highest count in the ``earlier`` windows).
    """
    total, totals = window.databases.get(database, _NONE), [window.databases.get(database, _NONE) for window in earlier]
    yield "read-spike", None, total.reads, max(estimate.reads for estimate in totals)
    yield "write-spike", None, total.writes, max(estimate.writes for estimate in totals)
    for db_key, count in window.keys.items():
        # A count below this threshold cannot be significant.
        if db_key[0] == database and count.uses >= DEVIATIONS_MIN**2 * window.weight:
            usual = max(window.keys.get(db_key, _NONE).uses or window.forgotten.get(database, 0) for window in earlier)
            yield "key-burst", db_key[1], count.uses, usual


def _excess(high: int, high_weight: int, low: int, low_weight: int) -> float:
    """Return by how many standard deviations the access count ``high`` exceeds the count ``low``, or 0 if the
    difference is too small to be an anomaly.

    Both counts are estimated by sampling: a weight of n means that one in n commands was sampled. Assuming Poisson
    arrivals, the variance of each estimate is its count times its weight.
    """
    low += unseen(low_weight)
    if high < max(USES_MIN, FACTOR * low):
        return 0.0
    deviations = (high - low) / sqrt(high * high_weight + low * low_weight)
    return deviations if deviations >= DEVIATIONS_MIN else 0.0
