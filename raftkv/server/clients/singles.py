"""Single commands of many clients that wait for nothing else. They need no ticket: they are done and answered together."""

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
"""An error is short."""


class Lone(Protocol):
    """The connection of such a client."""

    client: Client

    @property
    def room(self) -> int:
        """Most bytes of replies in RESP."""
        ...

    def checked(self, answered: Answered) -> bytes:
        """The replies, with errors counted; none if they are too large for this client."""
        ...

    def go_on(self, rest: bytes) -> None:
        """The answer was written but for the rest. What came meanwhile is next."""
        ...


class Singles:
    """Of clients with the same database and protocol."""

    def __init__(self, crowd: Crowd) -> None:
        (self.database, self.proto, _), self._seats, self.rows, self.writes, self.counts = crowd
        self.replied = 0
        """Bytes."""

    def __len__(self) -> int:
        return len(self.rows)

    def __iter__(self) -> Iterator[tuple[Lone, bytes]]:
        """Connections that are still there, and what they asked."""
        return ((seat.owner, row) for seat, row in zip(self._seats, self.rows, strict=True) if seat.owner is not None)

    # ------------------------------------------------------------ run
    def run(self, runner: Runner, context: Context) -> tuple[list[bytes], int]:
        """The replies up to the first unusual one, and how many are nil."""
        context.db_index = self.database
        return runner.answer_each(context, self.rows, self.proto, writes=self.writes)

    def run_one(self, runner: Runner, context: Context, place: int) -> Answered:
        """An unusual one."""
        owner: Lone | None = self._seats[place].owner
        context.db_index = self.database
        room = 0 if owner is None else owner.room
        return runner.answer(context, self.rows[place], 1, self.proto, room, writes=self.writes)

    # ------------------------------------------------------------ answer
    def answer(self, replies: list[bytes]) -> None:
        """Answer the first ones."""
        self._answer(self._seats, replies)

    def answer_one(self, place: int, answered: Answered) -> None:
        """Answer one."""
        seat = self._seats[place]
        owner: Lone | None = seat.owner
        if owner is not None:
            self._answer([seat], [owner.checked(answered)])

    def fail(self, error: RaftKVError) -> None:
        """The same error for all."""
        for place in range(len(self.rows)):
            self.fail_one(place, error)

    def fail_one(self, place: int, error: RaftKVError) -> None:
        """Answer one with an error."""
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

    # ------------------------------------------------------------ some of them
    def taken_out(self, places: list[int]) -> Singles:
        """Those as singles of their own, which do not belong to these any more."""
        rows = [self.rows[place] for place in places]
        counts: Counter[bytes] = Counter()
        for row in rows:
            found = fast.scan(row, len(row))
            assert found is not None, "it was one command that is known"
            counts[found[3]] += 1
        seats = [self._seats[place] for place in places]
        gone = set(places)
        self._seats = [one for place, one in enumerate(self._seats) if place not in gone]
        self.rows = [one for place, one in enumerate(self.rows) if place not in gone]
        self.counts = {name: left for name, count in self.counts.items() if (left := count - counts[name])}
        return Singles(((self.database, self.proto, self.writes), seats, rows, self.writes, counts))
