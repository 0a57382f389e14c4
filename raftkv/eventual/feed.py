"""What this node could still tell others one by one."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from itertools import islice
from typing import Final

from raftkv.eventual.operations import Told
from raftkv.eventual.shards import SHARDS
from raftkv.eventual.stamps import Vector, hear

KEPT_BYTES: Final = 128 * 1024 * 1024
"""Most memory for operations that are remembered for members that may lack them."""
NEAR_END: Final = 4
TOLD_BYTES: Final = 250
"""What one takes besides its encoded form."""


class Feed:
    """The latest operations that are known here, in the order in which they came; ``floor``: of what each shard had heard
    before the first of them.
    """

    def __init__(self) -> None:
        self.told: deque[Told] = deque()
        self._kept = 0
        self._bytes = 0
        self.spare_bytes = KEPT_BYTES
        """Most memory for operations that no connected member needs."""
        self.head = 1
        """How many there ever were. The first stands for all that was here at the start: who is past it has heard of that."""
        self.needed = 0
        """From here on, a member that is up to date has still to be told."""
        self.floor: list[Vector] = [{} for _ in range(SHARDS)]

    def keep(self, most: int, seen: list[Vector]) -> None:
        """Remember so many from now on; 0: there is nobody to tell. ``seen``: of what each shard has heard."""
        if bool(most) != bool(self._kept):
            self.told.clear()
            self._bytes = 0
            self.floor = [dict(vector) for vector in seen]
        self._kept = most

    @property
    def first(self) -> int:
        """The number of the oldest that is kept."""
        return self.head - len(self.told)

    @property
    def half_full(self) -> bool:
        """Whether operations that a member still needs may be dropped soon."""
        return 2 * self._bytes > KEPT_BYTES

    def since(self, number: int) -> Iterator[Told]:
        """The operations from ``number`` on, found from the nearer end. Do not add any while iterating."""
        left = self.head - number
        if left * NEAR_END < len(self.told):
            return reversed(list(islice(reversed(self.told), left)))
        return islice(self.told, number - self.first, None)

    def add(self, told: list[Told]) -> None:
        """New ones."""
        self.head += len(told)
        if not self._kept:
            return
        self.told += told
        self._bytes += sum([len(raw) + TOLD_BYTES for _, _, raw in told])
        while self._bytes > KEPT_BYTES or (
            (len(self.told) > self._kept or self._bytes > self.spare_bytes) and self.first < self.needed
        ):
            shard, stamp, raw = self.told.popleft()
            self._bytes -= len(raw) + TOLD_BYTES
            hear(self.floor[shard], stamp)
