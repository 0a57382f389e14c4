"""How long nobody was served: what a history says about the time without an acknowledged write."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from chaos.history import Operation

_READS: Final = frozenset({"read", "observe"})


@dataclass(frozen=True, slots=True)
class Tally:
    """What a history says about one kind of client or about all."""

    acknowledged: int
    refused: int
    unknown: int

    @classmethod
    def of(cls, operations: Sequence[Operation]) -> Tally:
        """Counts writes."""
        writes = [one.outcome for one in operations if one.action not in _READS]
        return cls(writes.count("ok"), writes.count("fail"), writes.count("info"))


def acknowledgements(operations: Sequence[Operation]) -> list[float]:
    """The moments at which writes were acknowledged, in order."""
    return sorted(one.completed for one in operations if one.outcome == "ok" and one.action not in _READS)


def first_acknowledged_s(operations: Sequence[Operation], since: float) -> float:
    """Seconds from ``since`` to the end of the first acknowledged write that began after it."""
    ends = [
        one.completed for one in operations if one.outcome == "ok" and one.action not in _READS and one.invoked >= since
    ]
    return min(ends, default=float("inf")) - since


def longest_gap_s(operations: Sequence[Operation], since: float, until: float) -> float:
    """The longest time between two acknowledged writes, of all clients, between two moments."""
    return longest_between(acknowledgements(operations), since, until)


def longest_between(moments: Sequence[float], since: float, until: float) -> float:
    """The longest time between two of these moments, or a border."""
    inside = [since, *(one for one in moments if since <= one <= until), until]
    return max(later - earlier for earlier, later in itertools.pairwise(inside))
