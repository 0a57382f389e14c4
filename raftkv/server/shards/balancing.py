"""Decides which slots autopilot moves. It does no I/O and keeps no state.

Memory and load may call for opposite moves, so both are combined in one cost: the sum of the squares of each shard's
deviations from the mean. The planner proposes moves for one of them, and only the part that lowers the cost is kept. A
cost that only falls cannot lead back to an earlier layout, so with constant readings the moves end.

Proposals come from the last reading, but must lower the cost in each of the recent ones. That rejects bursts, hot spots
that wander, and gains that exist only in the sampling error.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate
from math import ceil, inf, sqrt
from operator import add
from typing import Final, NamedTuple

from raftkv.server.shards.planner import balance

READINGS: Final = 3
"""How many readings in a row must call for a move."""
SAMPLES_WANTED: Final = 2000
READINGS_KEPT: Final = 8 * READINGS
"""Readings with fewer samples are combined with earlier ones, or their error would hide a lasting imbalance."""
TOLERANCE: Final = 0.12
"""Nothing moves while all shards are this close to the mean."""
GAIN_MIN: Final = 0.004
UNSEEN_SAMPLES: Final = 4
"""Slots that get up to this many samples on average may well get none in one reading."""
MEMORY_MIN: Final = 1024 * 1024
LOAD_MIN: Final = 100
"""Deviations are relative to at least these bytes and keys per second, so a nearly empty or idle cluster is even."""
BLOCK_SLOTS: Final = (512, 64)
"""Slots count as hot or cold in blocks, because one slot has few samples, and to keep the slot map short."""
_PLANNER_UNITS: Final = 1 << 32


class Reading(NamedTuple):
    """The bytes of each slot, and its key accesses per second as estimated from so many samples."""

    memory: Sequence[float]
    load: Sequence[float]
    samples: float = inf


class Limits(NamedTuple):
    """What one plan may do."""

    bytes_max: float
    room: Mapping[int, float]
    """The bytes that each active shard can still take."""
    needs: Sequence[float]
    """How much of that room each slot would use."""
    immovable: Collection[int]


class Proposal(NamedTuple):
    """The new owners of some slots, and by how much they lower the cost."""

    gain: float
    moves: dict[int, int]


class _Measure:
    """The memory or the load of one reading, in units of a shard's fair share."""

    def __init__(
        self, amounts: Sequence[float], mean_min: float, samples: float, owners: Sequence[int], shards: Iterable[int]
    ) -> None:
        totals = dict.fromkeys(shards, 0.0)
        for owner, amount in zip(owners, amounts, strict=True):
            totals[owner] += amount
        mean = sum(amounts) / len(totals)
        unit = max(mean, mean_min)
        self.weights = [amount / unit for amount in amounts]
        self.deviations = {shard: (total - mean) / unit for shard, total in totals.items()}
        self._sample_weight = sum(self.weights) / max(samples, 1)
        self.is_even = max(map(abs, self.deviations.values())) <= TOLERANCE
        self.shares = ", ".join(f"{shard}: {total / (mean * len(totals) or 1):.0%}" for shard, total in totals.items())

    def gains(self, slots: list[int], gap: float) -> list[float]:
        """Return how much the cost falls if the first 0, 1, 2... slots move to a shard that has ``gap`` less.

        Two standard errors are deducted, or chance would keep shifting a compromise between memory and load. Slots
        without a sample have an error too, or they would seem free to move to the shard of a very hot key. The error is
        that of the readings which confirm a proposal, taken together.
        """
        sums, unseen = accumulate(map(self.weights.__getitem__, slots)), UNSEEN_SAMPLES * self._sample_weight
        error = 2 * abs(gap) * sqrt(self._sample_weight / max(READINGS - 1, 1))
        return [0.0, *(2 * (moved * (gap - moved) - error * sqrt(moved + unseen)) for moved in sums)]


