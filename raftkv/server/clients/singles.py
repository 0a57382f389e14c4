"""Batches of unpipelined commands, one from each of many clients.

These clients have nothing else in flight, so their commands need no :class:`PendingRequest`. The batch is executed and
replied to as a unit.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Final, Protocol

from raftkv import fast
from raftkv.commands.registry import Context
from raftkv.errors import RaftKVError
from raftkv.fast.plain import Crowd, Seat
from raftkv.machine.answers import Answered, encoded
from raftkv.machine.runner import Runner
from raftkv.protocol.parser import parse_commands
from raftkv.server.clients.client import Client
from raftkv.server.telemetry import containment

ERROR_ROOM: Final = 1 << 16
"""The size limit for an encoded error reply. Errors are always shorter."""


class Lone(Protocol):
    """The interface that an :class:`UnpipelinedBatch` needs from a client's connection."""

    client: Client

    @property
    def room(self) -> int:
        """The maximum size of the encoded replies, in bytes."""
        ...

    def checked(self, answered: Answered) -> bytes:
        """Count the errors and return the encoded replies, or nothing if they exceed this client's limit."""
        ...

    def go_on(self, rest: bytes) -> None:
        """Send ``rest``, the unwritten tail of the reply, then process the input that arrived meanwhile."""
        ...


class Singles:
    """One command from each of several clients that use the same database and protocol version."""

    def __init__(self, crowd: Crowd) -> None:
        (self.database, self.proto, _), self._seats, self.rows, self.writes, self.counts = crowd
        self.replied = 0
        """The number of reply bytes produced so far."""

    def __len__(self) -> int:
        return len(self.rows)

    def __iter__(self) -> Iterator[tuple[Lone, bytes]]:
        """Yield (connection, encoded command) for every connection that is still open."""
        return ((seat.owner, row) for seat, row in zip(self._seats, self.rows, strict=True) if seat.owner is not None)

    # ------------------------------------------------------------ run
    def run(self, runner: Runner, context: Context) -> tuple[list[bytes], int]:
        """Execute commands until one needs the general path. Return the replies so far and the number of nil
        replies.
        """
        context.db_index = self.database
        return runner.answer_each(context, self.rows, self.proto, writes=self.writes)

    def run_one(self, runner: Runner, context: Context, place: int) -> Answered:
        """Execute the command at ``index`` on the general path."""
        owner: Lone | None = self._seats[place].owner
        context.db_index = self.database
        room = 0 if owner is None else owner.room
        return runner.answer(context, self.rows[place], 1, self.proto, room, writes=self.writes)

    # ------------------------------------------------------------ replies
    def answer(self, replies: list[bytes]) -> None:
        """Send the replies to the first ``len(replies)`` commands."""
        self._answer(self._seats, replies)

    def answer_one(self, place: int, answered: Answered) -> None:
        """Send the reply to the command at ``index``."""
        seat = self._seats[place]
        owner: Lone | None = seat.owner
        if owner is not None:
            self._answer([seat], [owner.checked(answered)])

    def fail(self, error: RaftKVError) -> None:
        """Reply to every command with the same error."""
        for place in range(len(self.rows)):
            self.fail_one(place, error)

    def fail_one(self, place: int, error: RaftKVError) -> None:
        """Reply to the command at ``index`` with an error."""
        self.answer_one(place, encoded(parse_commands(self.rows[place]), [error], self.proto, ERROR_ROOM))

    def _answer(self, seats: list[Seat], replies: list[bytes]) -> None:
        self.replied += sum(map(len, replies))
        try:
            unfinished = fast.answer(seats, replies)
        except Exception as error:  # noqa: BLE001 -- which of the replies were written is unknown
            containment.handle("reply", error)
            for seat in seats[: len(replies)]:
                if seat.owner is not None:
                    seat.owner.client.close()
            return
        for place, sent in unfinished:
            owner: Lone | None = seats[place].owner
            if owner is not None:
                owner.go_on(replies[place][sent:])

    # ------------------------------------------------------------ splitting
    def taken_out(self, places: list[int]) -> Singles:
        """Remove the commands at the given indexes and return them as a new batch."""
        rows = [self.rows[place] for place in places]
        counts: Counter[bytes] = Counter()
        for row in rows:
            found = fast.scan(row, len(row))
            assert found is not None, "the row was already scanned as a known command"
            counts[found[3]] += 1
        seats = [self._seats[place] for place in places]
        gone = set(places)
        self._seats = [one for place, one in enumerate(self._seats) if place not in gone]
        self.rows = [one for place, one in enumerate(self.rows) if place not in gone]
        self.counts = {name: left for name, count in self.counts.items() if (left := count - counts[name])}
        return Singles(((self.database, self.proto, self.writes), seats, rows, self.writes, counts))
