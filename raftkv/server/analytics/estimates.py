"""A count estimated from samples, with error bounds.

An access sampled with probability one in ``w`` represents ``w`` accesses and adds ``w * (w - 1)`` to the variance (the
Horvitz-Thompson estimator). While every access is sampled, the count is exact and equal to both of its bounds.
"""

from __future__ import annotations

from math import ceil, floor, sqrt
from typing import Final

import msgspec

DEVIATIONS: Final = 3
"""The number of standard deviations between a count and each of its bounds."""


class Estimate(msgspec.Struct, array_like=True, gc=False):
    """The estimated accesses to one key, or to all keys of a database."""

    uses: int = 0
    writes: int = 0
    """The number of ``uses`` that were writes."""
    samples: int = 0
    variance: int = 0
    missed: int = 0
    """An upper bound on further accesses that were discarded or fell between samples."""

    def add_sample(self, weight: int, write: bool) -> None:
        """Count one sampled access, which stands for ``weight`` accesses."""
        self.uses += weight
        self.samples += 1
        self.variance += weight * (weight - 1)
        if write:
            self.writes += weight

    def add(self, other: Estimate) -> None:
        """Merge in the estimate from another window or node."""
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
    """Return how many accesses could go unsampled at a rate of one in ``weight`` (95% bound, by the rule of three)."""
    return 3 * (weight - 1)