def _recent(readings: Sequence[Reading]) -> list[Reading]:
    """Return the last few readings, each with the load of as many intervals as it needs for enough samples."""
    width = max(1, min(ceil(SAMPLES_WANTED / max(readings[-1].samples, 1)), len(readings) // READINGS))
    rest, recent = [*readings], list[Reading]()
    for reading in rest[: -READINGS - 1 : -1]:
        rest, period = rest[:-width], rest[-width:]
        load = [sum(rates) / width for rates in zip(*(item.load for item in period), strict=True)]
        recent.insert(0, Reading(reading.memory, load, sum(item.samples for item in period)))
    return recent


class Assessment:
    """Measures how uneven the shards are in the recent readings, which are given oldest first, and proposes moves."""

    def __init__(self, owners: Sequence[int], readings: Sequence[Reading], limits: Limits) -> None:
        self._owners, self._limits, self._sizes = owners, limits, readings[-1].memory
        self._readings = [
            (
                _Measure(memory, MEMORY_MIN, inf, owners, limits.room),
                _Measure(load, LOAD_MIN, samples, owners, limits.room),
            )
            for memory, load, samples in _recent(readings)
        ]
        uneven = [not (memory.is_even and load.is_even) for memory, load in self._readings]
        self.is_even, self.stays_uneven = not uneven[-1], len(uneven) >= READINGS and all(uneven)
        memory, load = self._readings[-1]
        self.shares = f"memory by shard {memory.shares}; load {load.shares}"
        names = [name for name, measure in (("memory", memory), ("load", load)) if not measure.is_even]
        self.reason = f"to even out {' and '.join(names)} ({self.shares})"

    def proposals(self) -> Iterator[Proposal]:
        """Yield alternatives, of which the one with the highest gain is best. One without moves has no gain."""
        limits, (memory, load) = self._limits, self._readings[-1]
        fixed = {*limits.immovable, *(slot for slot, size in enumerate(self._sizes) if size > limits.bytes_max)}
        for measure, other in ((memory, load), (load, memory)) if self.stays_uneven else ():
            for planned in self._layouts(measure, other, fixed):
                # The byte limit must not make a large cluster's moves look useless.
                is_worthwhile = self._useful_part(planned, inf).gain >= GAIN_MIN
                yield self._useful_part(planned, limits.bytes_max) if is_worthwhile else Proposal(0.0, {})

    def _layouts(self, measure: _Measure, other: _Measure, fixed: set[int]) -> Iterator[list[int]]:
        """Even out one measure: with any slots, with those that matter less to the other, or with a single slot."""
        owners, weights, deviations = self._owners, measure.weights, measure.deviations
        units = [int(weight * _PLANNER_UNITS) for weight in weights]
        yield balance(owners, units, deviations, fixed)
        for width in BLOCK_SLOTS:
            yield balance(owners, units, deviations, fixed.union(*_heavier_blocks(other.weights, weights, width)))
        # The planner fills no shard far beyond the mean, so it would leave two very hot keys together.
        lightest = min(deviations, key=deviations.__getitem__)
        gains = [
            0 if slot in fixed else weight * (deviations[owners[slot]] - deviations[lightest] - weight)
            for slot, weight in enumerate(weights)
        ]
        if gains[best := gains.index(max(gains))] > 0:
            yield [*owners[:best], lightest, *owners[best + 1 :]]

    def _useful_part(self, planned: list[int], budget: float) -> Proposal:
        """Cut the moves between each two shards where they gain most."""
        routes = defaultdict[tuple[int, int], list[int]](list)
        for slot in reversed(range(len(planned))):  # the planner takes from the end of a range
            if planned[slot] != self._owners[slot]:
                routes[self._owners[slot], planned[slot]].append(slot)
        deviations = {measure: dict(measure.deviations) for reading in self._readings for measure in reading}
        room, total, moves = dict(self._limits.room), 0.0, dict[int, int]()
        for (source, target), offered in routes.items():
            slots = _fitting(_fitting(offered, self._limits.needs, room[target]), self._sizes, budget)
            curves = [
                map(add, *(m.gains(slots, deviations[m][source] - deviations[m][target]) for m in reading))
                for reading in self._readings
            ]
            gains = [*map(min, zip(*curves, strict=True))]
            slots = slots[: gains.index(max(gains))]
            for measure, by_shard in deviations.items():
                weight = sum(measure.weights[slot] for slot in slots)
                by_shard[source] -= weight
                by_shard[target] += weight
            room[target] -= sum(self._limits.needs[slot] for slot in slots)
            budget -= sum(self._sizes[slot] for slot in slots)
            total, moves = total + max(gains), moves | dict.fromkeys(slots, target)
        return Proposal(total, moves)


def _fitting(slots: list[int], sizes: Sequence[float], limit: float) -> list[int]:
    return slots[: bisect_right([*accumulate(map(sizes.__getitem__, slots))], limit)]


def _heavier_blocks(these: list[float], those: list[float], width: int) -> Iterator[range]:
    for first in range(0, len(these), width):
        if sum(these[first : first + width]) > sum(those[first : first + width]):
            yield range(first, first + width)
