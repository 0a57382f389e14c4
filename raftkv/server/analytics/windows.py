"""Access counts per database and for the hottest keys over the last five minutes, in ten-second windows."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable
from typing import Final, TypeAlias

import msgspec

from raftkv.server.analytics.estimates import Estimate, unseen

WINDOW_S: Final = 10
WINDOWS: Final = 30
KEPT_MAX: Final = 256
"""The number of keys that a finished window keeps. The current window needs no limit, because the sampling rate is
bounded.
"""
RANKED_MAX: Final = 1000

DbKey: TypeAlias = tuple[int, bytes]
"""A database number and a key."""


class Ranking(msgspec.Struct, array_like=True):
    """The hottest keys of a database."""

    keys: dict[bytes, Estimate] = {}
    others: int = 0
    """An upper bound on the count of any key that is not listed."""

    @classmethod
    def of(cls, parts: Iterable[Ranking]) -> Ranking:
        """Merge several hot-key rankings into one, hottest key first.

        Each ranking lists only its hottest keys. An unlisted key may have had up to that ranking's ``others`` accesses,
        so this number is added to the key's error bound.
        """
        sums: dict[bytes, Estimate] = defaultdict(Estimate)
        others = 0
        for part in parts:
            others += part.others
            for key, estimate in part.keys.items():
                sums[key].add(estimate)
                sums[key].missed -= part.others
        for estimate in sums.values():
            estimate.missed += others
        ranked = sorted(sums.items(), key=lambda item: (-item[1].uses, item[0]))
        others = max((estimate.uses + estimate.missed for _, estimate in ranked[RANKED_MAX:]), default=others)
        return cls(dict(ranked[:RANKED_MAX]), others)


class Window:
    """The samples of one ten-second window."""

    def __init__(self, began: float) -> None:
        self.began = began
        self.keys: dict[DbKey, Estimate] = defaultdict(Estimate)
        self.databases: dict[int, Estimate] = defaultdict(Estimate)
        self.forgotten: dict[int, int] = {}
        """The highest count among the discarded keys, per database."""
        self.weight = 1
        """The coarsest sampling rate in this window: one command in this many."""

    def add_sample(self, db_key: DbKey, weight: int, write: bool) -> None:
        """Add one sample for a key."""
        self.keys[db_key].add_sample(weight, write)
        self.databases[db_key[0]].add_sample(weight, write)

    def close(self) -> None:
        """End this time window, and discard the counts of all but its most accessed keys."""
        ranked = sorted(self.keys.items(), key=lambda item: -item[1].uses)
        self.keys = dict(ranked[:KEPT_MAX])
        self.forgotten = {database: estimate.uses for (database, _), estimate in reversed(ranked[KEPT_MAX:])}

    def ranking(self, database: int) -> Ranking:
        """Return the estimated access counts of the keys of ``database`` in this time window, unsorted."""
        keys = {key: estimate for (number, key), estimate in self.keys.items() if number == database}
        return Ranking(keys, self.forgotten.get(database, 0))


class Windows:
    """Key access samples in consecutive ten-second windows, oldest first. New samples go into the last window,
    :attr:`open`.
    """

    def __init__(self, now: float) -> None:
        self.open = Window(now)
        self.all = deque([self.open], WINDOWS)

    def step(self, now: float) -> None:
        """If the current ten-second window has ended, close that window and open a new one."""
        while now >= self.open.began + WINDOW_S:
            self.open.close()
            self.open = Window(self.open.began + WINDOW_S)
            self.all.append(self.open)

    @property
    def weight(self) -> int:
        """The largest sampling interval of any window. A value of N means that one command in N was sampled."""
        return max(window.weight for window in self.all)

    def ranking(self, database: int) -> Ranking:
        """Return the ranking of a database over all windows."""
        between_samples = Ranking(others=unseen(self.weight))
        return Ranking.of([between_samples, *(window.ranking(database) for window in self.all)])
