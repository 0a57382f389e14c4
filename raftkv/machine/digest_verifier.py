"""Compares replicas' state digests through the log, as cluster versions 1 to 3 do. Kept for older nodes and their logs.

The log is divided into rounds of ``interval`` entries. In each round, every replica hashes the data in the next range
of hash slots, called a window. The leader then puts its digest into the log. A node of an older release halts if its
own digest differs. This release only reports the mismatch, since the leader may be the node that is wrong;
:mod:`raftkv.consensus.repair.verification` determines which node has diverged. The windows depend on the log index
alone, and must stay exactly as those releases compute them.

The hashing of a window is spread over the entries of the round, one slot at a time if the round is long enough. With a
million keys, hashing 64 slots at once would stall the node for 20 ms whenever a forked child is writing a snapshot. The
reason is that reading a Python object updates its reference count, which triggers copy-on-write of its page.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raftkv.store.digest import StateDigest, combine_windows
from raftkv.store.slots import SLOTS

WINDOW_SLOTS: Final = 64
"""The minimum number of slots digested per interval."""
DIGEST_BITS: Final = 48
"""The width of the digest. The other bits of the 64-bit value hold the digest interval, because nodes that temporarily
have different intervals digest different slots.
"""
KEPT: Final = 64
"""The number of local digests remembered until the leader's digest arrives in the log."""


class DigestVerifier:
    """Computes rolling digests of this replica's state and compares them with the leader's digests. An ``interval`` of
    0 disables the verifier.

    ``on_digest(index, digest)`` is called with each local digest. On the leader, that callback proposes the digest as a
    log entry.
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
        """Return the number of the digest round that contains entry ``index``. A round is ``interval`` log entries
        long.
        """
        return index // self.interval if self.interval else 0

    def restart(self, digest: StateDigest, index: int) -> None:
        """Resume computing state digests after the state was replaced by one loaded at log index ``index``.

        Each digest is accumulated over a round of ``interval`` entries. The round in progress produces no digest,
        because its start was missed.
        """
        self._digest = digest
        self._round = self.round_of(index)
        self._step = index // self._step_entries
        self._windows: list[bytes] | None = [] if index == 0 else None
        """The digests of this round's steps so far, or None if some steps were missed."""
        self._local_digests: dict[int, int] = {}

    def after_entry(self, index: int, others: int = 0) -> None:
        """Do the next piece of hashing for the state digest, after log entry ``index`` was applied.

        The hash slots are hashed a few at a time. Every ``interval`` entries, these partial hashes are combined into
        one digest, which is recorded. ``others`` is a checksum of the state outside the databases, or 0 if there is
        none.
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
                digest = int.from_bytes(combine_windows(windows)[: DIGEST_BITS // 8], "big") ^ others % (
                    1 << DIGEST_BITS
                )
                self._record(index, digest | self._tag)

    def _record(self, index: int, digest: int) -> None:
        while len(self._local_digests) >= KEPT:
            del self._local_digests[next(iter(self._local_digests))]
        self._local_digests[index] = digest
        if self.on_digest is not None:
            self.on_digest(index, digest)

    def compare(self, index: int, digest: int) -> None:
        """Compare the leader's digest at ``index`` with the local digest, and report a mismatch."""
        own = self._local_digests.get(index)
        if own is None or own >> DIGEST_BITS != digest >> DIGEST_BITS:
            return
        self.compared += 1
        if own != digest and self.on_mismatch is not None:
            self.on_mismatch(index)
