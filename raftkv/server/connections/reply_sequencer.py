"""Keeps a connection's commands and replies in order.

Commands run in the order in which they were sent, and replies are sent in the same order. Several requests can be in
flight as long as they are all reads or all writes. Commands that must wait for them go into the backlog. A command that
replies later (WAIT, EXEC, ...) suspends the connection until it does. :mod:`raftkv.server.connections.state` lists the
states and their transitions.

Replies are delivered by code that serves many connections, often inside the Raft tick. A method called by such code
therefore never raises: it closes this connection instead (:meth:`ReplyWriter.abandon`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from itertools import chain, dropwhile, islice
from typing import Any, Final, TypeAlias

from raftkv.access.permissions import Rights
from raftkv.access.scripts import no_rights_error, script_wrapper, unwrap_script
from raftkv.commands.registry import Argv, Command, lookup
from raftkv.errors import CommandError, RaftKVError, UnknownOutcomeError
from raftkv.fast.plain import READ, Lane
from raftkv.machine.results import RowResults
from raftkv.protocol.encoder import encode
from raftkv.protocol.replies import Raw, Reply
from raftkv.protocol.sizes import exceeds, payload_bytes
from raftkv.server.client_state import (
    LINEARIZABLE,
    PendingRequest,
    ResolvedCommand,
    has_refusal,
    slot_of_result,
)
from raftkv.server.connections.authorization import lacks_rights
from raftkv.server.connections.held_replies import HeldReplies, HeldRequest
from raftkv.server.connections.host import ConnectionHost, ReadPath, WritePath
from raftkv.server.connections.reply_writer import ReplyWriter
from raftkv.server.connections.state import (
    BATCHED,
    CLOSED,
    FAST,
    IDLE_STATES,
    RUNNING,
    SUSPENDED,
    WAITING,
    ConnectionState,
)
from raftkv.server.context import ServerContext
from raftkv.server.telemetry import containment

MAX_PENDING: Final = 64
"""Maximum pending requests plus backlog chunks per connection. Reading pauses here and resumes below half."""
JOINT_BYTES_MAX: Final = 256 * 1024
COMMAND_BYTES: Final = 100
"""How much input may share one log entry on a shard with locks, and what each command counts besides its arguments."""
PENDING: Final = object()
"""Returned in place of a reply when a callback will reply later."""
_HELD: Final = -1
"""The kind of the requests in flight while their replies are held. It matches no new request, so that none starts."""
Resolution: TypeAlias = ResolvedCommand | CommandError
"""The result of looking up a command."""


class ReplySequencer(ReplyWriter):
    """Decides when a connection's commands may start, and sends replies in order. The subclass executes commands."""

    __slots__ = (
        "_backlog",
        "_half_closed",
        "_held",
        "_in_backlog_loop",
        "_kind",
        "_lane",
        "_requests",
        "_wrapper",
        "context",
        "fast_path",
        "is_tracked_by_proxy",
        "pops_at_once",
        "reader",
        "reading",
        "redirects",
        "tried_since",
        "writer",
    )

    context: ServerContext

    def __init__(self, node: ConnectionHost) -> None:
        super().__init__(node)
        self._requests: deque[PendingPipeline] = deque()
        self._kind = 0
        """Whether the requests in flight are READ or WRITE."""
        self._held: HeldReplies | None = None
        self.redirects = True
        """False if the client cannot follow an address. Its commands are then always forwarded within the shard, and
        MOVED names the other shard by number.
        """
        self._backlog: deque[tuple[list[Argv], bytes | None, Resolution | None]] = deque()
        """The pipelines that have not started, each as the arguments of :meth:`_run`."""
        self._in_backlog_loop = False
        """Whether :meth:`_run_backlog` is on the call stack."""
        self._half_closed = False
        """Whether the client has half-closed the connection."""
        self.reading = True
        self._lane: Lane | None = None
        """The cached key for joining shared batches, used while nothing is in flight."""
        self.fast_path = True
        """Whether this client's pipelines may take the fast path."""
        self.is_tracked_by_proxy = False
        """Whether the proxy serves this client's CLIENT TRACKING, in place of the node's own table."""
        self.pops_at_once = False
        """Whether the last blocking command did not have to wait, so that the next may join a pop batch."""
        self.tried_since: float | None = None
        """When the next command to start joined the pop batch that has given it back, if one has."""
        self.reader: ReadPath = node.readers.linearizable
        """The read path for the selected database and consistency level."""
        self.writer: WritePath = node.forwarder
        """The write path for the selected database."""
        self._wrapper: tuple[Rights, Callable[[bytes], bytes]] | None = None
        """The cache of :meth:`with_rights`."""

    def _run(self, commands: list[Argv], raw: bytes | None, first: Resolution | None) -> None:
        """Execute ``commands`` (at least one), which are the connection's next commands.

        ``raw`` is their RESP encoding, if available. ``first`` is the result of looking up the first command, if it was
        looked up earlier and then had to wait.
        """
        raise NotImplementedError

    def _on_backlog_empty(self) -> None:
        """Choose the connection's next state, now that every command received so far has started."""
        raise NotImplementedError

    def _submit(self, kind: int, request: PendingPipeline) -> None:
        """Start a request, which is a run of consecutive commands that read or write keys.

        ``kind`` is READ or WRITE. Any other requests that this connection has in flight must be of the same kind.
        """
        self._kind = kind
        self._requests.append(request)
        if self.node.account.monitors.clients:
            self.node.account.monitors.submitted(self.client, request.commands)
        self.send(kind, request)

    def send(self, kind: int, request: PendingRequest) -> None:
        """Pass a request to the READ or WRITE path, unless it would escape the restrictions of its user."""
        if self.client.rights is not None and lacks_rights(request):
            request.fail(no_rights_error())
        elif kind == READ:
            self.reader.add(request)
        else:
            self.writer.submit(request)

    def with_rights(self, raw: bytes) -> bytes:
        """Return encoded commands with the current permissions of a restricted user attached to each bare script."""
        rights = self.client.rights
        if rights is None:
            return raw
        if self._wrapper is None or self._wrapper[0] is not rights:
            self._wrapper = rights, script_wrapper(rights, self.node.access.caller_name(self.client))
        return self._wrapper[1](raw)

    def _enable_batching(self) -> None:
        """Allow this client's next input to join a shared batch.

        Do nothing unless the connection is on the fast path and has no request in flight.
        """
        if self.state is FAST and not self._requests:
            client = self.client
            if self._lane is None:
                self._lane = self.reader.lane(client.db, client.proto)
            client.socket_state.lane = self._lane

    def _select_paths(self) -> None:
        """Decide again how this connection's commands are executed, because the client's state may have changed.

        This chooses where reads and writes go (Raft, or the eventually consistent databases), and whether whole
        pipelines may be submitted at once (the fast path) rather than one command at a time.
        """
        client = self.client
        eventual = self.node.eventual
        client.eventual = eventual is not None and client.db in eventual
        if eventual is not None and client.eventual:
            self.reader = self.writer = eventual
        else:
            self._select_raft_paths()
        tracking = None if self.is_tracked_by_proxy else client.tracking
        self.fast_path = (
            client.authenticated
            and client.transaction is None
            and client.reply_on
            and not client.reply_skip
            and not client.in_subscribed_mode
            and not client.script_debug
            and not client.deselected
            and not client.whole_keyspace
            and (tracking is None or (tracking.broadcast and not tracking.no_loop))
            and (self.node.access.up_to_date or (client.eventual and not self.node.access.lacks_users))
            and not (self.redirects and self.node.routing.redirects)
        )
        self._lane = client.socket_state.lane = None

    def refresh_dispatch(self) -> None:
        """Recompute how this connection's commands are routed (:meth:`_select_paths`), without ever raising.

        This is for callers that must not be interrupted, such as the state machine while it applies an ACL change.
        """
        try:
            self._select_paths()
        except Exception as error:  # noqa: BLE001 -- ends this connection only
            self.abandon("connection", error)

    def _select_raft_paths(self) -> None:
        client = self.client
        # What is read between WATCH and EXEC must not be older than the watch. Nor may a cached value be older than
        # the invalidations, which the proxy can get from another member than the value.
        consistency = LINEARIZABLE if client.watches or self.is_tracked_by_proxy else client.consistency
        # The eventual databases also read at the level LOCAL, so the level alone does not identify the path.
        if consistency is not self.reader.consistency or self.reader is self.node.eventual:
            self.reader = self.node.readers.of(consistency)
        self.writer = self.node.forwarder

    # ------------------------------------------------------------ pending requests
    def _muted(self) -> bool:
        """Return whether CLIENT REPLY OFF or SKIP suppresses the next reply. Each call counts as one reply towards a
        SKIP.
        """
        client = self.client
        mute = not client.reply_on or client.reply_skip > 0
        if client.reply_skip:
            client.reply_skip -= 1
            self._select_paths()
        return mute

    def completed(self, request: PendingPipeline) -> None:
        """Handle a completed request: send every reply that is now next in order."""
        requests = self._requests
        if self._held is not None:
            self._held.completed()
            return
        if requests[0] is not request:
            return
        while requests:
            reply = requests[0].reply
            if reply is None:
                return
            if not requests.popleft().mute and self.state is not CLOSED:
                self.node.metrics.bytes_out += len(reply)
                self._send(reply)
        if self.state is WAITING:
            self._run_backlog()
        if not self.reading and self.state is not CLOSED and len(requests) + len(self._backlog) < MAX_PENDING // 2:
            self.set_reading(True)
        if not requests:
            self._enable_batching()

    def hold_replies(self) -> None:
        """Send no replies and start no requests until the refusals among the replies have been resolved."""
        if self._held is None and self.node.redirector.applies:
            reads = self._kind == READ
            submit = self.reader.add if reads else self.writer.submit
            self._held = HeldReplies(self, self._requests, submit, self._release_replies, reads=reads)
            self._kind = _HELD

    def _release_replies(self) -> None:
        self._held = None
        self.completed(self._requests[0])

    def set_reading(self, enabled: bool) -> None:
        """Resume or pause reading from the socket."""
        self.reading = enabled
        if self.client.socket_state.socket >= 0:
            self.node.batch_reader.set_reading(self.client.socket_state.socket, enabled)
        elif enabled:
            self.transport.resume_reading()
        else:
            self.transport.pause_reading()

    def finish_reply(self, rest: bytes) -> None:
        """Finish replying to a command that ran in a batch with other clients' commands.

        Send ``rest``, the part of the reply not yet written to the socket. Then process any input that arrived while
        the command ran.
        """
        self.client.socket_state.input_pending = False
        try:
            if rest and self.state is not CLOSED:
                self._send(rest)
            if self.state is BATCHED:
                self._continue()
            self._enable_batching()
        except Exception as error:  # noqa: BLE001 -- the caller replies to other clients next
            self.abandon("reply", error)

    # ------------------------------------------------------------ states
    @property
    def is_half_closed(self) -> bool:
        """Whether the client has half-closed the connection. Outstanding replies are still sent."""
        return self._half_closed

    def has_pending_replies(self) -> bool:
        """Return whether the client has a command that has not been replied to yet."""
        return bool(
            self.state in (WAITING, SUSPENDED) or self._requests or self._backlog or self.client.socket_state.in_flight
        )

    def _enter(self, state: ConnectionState) -> None:
        """Change the state, unless the connection has closed meanwhile."""
        if self.state is not CLOSED:
            self.state = state

    def _wait_for_batch(self) -> None:
        """Pause this client's input until its current command has been answered. That command is running in a batch
        with other clients' commands.
        """
        self.client.socket_state.input_pending = True
        self._enter(BATCHED)

    def take_back(self, commands: list[Argv], since: float) -> None:
        """Queue the rest of this client's row, which its pop batch did not run, to start after the row's replies."""
        self.pops_at_once, self.tried_since = False, since
        self._backlog.appendleft((commands, None, None))
        self._wait_for_batch()

    def _hold(self, commands: list[Argv], raw: bytes | None, first: Resolution | None) -> None:
        """Put ``commands`` back at the front of the connection's queue, because they cannot start yet. The connection
        then waits until :meth:`retry` is called.
        """
        self._backlog.appendleft((commands, raw, first))
        self._enter(WAITING)

    def retry(self) -> None:
        """Try again to start the commands that had to wait. Do nothing if the connection is no longer waiting."""
        self._continue_from(WAITING)

    def suspend(self) -> None:
        """Start no more of this connection's commands until :meth:`resume` is called, after the current command has
        replied.
        """
        self._enter(SUSPENDED)

    def resume(self) -> None:
        """Continue after the command that suspended the connection has replied."""
        self._continue_from(SUSPENDED)

    def _continue_from(self, state: ConnectionState) -> None:
        if self.state is state:
            try:
                self._continue()
            except Exception as error:  # noqa: BLE001 -- the caller resumes other clients next
                self.abandon("connection", error)

    def _continue(self) -> None:
        self._run_backlog()
        if not self.reading and self.state in IDLE_STATES and not self._requests:
            self.set_reading(True)

    def _run_backlog(self) -> None:
        """Start the queued commands in order, until none is left or the connection leaves the RUNNING state, for
        example because a command has to wait.

        On a shard with locks, only the writes that start in one call may be in flight together. They share a log entry,
        so that no lock can refuse one of them and be released before the next.
        """
        self.state = RUNNING
        if self._in_backlog_loop:  # a command replied before it returned, and the rest of its pipeline comes first
            return
        self._in_backlog_loop = True
        backlog, room = self._backlog, 0 if self._requests else JOINT_BYTES_MAX
        while backlog and self.state is RUNNING:
            if (self._requests or len(backlog) > 1) and self.node.machine.transactions.locks.are_in_use:
                commands = backlog[0][0]
                room -= COMMAND_BYTES * len(commands) + sum(map(len, chain.from_iterable(commands)))
                if room < 0 and self._requests and self._kind != READ:
                    self.state = WAITING
                    break
            commands, raw, first = backlog.popleft()
            self._run(commands, raw, first)
        self._in_backlog_loop = False
        if self.state is RUNNING:
            self._on_backlog_empty()

    def defer_reply(
        self, resolved: ResolvedCommand, convert: Callable[[Any], Reply]
    ) -> Callable[[Any, RaftKVError | None], None]:
        """Suspend the connection for a command that replies later, and return the command's completion callback.

        The callback sends ``convert(result)`` or the error as the reply, and then resumes the connection.
        """
        started = self.node.clock.monotonic()
        self.suspend()

        def done(result: Any, error: RaftKVError | None) -> None:
            if error is None and isinstance(result, RaftKVError):
                error = result
            if not self.client.closing or self.node.clients.get(self.client.id) is not None:
                try:
                    self.finish(resolved, started, error if error is not None else convert(result))
                except Exception as failure:  # noqa: BLE001 -- the caller replies to other clients next
                    self.abandon("reply", failure)
                self.resume()

        return done

    # ------------------------------------------------------------ one command
    def finish(self, resolved: ResolvedCommand, started: float, value: Reply) -> None:
        """Complete a command that was dispatched individually rather than in a batch: record its statistics and send
        its reply.
        """
        self.node.account.record_command(resolved, started, value, self.client)
        if not self.fast_path:
            self.confirm_if_muted(resolved.command, value)
        self.reply(value)
        self.refresh_dispatch()
        if self.client.closing:  # QUIT, CLIENT KILL of itself, or an internal error
            self.close()

    def confirm_if_muted(self, command: Command, value: Reply) -> None:
        """Send subscription confirmations that CLIENT REPLY would suppress. Redis treats them as pushes, not replies."""
        client = self.client
        if (not client.reply_on or client.reply_skip) and command.name.endswith("SUBSCRIBE") and type(value) is Raw:
            self.write(value)

    def command_failed(self, error: Exception) -> UnknownOutcomeError:
        """Return the "unknown outcome" error reply for a command whose handler raised an unexpected exception. Also
        mark the connection to be closed after that reply.
        """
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
        if exceeds((value,), self.max_reply_bytes):
            self._disconnect_over_limit(payload_bytes(value))
        else:
            self.write(encode(value, self.client.proto))


