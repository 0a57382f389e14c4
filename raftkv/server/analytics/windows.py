"""The last five minutes, in windows of ten seconds: how much each database was used, and its busiest keys."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable
from typing import Final, TypeAlias

import msgspec

from raftkv.server.analytics.estimates import Estimate, unseen

WINDOW_S: Final = 10
WINDOWS: Final = 30
KEPT_MAX: Final = 256
"""Keys of a window that has ended; the rest is forgotten. The open one has no more than the sampler's credit allows."""
RANKED_MAX: Final = 1000

Place: TypeAlias = tuple[int, bytes]
"""Database and key."""


class Ranking(msgspec.Struct, array_like=True):
    """The busiest keys of a database."""

    keys: dict[bytes, Estimate] = {}
    others: int = 0
    """No key that is left out was counted more often."""

    @classmethod
    def of(cls, parts: Iterable[Ranking]) -> Ranking:
        """The sum, busiest first. Where a part leaves a key out, it may have had as many uses as ``others`` says."""
        sums: dict[bytes, Estimate] = defaultdict(Estimate)
        others = 0
        for part in parts:
            others += part.others
            for key, estimate in part.keys.items():
                sums[key].add(estimate)
                sums[key].missed -= part.others
        for estimate in sums.values():
            estimate.missed += others
        ranked = sorted(sums.items(), key=lambda one: (-one[1].uses, one[0]))
        others = max((one.uses + one.missed for _, one in ranked[RANKED_MAX:]), default=others)
        return cls(dict(ranked[:RANKED_MAX]), others)


class Window:
    """What was seen in ten seconds."""

    def __init__(self, began: float) -> None:
        self.began = began
        self.keys: dict[Place, Estimate] = defaultdict(Estimate)
        self.databases: dict[int, Estimate] = defaultdict(Estimate)
        self.forgotten: dict[int, int] = {}
        """By database: the greatest count among the keys that were not kept."""
        self.weight = 1
        """At worst, one command in so many was picked."""

    def note(self, place: Place, weight: int, write: bool) -> None:
        """One sample."""
        self.keys[place].note(weight, write)
        self.databases[place[0]].note(weight, write)

    def close(self) -> None:
        """Keep the busiest keys only."""
        ranked = sorted(self.keys.items(), key=lambda one: -one[1].uses)
        self.keys = dict(ranked[:KEPT_MAX])
        self.forgotten = {database: one.uses for (database, _), one in reversed(ranked[KEPT_MAX:])}

    def ranking(self, database: int) -> Ranking:
        """In no order."""
        keys = {key: one for (number, key), one in self.keys.items() if number == database}
        return Ranking(keys, self.forgotten.get(database, 0))


class Windows:
    """Oldest first, without gaps; the last one is open."""

    def __init__(self, now: float) -> None:
        self.open = Window(now)
        self.all = deque([self.open], WINDOWS)

    def step(self, now: float) -> None:
        """Begin a new window when it is time."""
        while now >= self.open.began + WINDOW_S:
            self.open.close()
            self.open = Window(self.open.began + WINDOW_S)
            self.all.append(self.open)

    @property
    def weight(self) -> int:
        """At worst, one command in so many was picked."""
        return max(one.weight for one in self.all)

    def ranking(self, database: int) -> Ranking:
        """Over all windows."""
        between_samples = Ranking(others=unseen(self.weight))
        return Ranking.of([between_samples, *(one.ranking(database) for one in self.all)])
