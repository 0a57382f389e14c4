"""Pending requests: commands in flight on a node, together with the destination of their replies.

A request is a batch of *rows*, one for each sender, and most have a single row. A row is either a pipeline of
independent commands or a :class:`raftkv.machine.batch.Group`, such as a transaction or a session request. Each row gets
one result.

The write and read paths handle only requests. They do not know whether a reply goes to a connection, to a node that
forwarded the command, or to the server itself.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Container, Iterable, Sequence
from itertools import compress
from typing import Any, Final

from raftkv import fast
from raftkv.commands.registry import Argv
from raftkv.errors import (
    AbortedError,
    DroppedBranchError,
    ForwardedError,
    MissingDatabaseError,
    RaftKVError,
    UnknownOutcomeError,
)
from raftkv.machine.batch import TXN, Group, encode_group, plain_head
from raftkv.machine.results import (
    ERROR_LENGTH_MAX,
    DeferredResult,
    EncodedReplies,
    PerRequestResults,
    RowResults,
    encode_replies,
)
from raftkv.protocol.encoder import encode_commands
from raftkv.protocol.parser import parse_commands
from raftkv.protocol.replies import Raw, Reply
from raftkv.server.client_state.client import Client
from raftkv.server.client_state.resolved import ResolvedCommand
from raftkv.server.telemetry import containment
from raftkv.util.callbacks import ignore

SCRIPT_NAME: Final = re.compile(rb"\n[EeFf](?i:val|valsha|call)(?i:_ro)?\r")
"""Finds scripts among commands that are not parsed. An argument that matches only costs some time."""
_NOT_RUN: Final = frozenset({AbortedError, MissingDatabaseError, DroppedBranchError})
_NEED_NO_DATABASE: Final = re.compile(rb"(?i)branch\.(?!create)|select|s?publish")


class PendingRequest:
    """Rows that wait for their results.

    ``raw`` is the canonical RESP encoding of the commands, if available. A request ends with one call of
    :meth:`complete` or :meth:`fail`. A subclass implements the former.
    """

    __slots__ = ("count", "database", "parsed", "raw")

    group: Group | None = None
    """The :class:`raftkv.machine.batch.Group` (commands that are applied as a unit) of a transaction, a session request
    or a WATCH. None for independent commands. In a shared request it is a placeholder of the kind RUN, and each row is
    an encoded group of any kind.
    """
    client: Client | None = None
    """The local client that sent the request, for command statistics and client tracking."""
    counts: dict[bytes, int] | None = None
    """The number of commands by name, if known."""
    first: ResolvedCommand | None = None
    """The first command as the client sent it, if it has been resolved."""
    is_shared = False
    """Whether the rows were gathered from idle clients (:mod:`raftkv.server.client_state.shared_batch`)."""
    is_remote = False
    """Whether another node has forwarded the request. Only that node may retry it."""
    needs_reply = True
    """False if the sender can do without the result, because it also gets it in another way."""
    may_give_way = True
    """False if a read must be completed before another entry is applied."""

    def __init__(self, commands: list[Argv], raw: bytes | None, database: int) -> None:
        self.parsed: list[Argv] | None = commands
        """The parsed commands; None until ``raw`` has to be parsed."""
        self.count = len(commands)
        self.raw = raw
        self.database = database

    @property
    def commands(self) -> list[Argv]:
        """The commands as argument lists, parsed on first use."""
        if self.parsed is None:
            self.parsed = parse_commands(self.raw or b"")
        return self.parsed

    @property
    def rows(self) -> list[bytes]:
        """``raw`` by row."""
        return [self.raw or b""]

    @property
    def sizes(self) -> list[int]:
        """The number of commands in each row."""
        return [self.count]

    @property
    def clients(self) -> Iterable[Client]:
        """The local clients that sent the rows."""
        return () if self.client is None else (self.client,)

    @property
    def sender(self) -> Client | None:
        """The local client that waits for this row, even if the row is not counted as its command."""
        return self.client

    def deselection_error(self) -> RaftKVError | None:
        """Return the error for a row whose sender has lost its branch since it was admitted."""
        if (sender := self.sender) is not None and sender.deselected and self.uses_database():
            return sender.no_database_error()
        return None

    def uses_database(self) -> bool:
        """Return False if all the commands are open to a client that has no database."""
        return not all(_NEED_NO_DATABASE.match(argv[0]) for argv in self.commands)

    def split(self) -> Iterable[PendingRequest]:
        """Return one request per row. Completing these takes the place of completing this request."""
        return (self,)

    def divisible(self) -> PendingRequest | None:
        """Return a request that takes the place of this row of reads and supports :meth:`cut`, if there can be one."""
        return None

    def cut(self, count: int) -> None:
        """Keep the first ``count`` commands. The others become the first of the :meth:`successors`."""
        raise NotImplementedError

    def successors(self) -> Iterable[PendingRequest]:
        """Return the later pending requests of the same client. This base implementation returns none, which is right
        for a client with one request in flight at a time.
        """
        return ()

    @property
    def is_first(self) -> bool:
        """Whether all earlier requests of the same sender have completed."""
        return True

    @property
    def is_behind_refusal(self) -> bool:
        """Whether it must not run, because it could overtake a request that its client will send again."""
        return False

    def before_read(self) -> None:
        """Note the state that a read is about to see. A long one is completed after further entries."""

    def complete(self, results: RowResults) -> None:
        """Deliver the result of each row."""
        raise NotImplementedError

    def coalesce_replies(self) -> Callable[[], None] | None:
        """Keep this reply and the sender's next ones for one write, if that is worthwhile. Return what sends them."""
        return None

    def complete_row(self, result: Any) -> None:
        """Complete a request of one row, now or, if its result is deferred, once there is room."""
        if type(result) is DeferredResult:
            result.deliver(self, self.complete_row)
        else:
            self.complete([result])

    def fail(self, error: RaftKVError) -> None:
        """Fail every command with the same error. ``error.definite`` says whether they certainly had no effect."""
        if self.group is None:
            self.complete_values([error] * self.count)
        else:
            self.complete([error] * len(self.sizes))

    def complete_values(self, replies: Sequence[Reply]) -> None:
        """Complete pipelines with one value for each command."""
        at = 0
        for row in self.split():
            own, at = replies[at : at + row.count], at + row.count
            try:
                result = encode_replies(row.commands, own, row.proto, row.max_reply_bytes)
            except Exception as error:  # noqa: BLE001 -- the other clients get their replies
                containment.handle("reply", error)
                if row.client is not None:
                    row.client.close()
            else:
                row.complete([result])

    def complete_raw(self, replies: bytes) -> None:
        """Complete pipelines with the replies that the leader has encoded for them, back to back."""
        if not self.is_shared:
            self.complete([self.with_errors(replies)])
        elif (parts := fast.split_replies(replies, self.sizes)) is None:
            self.fail(unreadable_response())
        elif may_hold_errors(replies):
            self.complete([row.with_errors(part) for row, part in zip(self.split(), parts, strict=True)])
        else:
            self.complete(parts)

    def with_errors(self, replies: bytes) -> bytes | EncodedReplies:
        """Turn the encoded replies of a single row into its result."""
        return self.find_errors(replies) if may_hold_errors(replies) else replies

    def find_errors(self, replies: bytes) -> EncodedReplies:
        """Pair the errors among encoded replies with their commands, so that they can be counted."""
        errors: list[tuple[Argv, RaftKVError]] = []
        for at, reply in enumerate(fast.split_replies(replies, [1] * self.count) or ()):
            if reply.startswith(b"-"):
                errors.append((self.commands[at], _decode_error(reply[:ERROR_LENGTH_MAX])))
        return EncodedReplies(replies, len(replies), 0, errors)

    @property
    def proto(self) -> int:
        """RESP version of the sender."""
        return 2

    @property
    def max_reply_bytes(self) -> int:
        """The maximum size of the encoded replies of a row, in bytes."""
        return 0