class PendingPipeline(HeldRequest):
    """A pending request for the commands of one pipeline.

    Commands that are not parsed have passed only the scan, which admits scripts. They get their user's rights here.
    """

    __slots__ = ("_connection", "client", "mute")

    def __init__(
        self,
        connection: ReplySequencer,
        commands: list[Argv] | None,
        count: int,
        raw: bytes | None,
        counts: dict[bytes, int] | None,
        *,
        mute: bool,
    ) -> None:
        # Hot path: set the base class fields directly to save a call.
        self.parsed = commands
        self.count = count
        self.client = client = connection.client
        self.raw = connection.with_rights(raw) if client.rights is not None and commands is None and raw else raw
        self.database = client.db
        self.counts = counts
        self.mute = mute
        self.reply = None
        self._connection = connection

    @property
    def proto(self) -> int:
        return self._connection.client.proto

    @property
    def max_reply_bytes(self) -> int:
        return self._connection.max_reply_bytes

    def successors(self) -> Iterable[PendingRequest]:
        return islice(dropwhile(lambda request: request is not self, self._connection._requests), 1, None)

    @property
    def is_first(self) -> bool:
        return self._connection._requests[0] is self

    def complete(self, results: RowResults) -> None:
        (result,) = results
        if type(result) is bytes:
            self._deliver(result)
            return
        if result.errors and has_refusal(result):
            self._connection.hold_replies()
            result = result._replace(errors=[item for item in result.errors if slot_of_result(item[1]) is None])
        self._deliver(self._connection.check_replies(result))

    def _deliver(self, replies: bytes) -> None:
        self.reply = replies
        try:
            self._connection.completed(self)
        except Exception as error:  # noqa: BLE001 -- the caller replies to other clients next
            self._connection.abandon("reply", error)


