"""Pending requests: commands in flight on a node, together with the destination of their replies.

The write and read paths handle only requests. They do not know whether a reply goes to a connection, to a node that
forwarded the command, or to the server itself.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any

from raftkv import fast
from raftkv.commands.registry import Argv
from raftkv.errors import AbortedError, ForwardedError, MissingDatabaseError, RaftKVError
from raftkv.machine.batch import RUN, Group, encode_group, plain_head
from raftkv.machine.results import EncodedReplies, PerRequestResults, RowReplies
from raftkv.protocol.parser import parse_commands
from raftkv.protocol.replies import Raw, Reply
from raftkv.server.client_state.client import Client
from raftkv.server.client_state.resolved import ResolvedCommand
from raftkv.server.telemetry import containment


class PendingRequest:
    """Consecutive commands from one sender that are waiting for their replies.

    ``raw`` is their canonical RESP encoding, if available. Exactly one of :meth:`complete`, :meth:`complete_encoded`,
    :meth:`complete_raw`, :meth:`complete_rows` and :meth:`fail` is called, once.
    """

    __slots__ = ("count", "database", "parsed", "raw")

    group: Group | None = None
    """The :class:`raftkv.machine.batch.Group` (commands that are applied as a unit) of a transaction, a session request
    or a WATCH. None for independent commands. The kind RUN stands for the groups of a
    :class:`raftkv.server.client_state.session_batch.SessionBatch`.
    """
    client: Client | None = None
    """The local client that sent the request, for command statistics and client tracking."""
    counts: dict[bytes, int] | None = None
    """The number of commands by name, if known."""
    first: ResolvedCommand | None = None
    """The first command as the client sent it, if it has been resolved."""
    rows: list[bytes] | None = None
    """``raw`` by client, if several clients share this request (:mod:`raftkv.server.client_state.shared_batch`)."""
    encoded = False
    """Whether the replies are wanted in RESP (:meth:`complete_encoded`) rather than as values (:meth:`complete`)."""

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

    def split(self) -> Iterable[PendingRequest]:
        """Return one request per sender. Completing these takes the place of completing this request."""
        return (self,)

    def successors(self) -> Iterable[PendingRequest]:
        """Return the later pending requests of the same client. This base implementation returns none, which is right
        for a client with one request in flight at a time.
        """
        return ()

    @property
    def is_first(self) -> bool:
        """Whether all earlier requests of the same sender have completed."""
        return True

    def complete(self, replies: Sequence[Reply]) -> None:
        """Deliver the replies as values: one per command, or a single reply if :attr:`group` is set, as for a
        transaction.
        """
        raise NotImplementedError

    def complete_encoded(self, result: EncodedReplies) -> None:
        """Deliver the replies in RESP. Called only if ``encoded`` is set."""
        raise NotImplementedError

    def complete_raw(self, replies: bytes) -> None:
        """Deliver replies that the leader has encoded in this sender's protocol version."""
        raise NotImplementedError

    def find_errors(self, replies: bytes) -> EncodedReplies:
        """Pair the errors among replies that the leader has encoded with their commands, so that they can be counted."""
        errors: list[tuple[Argv, RaftKVError]] = []
        for at, reply in enumerate(fast.split_replies(replies, [1] * self.count) or ()):
            if reply.startswith(b"-"):
                errors.append((self.commands[at], _decode_error(reply)))
        return EncodedReplies(replies, len(replies), 0, errors)

    def complete_rows(self, replies: RowReplies) -> None:
        """Deliver the replies of each row. Called only if :attr:`rows` is set."""
        raise NotImplementedError

    def fail(self, error: RaftKVError) -> None:
        """Fail every command with the same error. ``error.definite`` says whether they certainly had no effect."""
        raise NotImplementedError

    @property
    def proto(self) -> int:
        """RESP version of the sender."""
        return 2

    @property
    def max_reply_bytes(self) -> int:
        """The maximum size of the encoded replies, in bytes."""
        return 0


class PendingGroup(PendingRequest):
    """A request for commands that are applied as a unit (a :class:`raftkv.machine.batch.Group`). The result is passed
    to a callback.
    """

    __slots__ = ("_done", "_proto", "client", "group")

    def __init__(
        self,
        group: Group,
        commands: list[Argv],
        proto: int,
        done: Callable[[Any, RaftKVError | None], None],
        client: Client | None = None,
    ) -> None:
        super().__init__(commands, bytes(group.data), group.database)
        self.group, self.client = group, client
        self._proto = proto
        self._done = done

    @property
    def proto(self) -> int:
        return self._proto

    def complete(self, replies: Sequence[Reply]) -> None:
        self._done(replies[0], None)

    def fail(self, error: RaftKVError) -> None:
        self._done(None, error)


def may_hold_errors(replies: bytes) -> bool:
    """Return False if no reply is an error. This is much cheaper than :meth:`PendingRequest.find_errors`."""
    return b"-" in replies and (replies.startswith(b"-") or b"\n-" in replies)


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
    transaction, has its own. A session batch is listed under the first of its groups, and the others get empty lists.
    """
    owners: list[list[PendingRequest]] = []
    run: list[PendingRequest] = []
    for request in requests:
        if request.group is not None:
            owners.append([request])
            run = []
            if request.group.kind == RUN:
                owners += [[]] * (request.count - 1)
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
            parts.append((first.raw or b"") if first.group.kind == RUN else encode_group(first.group))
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


def complete_group(requests: Sequence[PendingRequest], result: Any) -> None:
    """Deliver to each request its share of ``result``. The requests were applied together, as one
    :class:`raftkv.machine.batch.Group` of a log entry.
    """
    try:
        if type(result) is PerRequestResults and requests[0].group is None:
            for request, replies in zip(requests, result, strict=True):
                if request.rows is not None:
                    request.complete_rows(replies)
                elif request.encoded:
                    request.complete_encoded(replies)
                else:
                    request.complete(replies)
        elif type(result) is AbortedError or type(result) is MissingDatabaseError:
            for request in requests:
                request.fail(result)
        elif requests[0].group is not None:
            requests[0].complete((result,))
        else:
            at = 0
            for request in requests:
                request.complete(result[at : at + request.count])
                at += request.count
    except Exception as failure:  # noqa: BLE001 -- the other groups of the entry get their replies
        containment.handle("reply", failure)
