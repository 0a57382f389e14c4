"""A count made of samples, which knows how far off it may be.

A use that was picked with a chance of one in ``w`` stands for ``w`` uses, and adds ``w * (w - 1)`` to the variance
(Horvitz and Thompson). While every use is picked, the count is exact and both of its bounds are the count itself.
"""

from __future__ import annotations

from math import ceil, floor, sqrt
from typing import Final

import msgspec

DEVIATIONS: Final = 3
"""Between a count and its bounds."""


class Estimate(msgspec.Struct, array_like=True, gc=False):
    """Uses of a key, or of all keys of a database."""

    uses: int = 0
    writes: int = 0
    """Among the uses."""
    samples: int = 0
    variance: int = 0
    missed: int = 0
    """So many more may have been forgotten, or have passed between the samples."""

    def note(self, weight: int, write: bool) -> None:
        """One sample."""
        self.uses += weight
        self.samples += 1
        self.variance += weight * (weight - 1)
        if write:
            self.writes += weight

    def add(self, other: Estimate) -> None:
        """That of another time, or another node."""
        self.uses += other.uses
        self.writes += other.writes
        self.samples += other.samples
        self.variance += other.variance
        self.missed += other.missed

    @property
    def reads(self) -> int:
        return self.uses - self.writes

    @property
    def at_least(self) -> int:
        return max(self.samples, floor(self.uses - DEVIATIONS * sqrt(self.variance)))

    @property
    def at_most(self) -> int:
        return ceil(self.uses + DEVIATIONS * sqrt(self.variance)) + self.missed


def unseen(weight: int) -> int:
    """Of so many uses at least one is picked, 19 times in 20, where one in ``weight`` is (the rule of three)."""
    return 3 * (weight - 1)
