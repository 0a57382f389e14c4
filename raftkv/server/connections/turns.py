"""Keeps a connection's commands and replies in order.

Commands run in the order in which they were sent, and replies are sent in the same order. Several requests can be in
flight as long as they are all reads or all writes. Commands that must wait for them go into the backlog. A command that
replies later (WAIT, EXEC, ...) blocks the connection until it does.

Replies are delivered by code that serves many connections, often inside the Raft tick. A method called by such code
therefore never raises: it closes this connection instead (:meth:`ReplyWriter.abandon`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from itertools import dropwhile, islice
from typing import Any, Final

from raftkv.access.scripts import unwrapped
from raftkv.commands.registry import Argv, Command, lookup
from raftkv.errors import RaftKVError, UnknownOutcomeError
from raftkv.fast.plain import Lane
from raftkv.machine.answers import Answered, encoded
from raftkv.protocol.encoder import encode
from raftkv.protocol.replies import Reply
from raftkv.protocol.sizes import exceeds, payload_bytes
from raftkv.server.clients import LINEARIZABLE, Ticket
from raftkv.server.connections.host import Host, Reads, Writes
from raftkv.server.connections.outlet import Outlet
from raftkv.server.context import ServerContext
from raftkv.server.telemetry import containment

TICKETS_MAX: Final = 64
"""Maximum pending requests plus backlog chunks per connection. Reading pauses here and resumes below half."""
PENDING: Final = object()
"""Returned in place of a reply when a callback will reply later."""


class Turns(Outlet):
    """Decides when a connection's commands may start, and sends replies in order. The subclass executes commands."""

    __slots__ = (
        "_backlog",
        "_blocked",
        "_ended",
        "_kind",
        "_lane",
        "_tickets",
        "context",
        "plain",
        "reader",
        "reading",
        "writer",
    )  # fmt: skip

    context: ServerContext

    def __init__(self, node: Host) -> None:
        super().__init__(node)
        self._tickets: deque[PipelineTicket] = deque()
        self._kind = 0
        """Whether the requests in flight are READ or WRITE."""
        self._backlog: deque[tuple[list[Argv], bytes | None]] = deque()
        self._blocked = False
        self._ended = False
        """Whether the client has half-closed the connection."""
        self.reading = True
        self._lane: Lane | None = None
        """The cached batching key for unpipelined commands, used while nothing is in flight."""
        self.plain = True
        """Whether this client's pipelines may take the fast path."""
        self.reader: Reads = node.readers.linearizable
        """The read path for the selected database and consistency level."""
        self.writer: Writes = node.forwarder
        """The write path for the selected database."""

    def _run(self, commands: list[Argv], raw: bytes | None) -> None:
        """Execute ``commands`` (at least one), which are next in order."""
        raise NotImplementedError

    def _settle(self) -> None:
        """Enable batching of unpipelined commands if nothing is in flight."""
        raise NotImplementedError

    def _protocol_error(self) -> None:
        """Report a protocol error. Called once all commands before the invalid input have been replied to."""
        raise NotImplementedError

    def _judge(self) -> None:
        """Recompute the read path, write path and fast-path eligibility after the client's state may have changed."""
        client = self.client
        eventual = self.node.eventual
        client.eventual = eventual is not None and client.db in eventual
        if eventual is not None and client.eventual:
            self.reader = self.writer = eventual
        else:
            self._judge_linearizable()
        self.plain = (
            client.authenticated and client.transaction is None and client.reply_on and not client.reply_skip
            and not client.only_listens and not client.debugs and (client.tracking is None or client.tracking.broadcast)
            and (self.node.guard.sure or client.eventual)
        )  # fmt: skip
        self._lane = client.seat.lane = None

    def reconsider(self) -> None:
        """Call :meth:`_select_paths` without raising, for callers that must continue, such as an ACL change
        in apply.
        """
        try:
            self._judge()
        except Exception as error:  # noqa: BLE001 -- ends this connection only
            self.abandon("connection", error)

    def _judge_linearizable(self) -> None:
        client = self.client
        # What is read between WATCH and EXEC must not be older than the watch.
        consistency = LINEARIZABLE if client.watches else client.consistency
        if consistency is not self.reader.consistency:
            self.reader = self.node.readers.of(consistency)
        self.writer = self.node.forwarder

    # ------------------------------------------------------------ pending requests
    def _muted(self) -> bool:
        """Return whether CLIENT REPLY suppresses the next reply, consuming a pending SKIP."""
        client = self.client
        mute = not client.reply_on or client.reply_skip > 0
        if client.reply_skip:
            client.reply_skip -= 1
            self._judge()
        return mute

    def completed(self, ticket: PipelineTicket) -> None:
        """Handle a completed request: send every reply that is now next in order."""
        tickets = self._tickets
        if tickets[0] is not ticket:
            return
        while tickets:
            reply = tickets[0].reply
            if reply is None:
                return
            if not tickets.popleft().mute and not self._closed:
                self.node.metrics.bytes_out += len(reply)
                self._send(reply)
        if self._blocked or self._ended:
            self._blocked = False
            self._pump()
        if not self.reading and not self._closed and len(tickets) + len(self._backlog) < TICKETS_MAX // 2:
            self.read(True)
        if not tickets:
            self._settle()

    def _limit_reading(self) -> None:
        if self.reading and len(self._tickets) + len(self._backlog) >= TICKETS_MAX:
            self.read(False)

    def read(self, wanted: bool) -> None:
        """Resume or pause reading from the socket."""
        self.reading = wanted
        if self.client.seat.socket >= 0:
            self.node.inlet.watch(self.client.seat.socket, wanted)
        elif wanted:
            self.transport.resume_reading()
        else:
            self.transport.pause_reading()

    def go_on(self, rest: bytes) -> None:
        """Send ``rest``, the unwritten tail of an unpipelined reply, then process the input that arrived meanwhile."""
        self.client.seat.waits = self._blocked = False
        try:
            if rest and not self._closed:
                self._send(rest)
            self._pump()
            self._settle()
        except Exception as error:  # noqa: BLE001 -- the caller answers other clients next
            self.abandon("reply", error)

    # ------------------------------------------------------------ blocking
    @property
    def has_ended(self) -> bool:
        """Whether the client has half-closed the connection. Outstanding replies are still sent."""
        return self._ended

    def is_owed(self) -> bool:
        """Return whether the client has a command that has not been replied to yet."""
        return bool(self._blocked or self._tickets or self._backlog or self.client.seat.under_way)

    def pause(self) -> None:
        """Stop running commands until :meth:`resume` is called."""
        self._blocked = True

    def _block(self, commands: list[Argv], raw: bytes | None) -> None:
        """Defer ``commands`` until the requests in flight have completed."""
        self._backlog.appendleft((commands, raw))
        self._blocked = True

    def resume(self) -> None:
        """Unblock the connection and process its backlog."""
        self._blocked = False
        try:
            self._pump()
            if not (self.reading or self._closed or self._blocked or self._tickets):
                self.read(True)
        except Exception as error:  # noqa: BLE001 -- the caller resumes other clients next
            self.abandon("connection", error)

    def _pump(self) -> None:
        backlog = self._backlog
        while backlog and not self._blocked:
            commands, raw = backlog.popleft()
            if commands:
                self._run(commands, raw)
            elif self._tickets:
                self._block(commands, raw)
            else:
                self._protocol_error()
        if self._ended and not (backlog or self._tickets or self._blocked):
            self.close()

    def later(
        self, command: Command, argv: Argv, convert: Callable[[Any], Reply]
    ) -> Callable[[Any, RaftKVError | None], None]:
        """Block the connection. Return a callback that replies to ``argv`` with the converted result and
        unblocks it.
        """
        started = self.node.clock.monotonic()
        self._blocked = True

        def done(result: Any, error: RaftKVError | None) -> None:
            if error is None and isinstance(result, RaftKVError):
                error = result
            if not self.client.closing or self.node.clients.get(self.client.id) is not None:
                try:
                    self.finish(command, argv, started, error if error is not None else convert(result))
                except Exception as failure:  # noqa: BLE001 -- the caller answers other clients next
                    self.abandon("reply", failure)
                self.resume()

        return done

    # ------------------------------------------------------------ one command
    def finish(self, command: Command, argv: Argv, started: float, value: Reply) -> None:
        """Record a slow-path command and send its reply."""
        self.node.account.count(command, argv, started, value, self.client)
        self.reply(value)
        self.reconsider()
        if self.client.closing:  # QUIT, CLIENT KILL of itself, or an internal error
            self.close()

    def command_failed(self, error: Exception) -> UnknownOutcomeError:
        """Return the reply to a server command that raised unexpectedly. The connection closes once it is sent."""
        containment.handle("command", error)
        self.client.closing = True
        return UnknownOutcomeError(
            "internal error: the command may have taken effect. This is a bug in raftkv; see the server log"
        )

    def reply(self, value: Reply) -> None:
        """Send the reply to a slow-path command, unless CLIENT REPLY suppresses it."""
        if isinstance(value, RaftKVError):
            self.node.metrics.error(value.code)
        if self._muted():
            return
        if exceeds((value,), self.room):
            self._refuse_replies(payload_bytes(value))
        else:
            self.write(encode(value, self.client.proto))