class PendingGroup(PendingRequest):
    """A request for one :class:`raftkv.machine.batch.Group`, whose result is passed to a callback."""

    __slots__ = ("_done", "client", "group", "is_remote", "max_reply_bytes", "needs_reply", "owners", "proto")

    proto: int
    max_reply_bytes: int
    owners: list[list[PendingRequest]]
    """The requests of the nested groups. Set only for the kind FORWARDED (:class:`raftkv.machine.origins.Batch`)."""

    def __init__(
        self,
        group: Group,
        commands: list[Argv] | None,
        proto: int,
        done: Callable[[Any, RaftKVError | None], None] = lambda _result, _error: None,
        client: Client | None = None,
        *,
        is_pipeline: bool = False,
    ) -> None:
        """Without ``commands``, they are parsed when needed. With ``is_pipeline``, the row is the independent commands
        of a PLAIN group, and the caller sets :attr:`max_reply_bytes`.
        """
        self.parsed, self.count = commands, group.commands if commands is None else len(commands)
        self.raw, self.database = bytes(group.data), group.database
        self.group = None if is_pipeline else group
        self.client, self.proto, self._done = client, proto, done
        self.is_remote, self.max_reply_bytes, self.needs_reply = False, 0, True

    def complete(self, results: RowResults) -> None:
        self._done(results[0], None)

    def fail(self, error: RaftKVError) -> None:
        self._done(None, error)


class IndirectGroup(PendingGroup):
    """A group that a server command commits in its client's database. It does not count as a command of that client."""

    __slots__ = ("clients", "sender")

    clients: Iterable[Client]
    sender: Client | None

    def __init__(
        self, group: Group, commands: list[Argv], sender: Client | None, done: Callable[[Any, RaftKVError | None], None]
    ) -> None:
        super().__init__(group, commands, 2, done)
        self.sender, self.clients = sender, () if sender is None else (sender,)

    def uses_database(self) -> bool:
        return True


