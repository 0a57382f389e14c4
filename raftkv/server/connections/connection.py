"""A client connection: takes input from its socket, and decides when commands may start.

A connection has a *dispatcher*, which admits and routes commands, and a *reply queue*, which holds the requests in flight.
Connections on different ports and tunnels differ only in their dispatchers.

Commands start in the order in which they were sent. Those that must wait for the requests in flight go into the backlog.
A command that replies later (WAIT, EXEC, ...) suspends the connection until it does.
:mod:`raftkv.server.connections.state` lists the states and their transitions.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import chain
from typing import Any, Final, Protocol, TypeAlias, cast

from raftkv.commands.registry import Argv, Command
from raftkv.errors import CommandError, RaftKVError, UnknownOutcomeError
from raftkv.fast.plain import READ, WRITE, Lane, ScannedGroup
from raftkv.machine.results import EncodedReplies
from raftkv.protocol.encoder import encode
from raftkv.protocol.parser import OBJECT_BYTES, RequestParser
from raftkv.protocol.replies import Raw, Reply
from raftkv.protocol.sizes import exceeds, payload_bytes
from raftkv.protocol.slots import SlotOf
from raftkv.server.blocking import Recipient
from raftkv.server.client_state import SMALL_BYTES, SOCKET_BYTES, Client, PendingRequest, ResolvedCommand
from raftkv.server.connections.admission import attach_rights
from raftkv.server.connections.cached_reads import CachedReads
from raftkv.server.connections.held_replies import HeldReplies
from raftkv.server.connections.host import ConnectionHost, ReadPath, WritePath
from raftkv.server.connections.listener import limits_of
from raftkv.server.connections.pipelined_groups import PipelinedGroup
from raftkv.server.connections.relayed import Relay
from raftkv.server.connections.reply_queue import PendingPipeline, ReplyQueue
from raftkv.server.connections.reply_writer import BrokenTransport, ReplyWriter, address_of
from raftkv.server.connections.state import (
    BATCHED,
    CLOSED,
    FAST,
    IDLE_STATES,
    READY,
    RUNNING,
    SUSPENDED,
    WAITING,
    ConnectionState,
)
from raftkv.server.context import ServerContext
from raftkv.server.telemetry import Where, contain, containment
from raftkv.server.tls import certified_user
from raftkv.store.slots import key_slot

MAX_PENDING: Final = 64
"""Maximum pending requests plus backlog chunks per connection. Reading pauses here and resumes below half."""
JOINT_BYTES_MAX: Final = 256 * 1024
COMMAND_BYTES: Final = 100
"""How much input may share one log entry on a shard with locks, and what each command counts besides its arguments."""
JOINT_COMMANDS_MAX: Final = 2048
"""The same limit in commands, for input that arrives at once. Those on a locked slot all take the slow path in apply."""
BLOCKED_COPIES: Final = 4
"""A node keeps its client's blocked command, and the replicated ones of all members, of which there are usually three."""
PENDING: Final = object()
"""Returned in place of a reply when a callback will reply later."""
Resolution: TypeAlias = ResolvedCommand | CommandError
"""The result of looking up a command."""


class Dispatching(Protocol):
    """What a connection needs from its :class:`raftkv.server.connections.dispatcher.Dispatcher`."""

    def select_paths(self) -> None: ...
    def commands_in(self, data: bytes) -> bytes: ...
    def run_scanned(self, data: bytes) -> bool: ...
    def run(self, commands: list[Argv], raw: bytes | None, first: Resolution | None) -> None: ...
    def send(self, kind: int, request: PendingRequest) -> None: ...
    def finish(self, resolved: ResolvedCommand, started: float, value: Reply) -> None: ...
    def on_closed(self) -> None: ...