class PipelineTicket(Ticket):
    """A pending request for the commands of one pipeline."""

    __slots__ = ("_connection", "client", "counts", "mute", "reply")

    encoded = True

    def __init__(
        self, connection: Turns, commands: list[Argv] | None, count: int, raw: bytes | None,
        counts: dict[bytes, int] | None, *, mute: bool,
    ) -> None:  # fmt: skip
        # Hot path: set the base class fields directly to save a call.
        self.parsed = commands
        self.count = count
        self.raw = raw
        self.client = client = connection.client
        self.database = client.db
        self.counts = counts
        self.mute = mute
        self.reply: bytes | None = None
        self._connection = connection

    @property
    def proto(self) -> int:
        return self._connection.client.proto

    @property
    def room(self) -> int:
        return self._connection.room

    def later(self) -> Iterable[Ticket]:
        return islice(dropwhile(lambda one: one is not self, self._connection._tickets), 1, None)

    @property
    def is_first(self) -> bool:
        return self._connection._tickets[0] is self

    def answered(self, answered: Answered) -> None:
        self.answer_raw(self._connection.checked(answered))

    def answer(self, replies: Sequence[Reply]) -> None:
        try:
            self.answered(encoded(self.commands, replies, self.proto, self.room))
        except Exception as error:  # noqa: BLE001 -- the caller answers other clients next
            self._connection.abandon("reply", error)

    def answer_raw(self, replies: bytes) -> None:
        self.reply = replies
        try:
            self._connection.completed(self)
        except Exception as error:  # noqa: BLE001 -- the caller answers other clients next
            self._connection.abandon("reply", error)

    def fail(self, error: RaftKVError) -> None:
        self.answer([error] * self.count)


class KeptTicket(PipelineTicket):
    """A read request from a client with CLIENT TRACKING on."""

    __slots__ = ()

    def answered(self, answered: Answered) -> None:
        try:
            note_reads(self._connection, self.commands)
        except Exception as error:  # noqa: BLE001 -- the client must not cache a key that is not tracked
            self._connection.abandon("reply", error)
        super().answered(answered)


def note_reads(connection: Turns, commands: Iterable[Argv], *, here: bool = True) -> None:
    """Track the keys that ``commands`` have just read. ``local`` says whether they were read from this node's state."""
    client, tracking = connection.client, connection.node.tracking
    found = ((lookup(argv), argv) for argv in map(unwrapped, commands))
    keys = [key for command, argv in found if not command.write for key in command.keys_of(argv)]
    (tracking.read if here and not client.eventual else tracking.read_elsewhere)(client, keys)
