"""Places the instructions of a Lua function whose guards have made it longer.

A jump reaches only 131,071 instructions. So a longer function gets *relays* at intervals, which assemblers call branch
islands: blocks with one further jump for each target that is reached across them.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from itertools import accumulate
from typing import Final

from raftkv.scripting.opcodes import NO_JUMP, skip

_SPACING: Final = NO_JUMP // 4


class Layout:
    """The new positions, given the size of each instruction with its guard, and the target of each jump.

    ``places`` are the instructions before which a relay may be inserted.
    """

    def __init__(self, sizes: list[int], jumps: dict[int, int], places: Iterable[int]) -> None:
        self.starts = [0, *accumulate(sizes)]
        """The new position of what precedes each instruction: its relay, or else its guard."""
        self.relays: dict[int, dict[int, int]] = {}
        """By the instruction that follows it, the targets of each relay with the offsets of their jumps."""
        self._places: list[int] = []
        if self.starts[-1] <= NO_JUMP:
            return
        self._places = [*{self.starts[pc] // _SPACING: pc for pc in sorted(places)}.values()]
        for pc, target in jumps.items():
            for place in self._between(pc, target):
                targets = self.relays.setdefault(place, {})
                targets.setdefault(target, 1 + len(targets))
        added = {place: 1 + len(targets) for place, targets in self.relays.items()}
        self.starts = [0, *accumulate(size + added.get(pc, 0) for pc, size in enumerate(sizes))]

    def _between(self, pc: int, target: int) -> list[int]:
        """Return the places that a jump passes, in that order."""
        places = self._places
        if pc < target:
            return places[bisect_right(places, pc) : bisect_left(places, target)]
        return places[bisect_right(places, target) : bisect_right(places, pc)][::-1]

    def next_hop(self, pc: int, target: int) -> int:
        """Return the new position at which a jump from instruction ``pc`` lands on its way to ``target``."""
        for place in self._between(pc, target) if self._places else ():
            return self.starts[place] + self.relays[place][target]
        return self.starts[target]

    def relay_code(self, place: int) -> list[int]:
        """Return the instructions of a relay. The first one leads past it."""
        targets = self.relays[place]
        hops = [self.next_hop(place if place < target else place - 1, target) for target in targets]
        return [skip(len(hops)), *(skip(hop - at) for at, hop in enumerate(hops, self.starts[place] + 2))]
