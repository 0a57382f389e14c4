"""The DIGEST groups of cluster versions 1 to 3, kept for nodes of older releases and the logs that they wrote.

In the course of each ``interval`` entries every replica digests a window of slots, the next one each time. The leader
then puts its digest into the log. A node of an older release halts when it has found another one. This release only
reports that, since the leader may be the one that is wrong: :mod:`raftkv.consensus.verification` decides. The windows
follow from the log index alone, and must stay exactly as those releases compute them.

A window is digested in steps, slot by slot where the interval allows: 64 slots of a million keys at once stop the node
for 20 ms while a forked child writes a snapshot, because looking at an object changes, and so copies, its page.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raftkv.store.digest import StateDigest, joined
from raftkv.store.slots import SLOTS

WINDOW_SLOTS: Final = 64
"""At least so many are digested in an interval."""
DIGEST_BITS: Final = 48
"""What is left for the interval: where nodes have different ones, for a while, their digests are not of the same
slots."""
KEPT: Final = 64
"""Own digests remembered until the leader's arrives in the log."""


class Audit:
    """``on_digest(index, digest)`` is told of each digest taken here; the leader's server proposes it.

    Interval 0: none.
    """

    def __init__(self, digest: StateDigest, interval: int) -> None:
        self.interval = interval
        self.on_digest: Callable[[int, int], None] | None = None
        self.on_mismatch: Callable[[int], None] | None = None
        """Called with the index of a digest that differs from the leader's."""
        self.compared = 0
        self._step_entries = max(1, interval // WINDOW_SLOTS)
        self._step_slots = -(-WINDOW_SLOTS * self._step_entries // interval) if interval else 0
        self._tag = interval % (1 << 64 - DIGEST_BITS) << DIGEST_BITS
        self.restart(digest, 0)

    def round_of(self, index: int) -> int:
        """The round that entry ``index`` is in."""
        return index // self.interval if self.interval else 0

    def restart(self, digest: StateDigest, index: int) -> None:
        """Go on with a state that was loaded at ``index``: no digest is taken of a round that has begun already."""
        self._digest = digest
        self._round = self.round_of(index)
        self._step = index // self._step_entries
        self._windows: list[bytes] | None = [] if index == 0 else None
        """Of the steps of this round; None when some of them were not seen."""
        self._taken: dict[int, int] = {}

    def after(self, index: int, others: int = 0) -> None:
        """An entry was applied: digest what is due, and take the window's digest when its turn has come.

        ``others`` stands for state besides the databases; 0 where there is none.
        """
        if not self.interval:
            return
        step = index // self._step_entries
        if step == self._step:
            return
        self._step = step
        if self._windows is not None:
            self._windows.append(self._digest.window(step * self._step_slots % SLOTS, self._step_slots))
        current = self.round_of(index)
        if current != self._round:
            self._round = current
            windows, self._windows = self._windows, []
            if windows is not None:
                digest = int.from_bytes(joined(windows)[: DIGEST_BITS // 8], "big") ^ others % (1 << DIGEST_BITS)
                self._take(index, digest | self._tag)

    def _take(self, index: int, digest: int) -> None:
        while len(self._taken) >= KEPT:
            del self._taken[next(iter(self._taken))]
        self._taken[index] = digest
        if self.on_digest is not None:
            self.on_digest(index, digest)

    def compare(self, index: int, digest: int) -> None:
        """The leader's digest at ``index`` arrived."""
        own = self._taken.get(index)
        if own is None or own >> DIGEST_BITS != digest >> DIGEST_BITS:
            return
        self.compared += 1
        if own != digest and self.on_mismatch is not None:
            self.on_mismatch(index)
