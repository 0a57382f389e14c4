"""Measures downtime in a history: the periods in which no write was acknowledged."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from chaos.history import Operation

_READS: Final = frozenset({"read", "observe"})


@dataclass(frozen=True, slots=True)
class WriteCounts:
    """The number of writes by outcome: ``ok``, ``fail`` and ``info``."""

    acknowledged: int
    refused: int
    unknown: int

    @classmethod
    def of(cls, operations: Sequence[Operation]) -> WriteCounts:
        """Count the writes among ``operations``."""
        writes = [operation.outcome for operation in operations if operation.action not in _READS]
        return cls(writes.count("ok"), writes.count("fail"), writes.count("info"))


def acknowledgements(operations: Sequence[Operation]) -> list[float]:
    """Return the times at which writes were acknowledged, in ascending order."""
    return sorted(
        operation.completed for operation in operations if operation.outcome == "ok" and operation.action not in _READS
    )


def first_acknowledged_s(operations: Sequence[Operation], since: float) -> float:
    """Return the seconds from ``since`` to the first acknowledgement of a write, or infinity if there is none. Writes
    invoked before ``since`` do not count.
    """
    ends = [
        operation.completed
        for operation in operations
        if operation.outcome == "ok" and operation.action not in _READS and operation.invoked >= since
    ]
    return min(ends, default=float("inf")) - since


def longest_gap_s(operations: Sequence[Operation], since: float, until: float) -> float:
    """Return the longest period between ``since`` and ``until`` in which no write was acknowledged."""
    return longest_gap_between(acknowledgements(operations), since, until)


def longest_gap_between(times: Sequence[float], since: float, until: float) -> float:
    """Return the longest gap between consecutive ``times``, counting ``since`` and ``until`` as endpoints."""
    inside = [since, *(time for time in times if since <= time <= until), until]
    return max(later - earlier for earlier, later in itertools.pairwise(inside))