class Connection(asyncio.Protocol):
    """One accepted socket or tunnel."""

    __slots__ = (
        "_auth_limits",
        "_backlog",
        "_chunk_bytes",
        "_in_backlog_loop",
        "_lane",
        "_new_dispatcher",
        "_previous",
        "_settings",
        "_unread",
        "cached_reads",
        "client",
        "context",
        "dispatcher",
        "fast_path",
        "is_half_closed",
        "is_tracked_by_proxy",
        "node",
        "output",
        "parser",
        "pop_lock",
        "pop_recipient",
        "pops_at_once",
        "reader",
        "reading",
        "redirects",
        "relay",
        "replies",
        "shares_batches",
        "state",
        "task",
        "transport",
        "tried_since",
        "writer",
    )

    transport: asyncio.Transport
    client: Client
    context: ServerContext
    dispatcher: Dispatching

    def __init__(
        self,
        node: ConnectionHost,
        dispatcher: Callable[[Connection], Dispatching],
        previous: Client | None = None,
        relay: Relay | None = None,
    ) -> None:
        """``previous`` holds the handshake state of a client that connected while the node was recovering."""
        self.node, self.relay = node, relay
        self._new_dispatcher, self._previous = dispatcher, previous
        self.state: ConnectionState = READY
        self.output = ReplyWriter(node, partial(self.enter, CLOSED), self._charge)
        self.replies = ReplyQueue(self.output, self._on_replied, self._hold_replies)
        self.parser = RequestParser(limits_of(node.settings))
        self._settings = node.settings
        """The settings from which the parser and transport limits were last taken."""
        self._auth_limits = True
        """Whether the parser applies the stricter limits for unauthenticated clients."""
        self._unread = bytearray()
        """Input that waits for the writes in flight (:meth:`_run_backlog`), and can then still take the fast path."""
        self._backlog: deque[tuple[list[Argv], bytes | None, Resolution | None, int]] = deque()
        """The parsed pipelines that have not started, each as the arguments of :meth:`Dispatching.run` and its memory."""
        self._chunk_bytes = 0
        """The memory of the pipeline that last left the backlog. What is put back of it counts as much."""
        self._in_backlog_loop = False
        """Whether :meth:`_run_backlog` is on the call stack."""
        self.is_half_closed = False
        """Whether the client has half-closed the connection. Outstanding replies are still sent."""
        self.reading = True
        self.task: asyncio.Task[None] | None = None
        """The task that awaits the reply to an asynchronous server command."""
        self._lane: Lane | None = None
        """The cached key for joining shared batches, used while nothing is in flight."""
        # The dispatcher sets the rest.
        self.redirects = relay is None
        """False if the client cannot follow an address. Its commands are then always forwarded within the shard, and
        MOVED names the other shard by number.
        """
        self.shares_batches = True
        """Whether input that takes the fast path may share a batch with that of other clients."""
        self.fast_path = True
        """Whether this client's pipelines may take the fast path."""
        self.is_tracked_by_proxy = False
        """Whether the proxy serves this client's CLIENT TRACKING, in place of the node's own table."""
        self.cached_reads: CachedReads | None = None
        """The commands of a tracking client's EXEC or blocking command in flight."""
        self.pop_recipient, self.pop_lock = Recipient.CLIENT, b""
        self.pops_at_once: bool | None = None
        """Whether the last blocking command did not have to wait, so that the next may join a pop batch. None before the first."""
        self.tried_since: float | None = None
        """When the next command to start joined the pop batch that has given it back, if one has."""
        self.reader: ReadPath = node.readers.linearizable
        """The read path for the selected database and consistency level."""
        self.writer: WritePath = node.forwarder
        """The write path for the selected database."""

    @property
    def database(self) -> int:
        return self.client.db

    @property
    def slot_of(self) -> SlotOf:
        """The function that returns the slot of a key in the selected database."""
        return key_slot if self.client.eventual else self.node.machine.keyspace.placement[self.client.db]

    # ------------------------------------------------------------ asyncio
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = self.output.transport = cast("asyncio.Transport", transport)
        with contain("connection", self.transport.abort):
            self._accept()

    def _accept(self) -> None:
        node, transport = self.node, self.transport
        self.transport.set_write_buffer_limits(high=node.settings.client_output_buffer_limit)
        now, (address, user) = node.clock.monotonic(), self._identity()
        self.client = self.output.client = Client(
            id=node.clients.next_id() if self._previous is None else self._previous.id,
            address=address,
            local_address=address_of(transport.get_extra_info("sockname")),
            created=now,
            close=self.close,
            write=self.output.write,
            push=self.output.push,
            withhold_output=self._withhold_output,
            buffers=self._buffers,
            has_pending_replies=self.has_pending_replies,
            refresh_dispatch=self.refresh_dispatch,
            certificate_user=user,
            recipient=self,
            is_relayed=self.relay is not None,
            is_transient=self.relay is not None,
        )
        self.dispatcher = self._new_dispatcher(self)
        self.client.socket_state.last_interaction = now
        node.access.init_client(self.client)
        if self._previous is not None:
            self.client.copy_handshake(self._previous)
        self.context = ServerContext(node, self.client)
        if node.clients.count >= node.clients_max:
            node.clients.reject()
            self.output.write(b"-ERR max number of clients reached\r\n")
            self.transport.close()
            return
        if not node.access.refresh_client(self.client):
            self.close()
            return
        node.clients.add(self.client)
        if self.client.authenticated:  # nothing has been parsed, so there is nothing to parse again
            self.parser.limits, self._auth_limits = limits_of(self._settings, unauthenticated=False), False
        self.select_paths()
        if transport.get_extra_info("socket") is not None:
            asyncio.get_running_loop().call_soon(node.batch_reader.add, self)  # once the transport has begun to read

    def _identity(self) -> tuple[str, str]:
        """Return the client's address, and the user that the transport has authenticated, if any."""
        if self.relay is not None:
            return self.relay.address, self.relay.user
        transport = self.transport
        return address_of(transport.get_extra_info("peername")), certified_user(self.node.settings, transport) or ""

    def data_received(self, data: bytes) -> None:
        socket_state = self.client.socket_state
        socket_state.lane = None
        try:
            if not (data := self.dispatcher.commands_in(data)):
                return
            self.node.metrics.bytes_in += len(data)
            if socket_state.in_flight:
                self.wait_for_batch()
            if self.replies and self._keep_unread(data):
                return
            self._start(data)
            if len(data) > SMALL_BYTES and self._is_above_share():
                self._set_reading(False)
            if not self.replies:
                self._enable_batching()
        except Exception as error:  # noqa: BLE001 -- the caller reads other clients next
            self.abandon("connection", error)

    def eof_received(self) -> bool:
        """Handle a half-close: reply to the commands already sent (``printf ... | nc``), then close.

        A half-close looks the same as a client that has gone away, so no command may block afterwards. A client that is
        already blocked, for example in WAIT or WAITAOF, is disconnected. Such commands that have not started yet reply
        immediately.
        """
        client = self.client
        if client.socket_state.in_flight:
            self.wait_for_batch()
        if client.blocked or not self.has_pending_replies():
            return False
        self.is_half_closed = True
        self.context.may_block = False
        if self.state in IDLE_STATES:
            self.state = WAITING
        return True

    def pause_writing(self) -> None:
        """Disconnect the client. asyncio calls this when the write buffer exceeds the limit."""
        if (size := self.transport.get_write_buffer_size()) >= self.output.limit_floor:
            self.output.disconnect_over_limit(size)

    @contain("connection")
    def connection_lost(self, error: Exception | None) -> None:
        client = self.client
        self.output.is_broken = error is not None
        self.node.batch_reader.remove(client.socket_state)
        if error is not None and self._may_finish_input():
            self.transport = self.output.transport = BrokenTransport(partial(self.connection_lost, error))
            return
        self.output.mark_closed()
        self.node.clients.memory.release(self)
        # The connection is part of reference cycles, and a node rarely runs the GC.
        self._backlog.clear()
        self._unread.clear()
        self.parser.discard()
        client.transaction = None
        if self.task is not None:
            self.task.cancel()
        client.run_close_cleanups()
        self.dispatcher.on_closed()
        client.blocked_command = None

    def _may_finish_input(self) -> bool:
        """Treat a reset like a half-close, and return whether commands are left. Redis too runs all that it has read, so a
        client need not wait for its replies. Another node resends its commands instead.
        """
        is_first_time = not isinstance(self.transport, BrokenTransport)
        is_plain = self.relay is None and self.client.blocked_command is None
        return is_first_time and is_plain and self.state is not CLOSED and self.eof_received()

    def close(self) -> None:
        self.output.close()

    def abandon(self, where: Where, error: Exception) -> None:
        self.output.abandon(where, error)

    # ------------------------------------------------------------ input
    def _start(self, data: bytes) -> None:
        """Start the commands in ``data`` as they are, or else parse them and queue those that are now complete."""
        state, parser, socket_state = self.state, self.parser, self.client.socket_state
        is_deep = len(data) > SMALL_BYTES and self._is_too_deep(data)
        if state is FAST and not is_deep and self.dispatcher.run_scanned(data):
            socket_state.last_interaction = self.node.now
        elif state is not CLOSED:
            size = min(parser.buffered, parser.held_bytes) + len(data) if parser.buffered else len(data)
            if commands := parser.feed(data):
                socket_state.commands += len(commands)
                socket_state.last_interaction = self.node.now
                size += OBJECT_BYTES * (len(commands) + sum(map(len, commands))) - parser.buffered
                starts = range(0, len(commands), JOINT_COMMANDS_MAX if is_deep else len(commands))
                raw = data if parser.aligned and len(starts) == 1 else None
                self._backlog += [(commands[at : at + starts.step], raw, None, size // len(starts)) for at in starts]
            if state in IDLE_STATES:
                self._run_backlog()
            client = self.client
            is_holding = client.transaction or client.blocked_command or client.watch_bytes > SMALL_BYTES
            if parser.buffered or self._backlog or is_holding:
                self._charge()
        if parser.error is not None or len(self.replies) + len(self._backlog) >= MAX_PENDING:
            self._set_reading(False)

    @property
    def _joint_bytes(self) -> int:
        """How much input may be in flight if the writes must share a log entry (:meth:`_run_backlog`), or else 0."""
        if self.client.assumes_unsharded:
            return self._settings.max_batch_bytes
        return JOINT_BYTES_MAX if self.node.machine.transactions.locks.are_in_use else 0

    def _is_too_deep(self, data: bytes) -> bool:
        """Return whether input must start in parts. A proxy's pipeline stays whole, as it stops at the first refusal."""
        is_divisible = self._joint_bytes > 0 and self.relay is None and not self.client.standalone
        return is_divisible and data.count(b"\n*") > JOINT_COMMANDS_MAX

    def _keep_unread(self, data: bytes) -> bool:
        """Put input aside if it must wait for the requests in flight, and return whether it must."""
        has_writes = self.state in IDLE_STATES and self.replies.kind != READ
        if not (self._unread or (has_writes and self._joint_bytes)):
            return False
        self._unread += data
        self.enter(WAITING)
        self._charge()
        if len(self._unread) >= self._joint_bytes:
            self._set_reading(False)
        return True

    def _run_backlog(self) -> None:
        """Start the queued commands in order, until none is left or the connection leaves the RUNNING state, for
        example because a command has to wait.

        On a shard with locks, only the writes that start in one call may be in flight together. They share a log entry,
        so that no lock can refuse one of them and be released before the next. The same holds after RAFT.KEYSPACE
        UNSHARDED, so that no write is on its way when an earlier one fails.
        """
        self.state = RUNNING
        if self._in_backlog_loop:  # a command replied before it returned, and the rest of its pipeline comes first
            return
        self._in_backlog_loop = True
        backlog, room = self._backlog, 0 if self.replies else self._joint_bytes
        while backlog and self.state is RUNNING:
            if (self.replies or len(backlog) > 1) and self._joint_bytes:
                commands = backlog[0][0]
                room -= COMMAND_BYTES * len(commands) + sum(map(len, chain.from_iterable(commands)))
                if room < 0 and self.replies and self.replies.kind != READ:
                    self.state = WAITING
                    break
            commands, raw, first, self._chunk_bytes = backlog.popleft()
            self.dispatcher.run(commands, raw, first)
        self._in_backlog_loop = False
        if self.state is RUNNING:
            self._on_backlog_empty()

    def _on_backlog_empty(self) -> None:
        """Choose the connection's next state, now that every parsed command has started."""
        parser, client = self.parser, self.client
        # The fast path neither shows the proxy the keys to track, nor waits for the client's messages to arrive.
        needs_parsing = self.is_tracked_by_proxy or (client.has_direct_messages and not client.eventual)
        idle = FAST if self.fast_path and not (needs_parsing or parser.buffered) else READY
        if self._unread and not self.replies:
            data, self._unread, self.state = bytes(self._unread), bytearray(), idle
            self._start(data)
            if self.state in IDLE_STATES:
                self._on_backlog_empty()
        elif parser.error is None and not (self.is_half_closed or self._unread):
            self.state = idle
        elif self.replies:  # send the pending replies before closing
            self.state = WAITING
        else:
            if parser.error is not None:
                self.node.metrics.protocol_errors += 1
                self.output.write(encode(parser.error, 2))
            self.close()

    def _set_reading(self, enabled: bool) -> None:
        """Resume or pause reading from the socket."""
        if enabled is self.reading or self.state is CLOSED:
            return
        self.reading = enabled
        if self.client.socket_state.socket >= 0:
            self.node.batch_reader.set_reading(self.client.socket_state.socket, enabled)
        elif enabled:
            self.transport.resume_reading()
        else:
            self.transport.pause_reading()

    def _buffers(self) -> tuple[int, int]:
        return self.parser.buffered + len(self._unread), self.transport.get_write_buffer_size()

    # ------------------------------------------------------------ maxmemory_clients
    @property
    def address(self) -> str:
        return self.client.address

    @property
    def is_evictable(self) -> bool:
        """Other nodes and Redis replicas are exempt. A connection that is closing is not, as it may never drain."""
        if self.relay is not None and (self.relay.stream is not None or not self.transport.get_write_buffer_size()):
            return False  # a relay within the process passes its replies on, and they count for their own clients
        return not (self.client.no_evict or self.client.replica is not None or self.output.is_evicted)

    @property
    def is_listening(self) -> bool:
        return not (self.is_half_closed or self.output.is_closed)

    @property
    def has_lost_output(self) -> bool:
        return self.output.is_broken or self.output.is_evicted or self.output.is_over_limit

    def unsent_bytes(self) -> int:
        return self.transport.get_write_buffer_size()

    def held_bytes(self) -> int:
        client = self.client
        queued = client.transaction_bytes + OBJECT_BYTES * client.transaction_objects if client.transaction else 0
        if client.blocked_command is not None:
            queued += BLOCKED_COPIES * sum(map(len, client.blocked_command))
        return self.parser.held_bytes + self._waiting_bytes() + queued + client.watch_bytes + self.output.held_bytes()

    def evict(self) -> None:
        self.output.evict()

    def _charge(self, more: int = 0) -> None:
        if not self.output.is_closed:
            size = self.held_bytes()
            # The reply to a write must not get its client evicted if it can leave at once.
            may_leave = 0 < more <= SOCKET_BYTES and (self.replies.kind == WRITE or self.state is SUSPENDED)
            self.node.clients.memory.charge(self, size if may_leave and not self.unsent_bytes() else size + more)

    def _waiting_bytes(self) -> int:
        return len(self._unread) + (sum([chunk[3] for chunk in self._backlog]) if self._backlog else 0)

    def _is_above_share(self) -> bool:
        """Return whether the unanswered commands exceed this client's share of the limit, so that reading should pause.

        That is safe only while the node owes a reply by itself. A blocked client may have to finish sending before it
        can do what unblocks it.
        """
        client, clients = self.client, self.node.clients
        is_running = self.state is SUSPENDED and self.task is None and client.blocked_command is None
        if not (self.replies or client.socket_state.in_flight or is_running):
            return False
        size = self._waiting_bytes() + sum([len(request.raw or b"") for request in self.replies])
        return size * clients.count > clients.memory.limit / 2  # the other half is for the read that exceeds the share

    def _resume_reading(self) -> None:
        if len(self.replies) + len(self._backlog) < MAX_PENDING // 2 and not self._is_above_share():
            self._set_reading(True)

    # ------------------------------------------------------------ states
    def has_pending_replies(self) -> bool:
        """Return whether the client has a command that has not been replied to yet."""
        in_flight = self.replies or self.output.withheld or self.client.socket_state.in_flight
        return bool(self.state in (WAITING, SUSPENDED) or self._backlog or in_flight)

    def enter(self, state: ConnectionState) -> None:
        """Change the state, unless the connection has closed meanwhile."""
        if self.state is not CLOSED:
            self.state = state

    def put_back(self, commands: list[Argv], raw: bytes | None = None, first: Resolution | None = None) -> None:
        """Make ``commands`` the next to start."""
        self._backlog.appendleft((commands, raw, first, self._chunk_bytes))

    def hold(self, commands: list[Argv], raw: bytes | None, first: Resolution | None) -> None:
        """Put back ``commands``, which cannot start until the replies in flight are sent or :meth:`retry` is called."""
        self.put_back(commands, raw, first)
        self.enter(WAITING)

    def retry(self) -> None:
        """Try again to start the commands that had to wait. Do nothing if the connection is no longer waiting."""
        self._continue_from(WAITING)

    def suspend(self) -> None:
        """Start no more of this connection's commands until :meth:`resume` is called, after the current command has
        replied.
        """
        self.enter(SUSPENDED)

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
        if not self.reading:
            self._resume_reading()

    # ------------------------------------------------------------ replies
    def _on_replied(self) -> None:
        """Continue after the last request in flight has replied."""
        if self.state is WAITING:
            self._run_backlog()
        if not self.reading:
            self._resume_reading()
        self._enable_batching()

    def _withhold_output(self) -> Callable[[], None]:
        part, self.fast_path = self.output.withhold(), False

        def release() -> None:
            with contain("reply", self.close):
                self.output.release(part)
                self.select_paths()
                if self.state is WAITING:
                    asyncio.get_running_loop().call_soon(self.retry)

        return release

    def _hold_replies(self, refusal: object) -> None:
        if self.replies.held is None and self.node.redirector.refused_slot(refusal) is not None:
            HeldReplies(self)

    def reply(self, value: Reply) -> None:
        """Send the reply to a slow-path command, unless CLIENT REPLY suppresses it."""
        if isinstance(value, RaftKVError):
            self.node.metrics.error(value.code)
            self.client.note_error(value)
        if self.is_next_muted():
            return
        if exceeds((value,), self.output.max_reply_bytes):
            self.output.disconnect_over_limit(payload_bytes(value))
        else:
            self.output.write(encode(value, self.client.proto))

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
                    self.dispatcher.finish(resolved, started, error if error is not None else convert(result))
                except Exception as failure:  # noqa: BLE001 -- the caller replies to other clients next
                    self.abandon("reply", failure)
                self.resume()

        return done

    def is_next_muted(self) -> bool:
        """Return whether CLIENT REPLY OFF or SKIP suppresses the next reply. Each call counts as one reply towards a
        SKIP.
        """
        client = self.client
        mute = not client.reply_on or client.reply_skip > 0
        if client.reply_skip:
            client.reply_skip -= 1
            self.select_paths()
        return mute

    def confirm_if_muted(self, command: Command, value: Reply) -> None:
        """Send subscription confirmations that CLIENT REPLY would suppress. Redis treats them as pushes, not replies."""
        client = self.client
        if (not client.reply_on or client.reply_skip) and command.name.endswith("SUBSCRIBE") and type(value) is Raw:
            self.output.write(value)

    def command_failed(self, error: Exception) -> UnknownOutcomeError:
        """Return the "unknown outcome" error reply for a command whose handler raised an unexpected exception. Also
        mark the connection to be closed after that reply.
        """
        containment.handle("command", error)
        self.client.closing = True
        return UnknownOutcomeError(
            "internal error: the command may have taken effect. This is a bug in raftkv; see the server log"
        )

    # ------------------------------------------------------------ shared batches
    def _enable_batching(self) -> None:
        """Allow this client's next input to join a shared batch.

        Do nothing unless the connection is on the fast path and has no request in flight.
        """
        if self.state is FAST and not self.replies and self.shares_batches:
            client = self.client
            if self._lane is None:
                self._lane = self.reader.lane(client.db, client.proto)
            client.socket_state.lane = self._lane

    def wait_for_batch(self) -> None:
        """Pause this client's input until its current command has been answered. That command is running in a batch
        with other clients' commands.
        """
        self.client.socket_state.input_pending = True
        self.enter(BATCHED)

    def row_with_rights(self, row: bytes) -> bytes:
        """Attach the rights of a restricted user to the scripts in a row, for :func:`raftkv.fast.read_sockets`."""
        wrapped = attach_rights(self.node, self.client, row)
        self.node.metrics.bytes_in -= len(wrapped) - len(row)  # the batch counts the row as received
        return wrapped

    def check_replies(self, result: EncodedReplies) -> bytes:
        return self.output.check_replies(result)

    def finish_reply(self, rest: bytes) -> None:
        """Finish replying to a command that ran in a batch with other clients' commands.

        Send ``rest``, the part of the reply not yet written to the socket. Then process any input that arrived while
        the command ran.
        """
        self.client.socket_state.input_pending = False
        try:
            if rest and self.state is not CLOSED:
                self.output.send(rest)
            elif not self.client.socket_state.drained:  # TLS has passed the rest to the transport
                self._charge()
            if self.state is BATCHED:
                self._continue()
            self._enable_batching()
        except Exception as error:  # noqa: BLE001 -- the caller replies to other clients next
            self.abandon("reply", error)

    def take_back(self, commands: list[Argv], since: float) -> None:
        """Queue the rest of this client's row, which its pop batch did not run, to start after the row's replies."""
        self.pops_at_once, self.tried_since = False, since
        self.put_back(commands)
        self.wait_for_batch()

    def leave_batch(self, scanned: ScannedGroup, started: float) -> PipelinedGroup:
        """Take over this client's session request from its batch, and return it as a request of its own."""
        self._adopt(WRITE, request := PipelinedGroup(self.replies, scanned, started))
        return request

    def take_row(self, row: PendingRequest, kind: int) -> PendingPipeline:
        """Take over this client's row from its batch, and return it as a request of its own."""
        self._adopt(kind, request := PendingPipeline(self.replies, row.parsed, row.count, row.raw, None))
        return request

    def _adopt(self, kind: int, request: PendingPipeline) -> None:
        socket_state = self.client.socket_state
        socket_state.in_flight = socket_state.input_pending = False
        socket_state.lane = None
        if self.state is BATCHED:
            self.state = WAITING
        self.replies.kind = kind
        self.replies.append(request)

    # ------------------------------------------------------------ SELECT, AUTH, CONFIG SET
    def select_paths(self) -> None:
        """Decide again how commands are read and where they go, because the client's state may have changed."""
        self.dispatcher.select_paths()
        self._lane = self.client.socket_state.lane = None
        if self._settings is not self.node.settings:
            self._update_limits()
        if self._auth_limits is self.client.authenticated:
            self._switch_auth_limits()
        if self.state in IDLE_STATES:
            self._on_backlog_empty()

    def refresh_dispatch(self) -> None:
        """Call :meth:`select_paths` without ever raising.

        This is for callers that must not be interrupted, such as the state machine while it applies an ACL change.
        """
        try:
            self.select_paths()
        except Exception as error:  # noqa: BLE001 -- ends this connection only
            self.abandon("connection", error)

    def _update_limits(self) -> None:
        self._settings = settings = self.node.settings
        self.parser.limits = limits_of(settings, unauthenticated=self.parser.limits.unauthenticated)
        if not self.transport.is_closing():
            self.transport.set_write_buffer_limits(high=settings.client_output_buffer_limit)

    def _switch_auth_limits(self) -> None:
        """Switch between the strict input size limits for unauthenticated clients and the normal limits, after AUTH or
        RESET.

        Input that followed AUTH in the same packet may have exceeded the strict limits, so it is parsed again. Input
        that followed RESET in the same packet has already been parsed under the normal limits.
        """
        self._auth_limits = not self.client.authenticated
        if self._auth_limits:
            self.parser.unauthenticated()
            return
        was_stopped = self.parser.error is not None
        self.parser.authenticated()
        held_back = self.parser.feed(b"")
        if held_back:
            self._backlog.append((held_back, None, None, self._chunk_bytes))
        if was_stopped and self.parser.error is None:
            self._set_reading(True)  # reading stopped while a slow password was checked
