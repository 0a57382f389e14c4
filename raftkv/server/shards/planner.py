"""Chooses which slots to move so that the shards use about the same memory.

Every slot weighs a little even when it is empty, so a cluster without data is balanced by slot count. Only shards above
the goal give slots and only those below it receive any, so no data moves needlessly. A shard gives adjacent slots,
starting with its shortest range, which keeps the slot map short.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from itertools import groupby
from typing import Final

EMPTY_SLOT_BYTES: Final = 64
CLOSE_ENOUGH: Final = 0.02
"""A shard within this fraction of the goal is not given a few more slots, which would only lengthen the slot map."""
WORTHWHILE: Final = 0.05
"""A rebalance must narrow the gap between the largest and the smallest shard by this fraction of the goal."""


def balance(
    owners: Sequence[int], sizes: Sequence[int], shards: Collection[int], immovable: Collection[int] = ()
) -> list[int]:
    """Return the new owner of each slot, given its present owner and its bytes.

    If some slots belong to a shard that is not in ``shards``, all of those move and no others. Otherwise, the slots in
    ``immovable`` stay where they are.
    """
    weights = [size + EMPTY_SLOT_BYTES for size in sizes]
    held: dict[int, list[int]] = {shard: [] for shard in sorted({*shards, *owners})}
    for slot, owner in enumerate(owners):
        held[owner].append(slot)
    before = {shard: sum(weights[slot] for slot in slots) for shard, slots in held.items()}
    leaving = [shard for shard in held if shard not in shards]
    if leaving:
        floors = {shard: before[shard] for shard in shards}
    else:
        floors = {shard: _floor(held[shard], weights, immovable) for shard in shards}
    goal, level = _goal(sum(weights), floors)
    loads, planned = dict(before), list(owners)
    receivers = [shard for shard in level if leaving or before[shard] < (1 - CLOSE_ENOUGH) * goal]
    for donor in leaving or sorted(held, key=lambda shard: -loads[shard]):
        offered = _giving_order([slot for slot in held[donor] if leaving or slot not in immovable])
        keep = 0 if leaving else max(goal, floors[donor])
        for receiver in sorted(receivers, key=lambda shard: (loads[shard], shard)):
            wanted = min(goal - loads[receiver], loads[donor] - keep)
            for slot in _pick(offered, weights, wanted, CLOSE_ENOUGH * goal):
                _reassign(planned, loads, slot, weights[slot], receiver)
            offered = [slot for slot in offered if planned[slot] == donor] if wanted > 0 else offered
        receiver = -1
        for slot in offered if leaving else ():  # whatever did not fit
            if receiver < 0 or weights[slot] > CLOSE_ENOUGH * goal:
                receiver = min(shards, key=lambda shard: (loads[shard], shard))
            _reassign(planned, loads, slot, weights[slot], receiver)
    if not leaving and _imbalance(before, level, goal) - _imbalance(loads, level, goal) < WORTHWHILE * goal:
        return list(owners)
    return planned


def _floor(slots: list[int], weights: list[int], immovable: Collection[int]) -> int:
    """Return the load below which moving slots off a shard gains nothing."""
    fixed = sum(weights[slot] for slot in slots if slot in immovable)
    return max(fixed, max((weights[slot] for slot in slots), default=0))


def _goal(total: int, floors: Mapping[int, int]) -> tuple[float, list[int]]:
    """Return the load to aim for, and the shards that can be brought to it. The others stay at their floor."""
    level = sorted(floors, key=lambda shard: (floors[shard], shard))
    while len(level) > 1 and floors[level[-1]] > total / len(level):
        total -= floors[level.pop()]
    return total / len(level), level


def _giving_order(slots: list[int]) -> list[int]:
    runs = [[slot for _, slot in run] for _, run in groupby(enumerate(slots), lambda pair: pair[1] - pair[0])]
    return [slot for run in sorted(runs, key=len) for slot in reversed(run)]


def _pick(offered: list[int], weights: list[int], wanted: float, close_enough: float) -> list[int]:
    """Return the first slots that together weigh about ``wanted``, skipping those that are too heavy."""
    picked = []
    for at, slot in enumerate(offered):
        if weights[slot] < 2 * wanted:
            picked.append(slot)
            wanted -= weights[slot]
        elif wanted <= close_enough:
            break
        elif sum(weights[later] for later in offered[at:] if weights[later] < 2 * wanted) < wanted / 2:
            break  # taking all the light slots would split the ranges and gain little
    return picked


def _reassign(planned: list[int], loads: dict[int, int], slot: int, weight: int, receiver: int) -> None:
    loads[planned[slot]] -= weight
    loads[receiver] += weight
    planned[slot] = receiver


def _imbalance(loads: Mapping[int, int], level: list[int], goal: float) -> float:
    return max(goal, *(loads[shard] for shard in level)) - min(loads[shard] for shard in level)
