"""Remembers how transactions ended on this shard, so that an order that is repeated or late changes nothing.

An outcome is dropped once its coordinator has finished the transaction, or once KEEP_MS have passed since its start.
Both conditions are permanent, and either makes the shard refuse the transaction, so nothing runs twice whatever the
clocks say.
"""

from __future__ import annotations

from typing import Final

import msgspec

from raftkv.machine.shards.transaction_orders import KEEP_MS, Outcome, TransactionId

SMALL_REPLY_BYTES: Final = 4096
"""The replies of a part count towards the memory of its shard above this size."""
_FORGOTTEN: Final = [b""]
"""Takes the place of replies that were dropped."""


def large_size(replies: list[bytes] | None) -> int:
    """Return the size of large replies, or else 0. It leaves out errors, whose wording may differ between releases."""
    size = sum([len(reply) for reply in replies or () if reply[:1] != b"-"])
    return size if size > SMALL_REPLY_BYTES else 0


class Origin(msgspec.Struct, array_like=True):
    """The outcomes of one coordinator's transactions."""

    finished_below: int = 0
    latest_ms: int = 0
    """No transaction with an outcome here started or ended later."""
    replies: dict[int, list[bytes] | None] = {}
    """The replies of each committed part, or None for an aborted one, by sequence number."""


class Outcomes:
    """The outcomes of all coordinators."""

    def __init__(self, by_origin: dict[bytes, Origin] | None = None) -> None:
        self.by_origin = by_origin or {}
        self.large = {
            (name, sequence): size
            for name, origin in self.by_origin.items()
            for sequence, replies in origin.replies.items()
            if (size := large_size(replies))
        }
        """The sizes of the large replies, by origin and sequence number."""

    def find(self, transaction: TransactionId, now_ms: int) -> Outcome | None:
        """Return how a transaction has ended, or None if it may still run."""
        origin = self.by_origin.get(transaction.origin)
        if origin is not None and transaction.sequence in origin.replies:
            replies = origin.replies[transaction.sequence]
            kept = None if replies == _FORGOTTEN else replies
            return Outcome("aborted" if replies is None else "committed", kept, now_ms)
        is_finished = origin is not None and transaction.sequence < origin.finished_below
        if is_finished or transaction.started_ms + KEEP_MS <= now_ms:
            return Outcome("forgotten", time_ms=now_ms)
        return None

    def record(self, transaction: TransactionId, replies: list[bytes] | None, now_ms: int) -> None:
        """Record that a transaction has committed with ``replies``, or has aborted if they are None."""
        origin = self._origin(transaction, now_ms)
        if transaction.sequence >= origin.finished_below and transaction.sequence not in origin.replies:
            origin.replies[transaction.sequence] = replies
            if size := large_size(replies):
                self.large[transaction.origin, transaction.sequence] = size

    def forget(self, transaction: TransactionId) -> None:
        """Drop large replies, but remember that their transaction has committed."""
        if self.large.pop((transaction.origin, transaction.sequence), 0):
            self.by_origin[transaction.origin].replies[transaction.sequence] = _FORGOTTEN

    def acknowledge(self, transaction: TransactionId, finished_below: int, now_ms: int) -> None:
        """Drop the outcomes that the coordinator of ``transaction`` no longer needs."""
        origin = self._origin(transaction, now_ms)
        if finished_below > origin.finished_below:
            origin.finished_below = finished_below
            for sequence in [sequence for sequence in origin.replies if sequence < finished_below]:
                del origin.replies[sequence]
                self.large.pop((transaction.origin, sequence), None)

    def collect(self, now_ms: int) -> None:
        """Drop the coordinators that have been idle for KEEP_MS."""
        for name in [name for name, origin in self.by_origin.items() if origin.latest_ms + KEEP_MS <= now_ms]:
            for sequence in self.by_origin.pop(name).replies:
                self.large.pop((name, sequence), None)

    def _origin(self, transaction: TransactionId, now_ms: int) -> Origin:
        origin = self.by_origin.get(transaction.origin)
        if origin is None:
            origin = self.by_origin[transaction.origin] = Origin()
        origin.latest_ms = max(origin.latest_ms, transaction.started_ms, now_ms)
        return origin