class PendingResolvedPipeline(PendingPipeline):
    """Pipelined commands in flight outside the fast path. ``first`` keeps the result of looking up the first command in
    the command table.
    """

    __slots__ = ("first",)

    first: ResolvedCommand

    def __init__(
        self,
        connection: ReplySequencer,
        first: ResolvedCommand,
        commands: list[Argv],
        raw: bytes | None,
        counts: dict[bytes, int] | None,
        *,
        mute: bool,
    ) -> None:
        super().__init__(connection, commands, len(commands), raw, counts, mute=mute)
        self.first = first


class PendingTrackedRead(PendingResolvedPipeline):
    """One read from a client with CLIENT TRACKING on. Such a client's reads are never batched."""

    __slots__ = ()

    def complete(self, results: RowResults) -> None:
        try:
            track_reads(self._connection, (self.first,))
        except Exception as error:  # noqa: BLE001 -- the client must not cache a key that is not tracked
            self._connection.abandon("reply", error)
        super().complete(results)


def track_reads(connection: ReplySequencer, commands: Iterable[ResolvedCommand], *, local: bool = True) -> None:
    """Register the keys that ``commands`` have just read for CLIENT TRACKING, so that the client is notified when they
    change.

    ``local`` is true if the keys were read from this node's state rather than on another node.
    """
    client, tracking = connection.client, connection.node.tracking
    keys: list[bytes] = []
    for resolved in commands:
        argv = unwrap_script(resolved.argv)
        command = resolved.command if argv is resolved.argv else lookup(argv)  # the client sent RAFT.AS itself
        if not command.write:
            keys += command.keys_of(argv)
    (tracking.read if local and not client.eventual else tracking.read_elsewhere)(client, keys)
