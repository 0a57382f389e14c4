"""Ranges of a sorted set. Each is reduced to a *span*, a half-open range of ascending ranks."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from raftkv.fast import ZSet
from raftkv.work import ScanBudget

_READ_AT_ONCE: Final = 64
_MEMBER_BYTES: Final = 32
"""Both affect how the log replays."""


@dataclass(slots=True)
class ScoreRange:
    """Scores between ``low`` and ``high``; an open end excludes its bound."""

    low: float
    high: float
    low_open: bool = False
    high_open: bool = False

    @property
    def empty(self) -> bool:
        """Whether no score can lie in the range."""
        return self.low > self.high or (self.low == self.high and (self.low_open or self.high_open))


@dataclass(slots=True)
class LexRange:
    """A lexicographic range of members. A bound of None is unbounded, and an open end excludes its bound."""

    low: bytes | None
    high: bytes | None
    low_open: bool = False
    high_open: bool = False

    @property
    def empty(self) -> bool:
        """Whether no member can lie in the range."""
        if self.low is None or self.high is None:
            return False
        return self.low > self.high or (self.low == self.high and (self.low_open or self.high_open))

    def above_low(self, member: bytes) -> bool:
        """True if ``member`` is not below the range."""
        return self.low is None or member > self.low or (member == self.low and not self.low_open)

    def below_high(self, member: bytes) -> bool:
        """True if ``member`` is not above the range."""
        return self.high is None or member < self.high or (member == self.high and not self.high_open)


def span_of_scores(zset: ZSet, bounds: ScoreRange) -> tuple[int, int]:
    """Return the half-open range of ranks, (start, stop), of the members whose scores lie in ``bounds``.
    O(log n).
    """
    if bounds.empty or not zset:
        return 0, 0
    start = zset.count_up_to(bounds.low) if bounds.low_open else zset.count_before(bounds.low, b"")
    return start, zset.count_before(bounds.high, b"") if bounds.high_open else zset.count_up_to(bounds.high)


def span_of_members(
    zset: ZSet, bounds: LexRange, budget: ScanBudget | None = None, *, reverse: bool = False, skip: int = 0
) -> tuple[int, int]:
    """Return the half-open range of ranks of the members in the lexicographic range ``bounds``.

    The first ``skip`` members are omitted, or the last ``skip`` if ``reverse`` is set. This takes O(log n) when all
    scores are equal.

    With unequal scores the members are not in byte order, and Redis leaves the result unspecified. Replicas must
    still agree, so this function then does what Redis does for small sets, in O(n). It starts at the first member
    that is not below ``bounds`` and stops before the next member that is above ``bounds``. With ``reverse``, it
    does the same from the other end. Skipped members are not checked against ``bounds``. Only this case spends
    from ``budget``.
    """
    if bounds.empty or not zset:
        return 0, 0
    score = zset.at(0)[1]
    if score != zset.at(len(zset) - 1)[1]:
        return _span_of_unordered(zset, bounds, budget, reverse=reverse, skip=skip)
    start, stop = 0, len(zset)
    if bounds.low is not None:
        start = zset.count_before(score, _successor(bounds.low) if bounds.low_open else bounds.low)
    if bounds.high is not None:
        stop = zset.count_before(score, bounds.high if bounds.high_open else _successor(bounds.high))
    return (start, max(stop - skip, start)) if reverse else (min(start + skip, stop), stop)


def _successor(member: bytes) -> bytes:
    """Return the smallest byte string greater than ``member``."""
    return member + b"\x00"


def _members_from(zset: ZSet, first: int, budget: ScanBudget | None, *, reverse: bool) -> Iterator[tuple[int, bytes]]:
    """Yield the positions and members from ``first`` on, counted from either end. They may not fit into memory together."""
    count = len(zset)
    for start in range(first, count, _READ_AT_ONCE):
        stop = min(start + _READ_AT_ONCE, count)
        members = zset.members(count - stop, count - start)[::-1] if reverse else zset.members(start, stop)
        if budget is not None:
            budget.examine(sum(map(len, members)) + _MEMBER_BYTES * len(members))
        yield from enumerate(members, start)


def _span_of_unordered(
    zset: ZSet, bounds: LexRange, budget: ScanBudget | None, *, reverse: bool, skip: int
) -> tuple[int, int]:
    count = len(zset)
    if not bounds.above_low(zset.at(count - 1)[0]) or not bounds.below_high(zset.at(0)[0]):
        return 0, 0
    enters, stays = (bounds.below_high, bounds.above_low) if reverse else (bounds.above_low, bounds.below_high)
    entry = next((found for found in _members_from(zset, 0, budget, reverse=reverse) if enters(found[1])), None)
    if entry is None or not stays(entry[1]):
        return 0, 0
    first = min(entry[0] + skip, count)
    end = next((at for at, member in _members_from(zset, first, budget, reverse=reverse) if not stays(member)), count)
    return (count - end, count - first) if reverse else (first, end)
