"""Work on its way through a node: what was asked, and whom to answer.

Replication and reads work on tickets and do not know whether a connection, another node's forwarded command or the
server itself waits for the answer.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any

from raftkv.commands.registry import Argv
from raftkv.errors import AbortedError, RaftKVError
from raftkv.machine.answers import Answered, Apart
from raftkv.machine.batch import Group, encode_group, plain
from raftkv.protocol.parser import parse_commands
from raftkv.protocol.replies import Reply
from raftkv.server.clients.client import Client
from raftkv.server.telemetry import containment


class Ticket:
    """Commands of one sender that stand next to each other in the order of its replies.

    ``raw`` is their canonical form if it is at hand. Exactly one of :meth:`answer`, :meth:`answered`,
    :meth:`answer_raw` and :meth:`fail` is called, once.
    """

    __slots__ = ("count", "database", "parsed", "raw")

    group: Group | None = None
    """Anything but independent commands: a transaction, a session's request, a watch."""
    client: Client | None = None
    """The connection of this node that sent it, for command statistics."""
    counts: dict[bytes, int] | None = None
    """How many of its commands have which name, when that is known."""
    encoded = False
    """It wants its replies in RESP (:meth:`answered`), not as values (:meth:`answer`)."""

    def __init__(self, commands: list[Argv], raw: bytes | None, database: int) -> None:
        self.parsed: list[Argv] | None = commands
        """None as long as nobody had to look into ``raw``."""
        self.count = len(commands)
        self.raw = raw
        self.database = database

    @property
    def commands(self) -> list[Argv]:
        """What was asked, word by word."""
        if self.parsed is None:
            self.parsed = parse_commands(self.raw or b"")
        return self.parsed

    def later(self) -> Iterable[Ticket]:
        """The same sender's tickets after this one. None by default: one of which the next waits for the answer."""
        return ()

    @property
    def is_first(self) -> bool:
        """Whether all earlier tickets of the same sender have been answered."""
        return True

    def answer(self, replies: Sequence[Reply]) -> None:
        """One reply for each command (one in all for a group)."""
        raise NotImplementedError

    def answered(self, answered: Answered) -> None:
        """The replies in RESP, of a ticket that is ``encoded``."""
        raise NotImplementedError

    def answer_raw(self, replies: bytes) -> None:
        """The replies in RESP, as the leader encoded them for this sender's protocol version."""
        raise NotImplementedError

    def fail(self, error: RaftKVError) -> None:
        """The same error for all; ``error.definite`` says whether nothing was done."""
        raise NotImplementedError

    @property
    def proto(self) -> int:
        """RESP version of the sender."""
        return 2

    @property
    def room(self) -> int:
        """Most bytes of replies in RESP."""
        return 0


class GroupTicket(Ticket):
    """A group with a function to be called with its result."""

    __slots__ = ("_done", "_proto", "group")

    def __init__(
        self, group: Group, commands: list[Argv], proto: int, done: Callable[[Any, RaftKVError | None], None]
    ) -> None:
        super().__init__(commands, bytes(group.data), group.database)
        self.group = group
        self._proto = proto
        self._done = done

    @property
    def proto(self) -> int:
        return self._proto

    def answer(self, replies: Sequence[Reply]) -> None:
        self._done(replies[0], None)

    def fail(self, error: RaftKVError) -> None:
        self._done(None, error)


def answer_apart(tickets: Iterable[Ticket], results: Apart) -> None:
    """Give each ticket its own."""
    for ticket, answered in zip(tickets, results, strict=True):
        if type(answered) is bytes:
            ticket.answer_raw(answered)
        elif ticket.encoded:
            ticket.answered(answered)
        else:
            ticket.answer(answered)


def by_group(tickets: Iterable[Ticket]) -> list[list[Ticket]]:
    """Split tickets into the groups of a log entry. Adjacent plain tickets on the same database share one group."""
    owners: list[list[Ticket]] = []
    run: list[Ticket] = []
    for ticket in tickets:
        if ticket.group is not None:
            owners.append([ticket])
            run = []
        elif run and run[0].database == ticket.database:
            run.append(ticket)
        else:
            run = [ticket]
            owners.append(run)
    return owners


def encode_groups(owners: Iterable[Sequence[Ticket]]) -> list[bytes]:
    """Encode the result of :func:`by_group`, as buffers to be joined."""
    parts: list[bytes] = []
    for tickets in owners:
        first = tickets[0]
        if first.group is not None:
            parts.append(encode_group(first.group))
        else:
            parts += plain(first.database, sum([one.count for one in tickets]), [one.raw or b"" for one in tickets])
    return parts


def answer_group(tickets: Sequence[Ticket], result: Any) -> None:
    """Answer the tickets of one group with the result of applying it."""
    try:
        if type(result) is AbortedError:
            for ticket in tickets:
                ticket.fail(result)
        elif tickets[0].group is not None:
            tickets[0].answer((result,))
        elif type(result) is Apart:
            answer_apart(tickets, result)
        else:
            at = 0
            for ticket in tickets:
                ticket.answer(result[at : at + ticket.count])
                at += ticket.count
    except Exception as failure:  # noqa: BLE001 -- the other groups of the entry get their replies
        containment.handle("reply", failure)
