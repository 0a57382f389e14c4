"""This node's side of a pop batch (:mod:`raftkv.machine.pop_batches`): decides what becomes of each row.

A batch may hold writes that must not run twice, so it is submitted only once. If its reply may have been lost, the node
recalls the reply from the replicated record instead.

The members learn of deliveries by batch, not by row. If some clients are gone, the node therefore recalls the reply
without their rows, which puts their elements back, and delivers the other rows only after that.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from raftkv.errors import CommandError, RaftKVError, UnknownOutcomeError
from raftkv.machine.batch import Group
from raftkv.machine.blocked_clients import recall_group, try_group
from raftkv.machine.pop_batches import Outcome

NIL: Final = (b"*-1\r\n", b"_\r\n")
"""The reply to a timeout, in RESP2 and RESP3."""
_GRACE_S: Final = 1.0
"""A pipeline waits this much longer than the request timeout, like any forwarded write."""


class Row(NamedTuple):
    """The commands with which a client joins a batch."""

    raw: bytes
    size: int
    """The number of commands."""
    timeout_ms: int
    """The timeout, if the row is one command."""


class PopBatch:
    """One row from each of several clients that have nothing else in flight. A subclass connects the rows to the clients.

    Each row ends with one call of :meth:`complete`, :meth:`resume` or :meth:`fail`, unless its client has disconnected.
    """

    def __init__(self, database: int, proto: int, rows: Iterable[tuple[Row, int]]) -> None:
        """``rows`` has each row with the number of consecutive clients that have sent it."""
        self._database = database
        self._proto = proto
        self._rows: list[Row] = []
        self._equal_rows: list[tuple[bytes, int, int]] = []
        for row, count in rows:
            self._rows += [row] * count
            self._equal_rows.append((row.raw, row.size, count))
        self._dropped: set[int] = set()
        """The rows that have ended without the batch's reply."""

    # ------------------------------------------------------------ the clients
    def disconnected(self, rows: Sequence[int], *, is_late: bool) -> Iterable[int]:
        """Return those of ``rows`` whose clients can no longer get a reply. ``is_late`` says that none is due yet."""
        raise NotImplementedError

    def has_lost_database(self) -> bool:
        """Return whether the branch of any row may have been dropped."""
        return False

    def complete(self, rows: Sequence[int], replies: list[bytes]) -> None:
        """Deliver the replies to all commands of ``rows``."""
        raise NotImplementedError

    def resume(self, row: int, done: int, replies: bytes) -> None:
        """Deliver the replies to the first ``done`` commands of a row, and run the next command outside a batch."""
        raise NotImplementedError

    def fail(self, row: int, error: RaftKVError) -> None:
        """Fail all commands of a row."""
        raise NotImplementedError

    # ------------------------------------------------------------ the outcome
    @property
    def rows(self) -> Sequence[int]:
        """The rows that still await the batch's reply."""
        rows = range(len(self._rows))
        return [row for row in rows if row not in self._dropped] if self._dropped else rows

    def group(self, origin: bytes, client: int, sequence: int, *, maybe_logged: bool) -> Group:
        """Return the log record to submit."""
        if maybe_logged:
            return recall_group(origin, client, sequence, sorted(self._dropped))
        return try_group(origin, client, sequence, self._database, self._proto, self._equal_rows)

    def accepts(self, outcome: Outcome) -> bool:
        """Return whether ``outcome`` may be delivered. If not, it has rows that must be put back first."""
        self._dropped.update(self.disconnected(self.rows, is_late=False))
        return self._dropped.issubset(outcome.dropped)

    def deliver(self, outcome: Outcome) -> None:
        """End all rows with an outcome that was accepted."""
        rows, replies, stopped = self.rows, outcome.replies, outcome.stopped
        finished = [row for row in rows if row not in stopped] if stopped else rows
        if finished:
            self.complete(finished, replies if len(finished) == len(replies) else [replies[row] for row in finished])
        for row in stopped:
            if row not in self._dropped:
                self.resume(row, stopped[row], replies[row])

    def refused(self, error: RaftKVError) -> None:
        """End all rows, because the batch definitely did not run."""
        for row in self.rows:
            if error.code == CommandError.code:  # one command, such as a quarantined one, must not fail the others
                self.resume(row, 0, b"")
            else:
                self.fail(row, error)

    def lost(self) -> None:
        """End all rows, because the batch has no record: it never ran, or its pops have been undone."""
        for row in self.rows:
            if self._rows[row].size == 1:
                self.resume(row, 0, b"")
            else:
                self.fail(row, _unknown_outcome())

    def expire(self, overdue_s: float) -> None:
        """End the rows that cannot wait for the reply any longer. ``overdue_s`` counts from the request timeout."""
        self._dropped.update(self.disconnected(self.rows, is_late=True))
        for row in self.rows if overdue_s >= 0 else ():
            if self._rows[row].size > 1:
                if overdue_s >= _GRACE_S:
                    self._dropped.add(row)
                    self.fail(row, _unknown_outcome())
            elif 0 < self._rows[row].timeout_ms <= 1000 * overdue_s:
                self._dropped.add(row)
                self.complete([row], [NIL[self._proto - 2]])


def _unknown_outcome() -> UnknownOutcomeError:
    return UnknownOutcomeError("no leader confirmed this pipeline; its writes may have been applied, except for pops")