class AtomicRead(PendingGroup):
    """A request for the read path whose commands see one state. ``done`` gets the list of their replies."""

    __slots__ = ("_on_read", "may_give_way", "sender")

    sender: Client | None

    def __init__(
        self,
        commands: list[Argv],
        database: int,
        done: Callable[[Any, RaftKVError | None], None],
        on_read: Callable[[], None] = ignore,
        sender: Client | None = None,
    ) -> None:
        super().__init__(Group(TXN, database, len(commands), encode_commands(commands)), commands, 2, done)
        self._on_read, self.may_give_way, self.sender = on_read, False, sender

    def allow_giving_way(self, sender: Client, max_reply_bytes: int) -> None:
        """Accept replies that come after further entries. They are then encoded already."""
        self.may_give_way, self.sender, self.proto, self.max_reply_bytes = True, sender, sender.proto, max_reply_bytes

    def before_read(self) -> None:
        self._on_read()


def unreadable_response() -> UnknownOutcomeError:
    """Return the error for a forwarded request whose response does not fit it."""
    return UnknownOutcomeError("the leader's response cannot be read; the command may have been applied")


_MINUS = ord("-")
"""``in`` first tries to read bytes as an integer, and that exception costs more than the search."""


def may_hold_errors(replies: bytes) -> bool:
    """Return False if no reply is an error. This is much cheaper than :meth:`PendingRequest.find_errors`."""
    return _MINUS in replies and (replies.startswith(b"-") or b"\n-" in replies)


def error_of(reply: Reply) -> RaftKVError | None:
    """Return the error that a reply is, even if a session or the leader has already encoded it, or else None."""
    if type(reply) is Raw:
        return _decode_error(reply) if reply.startswith(b"-") else None
    return reply if isinstance(reply, RaftKVError) else None


def errors_in_array(reply: Reply) -> list[RaftKVError]:
    """Return the errors among the items of an array reply, which may be encoded as a whole or item by item."""
    if type(reply) is Raw and reply.startswith(b"*") and may_hold_errors(reply):
        head, _, body = reply.partition(b"\r\n")
        reply = [*map(Raw, fast.split_replies(body, [1] * int(head[1:])) or ())]
    return [*filter(None, map(error_of, reply))] if type(reply) is list else []


def _decode_error(reply: bytes) -> ForwardedError:
    code, _, message = reply[1:-2].decode(errors="replace").partition(" ")
    return ForwardedError(code, message, definite=True)


def by_group(requests: Iterable[PendingRequest]) -> list[list[PendingRequest]]:
    """Partition requests by the :class:`raftkv.machine.batch.Group` that will carry them in a log entry.

    Adjacent requests of independent commands on the same database share a group. Any other request, such as a
    transaction, has its own. A shared one is listed under the first of its groups, and the others get empty lists.
    """
    owners: list[list[PendingRequest]] = []
    run: list[PendingRequest] = []
    for request in requests:
        if request.group is not None:
            owners.append([request])
            run = []
            if request.is_shared:
                owners += [[]] * (len(request.sizes) - 1)
        elif run and run[0].database == request.database:
            run.append(request)
        else:
            run = [request]
            owners.append(run)
    return owners


def encode_groups(owners: Iterable[Sequence[PendingRequest]]) -> list[bytes]:
    """Encode client requests for a log entry, as buffers to be joined. ``owners`` comes from :func:`by_group`: each
    item lists the requests that are encoded together as one group of commands.
    """
    parts: list[bytes] = []
    for requests in filter(None, owners):
        first = requests[0]
        if first.group is not None:
            parts.append((first.raw or b"") if first.is_shared else encode_group(first.group))
        else:
            head = len(parts)
            parts.append(b"")
            count = size = 0
            for request in requests:
                raw = request.raw or b""
                parts.append(raw)
                count += request.count
                size += len(raw)
            parts[head] = plain_head(first.database, count, size)
    return parts


def complete_entry(
    owners: Sequence[Sequence[PendingRequest]], results: list[Any], answered: Container[PendingRequest] = ()
) -> None:
    """Deliver the ``results`` of applied groups to their requests, except to those that are ``answered`` already.
    ``owners`` comes from :func:`by_group`.
    """
    flushes: list[Callable[[], None]] = []
    for at, requests in compress(enumerate(owners), owners):
        result, end = results[at], 0
        try:
            if type(result) is PerRequestResults and len(requests) == 1 and requests[0].is_shared and not answered:
                requests[0].complete(result[0])  # this case only saves the loop
                continue
            for place, request in enumerate(requests):
                start, end = end, end + request.count
                if request in answered:
                    continue
                if type(result) is PerRequestResults:
                    if type((rows := result[place])[0]) is DeferredResult and not request.is_shared:
                        request.complete_row(rows[0])
                    else:
                        request.complete(rows)
                elif request.is_shared and request.group is not None:
                    request.complete(results[at : at + len(request.sizes)])
                elif type(result) in _NOT_RUN:
                    request.fail(result)
                elif request.group is not None:
                    if at + 1 < len(owners) and (flush := request.coalesce_replies()) is not None:
                        flushes.append(flush)
                    request.complete_row(result)
                else:  # a copy of the entry was applied, without its requests
                    request.complete_values(result[start:end])
        except Exception as failure:  # noqa: BLE001 -- the other groups of the entry get their replies
            containment.handle("reply", failure)
    for flush in flushes:
        flush()
