"""A client connection: parses input and dispatches commands.

On the fast path a whole pipeline becomes one request. It is either all reads, or data commands that include a write. In
the second case the reads go through the log too, so that a mixed pipeline costs one round trip. Everything else takes
the slow path, one command at a time: server commands, transactions, and clients in a special state (not authenticated,
replies switched off). :mod:`raftkv.server.connections.reply_sequencer` keeps the replies in order.

Limits: reading pauses while MAX_PENDING requests are queued. The parser limits the size of incomplete input.
"""

from __future__ import annotations

import asyncio
import socket
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Final, cast

from raftkv.commands.registry import TABLE, Argv, Command, lookup
from raftkv.commands.scripts.evaluation import no_debugger_error
from raftkv.errors import AuthError, RaftKVError
from raftkv.fast import scan
from raftkv.fast.plain import LOCAL, READ, WRITE
from raftkv.protocol.encoder import encode
from raftkv.protocol.parser import RequestParser
from raftkv.protocol.replies import QUEUED, Reply
from raftkv.server.client_state import Client
from raftkv.server.commands.connection import leave_transaction
from raftkv.server.connections.admission import admit, ends_transaction, is_batchable, needs_leader
from raftkv.server.connections.blocking import blocking_timeout_ms, run_blocking
from raftkv.server.connections.host import ConnectionHost
from raftkv.server.connections.listener import limits_of
from raftkv.server.connections.once import ONCE, exec_once
from raftkv.server.connections.reply_sequencer import (
    MAX_PENDING,
    PENDING,
    PendingPipeline,
    PendingTrackedReads,
    ReplySequencer,
)
from raftkv.server.connections.reply_writer import address_of
from raftkv.server.connections.sessions import (
    RUN,
    PendingSessionRequest,
    SessionRequest,
    session_open,
    session_run,
    wraps_blocking_command,
)
from raftkv.server.connections.state import CLOSED, FAST, IDLE_STATES, READY, RUNNING, WAITING
from raftkv.server.connections.transactions import exec_, watch
from raftkv.server.context import ServerContext
from raftkv.server.telemetry import contain
from raftkv.server.tls import certified_user

_IMMEDIATE: Final = frozenset({"EXEC", "DISCARD", "MULTI", "WATCH", "RESET", "QUIT", RUN, ONCE})
"""Commands that are not queued inside MULTI."""
_SPECIAL: Final[dict[str, Callable[[ReplySequencer, Argv], Reply]]] = {
    "EXEC": exec_,
    "WATCH": watch,
    "RAFT.SESSION OPEN": session_open,
    RUN: session_run,
    ONCE: exec_once,
}
"""Commands that the connection runs itself, because they replicate something."""


class Connection(ReplySequencer):
    """Implements asyncio.Protocol for one accepted socket."""

    __slots__ = ("_auth_limits", "_catch_up_error", "_parser", "_previous", "_routing", "_settings", "_task")

    def __init__(self, node: ConnectionHost, previous: Client | None = None) -> None:
        """``previous`` holds the handshake state of a client that connected while the node was recovering."""
        super().__init__(node)
        self._previous = previous
        self._parser = RequestParser(limits_of(node.settings))
        self._settings = node.settings
        """The settings from which the parser and transport limits were last taken."""
        self._routing = node.routing
        self._catch_up_error: RaftKVError | None = None
        """The error for commands that waited for an ACL catch-up that failed."""
        self._auth_limits = True
        """Whether the parser applies the stricter limits for unauthenticated clients."""
        self._task: asyncio.Task[None] | None = None

    # ------------------------------------------------------------ asyncio
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        with contain("connection", self.transport.abort):
            self._accept()

    def _accept(self) -> None:
        node, transport = self.node, self.transport
        raw: socket.socket | None = transport.get_extra_info("socket")
        if raw is not None and raw.family in (socket.AF_INET, socket.AF_INET6):
            raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            raw.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        self.transport.set_write_buffer_limits(high=node.settings.client_output_buffer_limit)
        now = node.clock.monotonic()
        self.client = Client(
            id=node.clients.next_id() if self._previous is None else self._previous.id,
            address=address_of(transport.get_extra_info("peername")),
            local_address=address_of(transport.get_extra_info("sockname")),
            created=now,
            close=self.close,
            write=self.write,
            push=self.push,
            buffers=self._buffers,
            has_pending_replies=self.has_pending_replies,
            refresh_dispatch=self.refresh_dispatch,
            certificate_user=certified_user(node.settings, transport) or "",
        )
        self.client.seat.last_interaction = now
        node.access.init_client(self.client)
        if self._previous is not None:
            self.client.copy_handshake(self._previous)
        self.context = ServerContext(node, self.client)
        if node.clients.count >= node.clients_max:
            node.clients.reject()
            self.write(b"-ERR max number of clients reached\r\n")
            self.transport.close()
            return
        if not node.access.refresh_client(self.client):
            self.close()
            return
        node.clients.add(self.client)
        self._select_paths()
        if raw is not None:
            asyncio.get_running_loop().call_soon(node.batch_reader.add, self)  # once the transport has begun to read

    def data_received(self, data: bytes) -> None:
        seat = self.client.seat
        self.node.metrics.bytes_in += len(data)
        seat.lane = None
        if seat.in_flight:
            self._wait_for_batch()
        try:
            found = None
            if self.state is FAST and not self._routing.slow_path_only:
                found = scan(data, self._parser.limits.bulk, seat.permit)
            if found is None or not self._start_scanned(data, *found):
                self._parse(data)
            self._enable_batching()
        except Exception as error:  # noqa: BLE001 -- the caller reads other clients next
            self.abandon("connection", error)

    def _parse(self, data: bytes) -> None:
        """Add the commands that ``data`` completes to the backlog, and start them if the connection is idle."""
        if self.state is CLOSED:
            return
        parser = self._parser
        commands = parser.feed(data)
        if commands:
            seat = self.client.seat
            seat.commands += len(commands)
            seat.last_interaction = self.node.now
            self._backlog.append((commands, data if parser.aligned else None))
        if self.state in IDLE_STATES:
            self._run_backlog()
        must_stop = parser.error is not None or len(self._requests) + len(self._backlog) >= MAX_PENDING
        if must_stop and self.reading and not self.client.closing:
            self.set_reading(False)

    def _on_backlog_empty(self) -> None:
        parser = self._parser
        if parser.error is None and not self._half_closed:
            self.state = FAST if self.fast_path and not parser.buffered else READY
        elif self._requests:  # their replies are sent before the connection ends
            self.state = WAITING
        else:
            if parser.error is not None:
                self.node.metrics.protocol_errors += 1
                self.write(encode(parser.error, 2))
            self.close()

    @contain("connection")
    def connection_lost(self, _exc: Exception | None) -> None:
        client = self.client
        self.node.batch_reader.remove(client.seat)
        client.seat.owner = client.seat.lane = None
        self._mark_closed()
        self._backlog.clear()
        if self._task is not None:
            self._task.cancel()
        client.run_close_cleanups()

    def eof_received(self) -> bool:
        """Handle a half-close: reply to the commands already sent (``printf ... | nc``), then close.

        The client may be gone, so nothing blocks on its behalf: WAIT and WAITAOF are cancelled or reply immediately.
        """
        client = self.client
        if client.seat.in_flight:
            self._wait_for_batch()
        if client.blocked or not self.has_pending_replies():
            return False
        self._half_closed = True
        self.context.may_block = False
        if self.state in IDLE_STATES:
            self.state = WAITING
        return True

    def _buffers(self) -> tuple[int, int]:
        return self._parser.buffered, self.transport.get_write_buffer_size()

    # ------------------------------------------------------------ pipelines
    def _start_scanned(self, data: bytes, count: int, kind: int, counts: dict[bytes, int], last: bytes) -> bool:
        """Start the commands that :func:`raftkv.fast.scan` found. Return False if they must wait for pending
        requests.
        """
        if self._requests and kind != self._kind:
            return False
        client = self.client
        client.seat.commands += count
        client.seat.last_interaction = self.node.now
        if kind == LOCAL:
            client.seat.last_command = last
            self.write(b"+PONG\r\n" * count)
            self.node.metrics.stat(TABLE[last]).observe_many(count, 0.0)
        else:
            self._start(kind, None, count, data, counts, last, mute=False)
            if self.reading and len(self._requests) >= MAX_PENDING:
                self.set_reading(False)
        return True

    def _run(self, commands: list[Argv], raw: bytes | None) -> None:
        if self.fast_path and not self._routing.slow_path_only:
            last = commands[-1][0]
            if len(commands) == 1:
                kind, counts = self._routing.kinds.get(last, 0), {last: 1}
            else:
                counts = Counter([argv[0] for argv in commands])
                kind = self._routing.classify(counts.keys())
            rights = self.client.rights
            if kind and (rights is None or all(is_batchable(rights, argv) for argv in commands)):
                if self._requests and kind != self._kind:
                    self._hold(commands, raw)
                else:
                    self._start(kind, commands, len(commands), raw, counts, last, mute=False)
                return
        self._step(commands)

    def _start(
        self,
        kind: int,
        commands: list[Argv] | None,
        count: int,
        raw: bytes | None,
        counts: dict[bytes, int] | None,
        last: bytes,
        *,
        mute: bool,
    ) -> None:
        self._kind = kind
        self.client.seat.last_command = last
        caching, request_type = self.client.tracking, PendingPipeline
        if caching is not None and caching.should_track_next() and kind == READ:
            request_type = PendingTrackedReads
        request = request_type(self, commands, count, raw, counts, mute=mute)
        self._requests.append(request)
        if self.node.account.monitors.clients:
            self.node.account.monitors.submitted(self.client, request.commands)
        if kind == READ:
            self.reader.add(request)
        else:
            self.writer.submit(request)

    # ------------------------------------------------------------ slow path
    def _step(self, commands: list[Argv]) -> None:
        """Run commands one at a time. Their replies are buffered, because a system call per reply would dominate."""
        if len(commands) == 1 or self._coalesced is not None:
            self._step_through(commands)
            return
        self._coalesced = bytearray()
        try:
            self._step_through(commands)
            self._flush()
        finally:
            self._coalesced = None

    def _step_through(self, commands: list[Argv]) -> None:
        at = 0
        while at < len(commands):
            if self.state is not RUNNING:
                self._backlog.appendleft((commands[at:], None))
                return
            argv = commands[at]
            try:
                command = lookup(argv)
                if not self.node.access.up_to_date and self._waits_for_acl(commands, at):
                    return
                self._check(command, argv)
            except RaftKVError as error:
                if self._requests:
                    self._hold(commands[at:], None)
                    return
                self._reject(argv, error)
                at += 1
                continue
            if command.scope == "data" and self.client.transaction is None:
                count = self._start_data(command, commands, at)
                if not count:
                    return
                at += count
                continue
            pipelined = (
                command.full_name == RUN and self.client.transaction is None and not wraps_blocking_command(self, argv)
            )
            if (self._requests and not (pipelined and self._kind == WRITE)) or self._routing.defer_if_paused(
                command, self.retry
            ):
                self._hold(commands[at:], None)
                return
            if not self._execute(command, argv):
                self._hold(commands[at:], None)
                return
            at += 1

    def _check(self, command: Command, argv: Argv) -> None:
        admit(self.node, self.client, command, argv)
        if command.group == "scripting":
            self._check_debugging(command, argv)

    def _waits_for_acl(self, commands: list[Argv], at: int) -> bool:
        """Return whether the commands from ``at`` on must wait until this node's ACL is known to be current.

        Raise the error of the catch-up if it has just failed.
        """
        if not needs_leader(self.client, lookup(commands[at]), commands[at]):
            return False
        if self._catch_up_error is not None:
            raise self._catch_up_error.with_traceback(None)
        self._hold(commands[at:], None)
        if not self._requests:
            self.node.acl_replicator.catch_up(self._caught_up)
        return True

    def _caught_up(self, error: RaftKVError | None) -> None:
        self._catch_up_error = error
        self.retry()
        self._catch_up_error = None

    def _check_debugging(self, command: Command, argv: Argv) -> None:
        """Reject scripts after SCRIPT DEBUG: ``redis-cli --ldb`` ignores the error and sends the script anyway."""
        if command.name == "DEBUG":
            self.client.script_debug = argv[2].upper() in {b"YES", b"SYNC"}
            self._select_paths()
        elif self.client.script_debug and command.name.startswith("EVAL"):
            raise no_debugger_error()

    def _reject(self, argv: Argv, error: RaftKVError) -> None:
        """Reply with an error to a command that cannot run. Inside MULTI this also fails the transaction."""
        client = self.client
        self.node.account.count_rejected(argv)
        self.node.access.record_denial(client, error)
        if client.transaction is not None:
            client.transaction_failed = True
            if (error is self._catch_up_error or isinstance(error, AuthError)) and ends_transaction(lookup(argv), argv):
                leave_transaction(client)
                self._select_paths()
        self.reply(error)

    def _start_data(self, command: Command, commands: list[Argv], at: int) -> int:
        """Start as many commands from ``at`` on as fit into one request. Return their number, or 0 if they
        must wait.
        """
        kind = WRITE if command.write else READ
        timeout_ms = None if self.client.eventual else blocking_timeout_ms(command, commands[at])
        if self._routing.defer_if_paused(command, self.retry) or (
            self._requests and (kind != self._kind or timeout_ms is not None)
        ):
            self._hold(commands[at:], None)
            return 0
        moved = None
        if self.writer is self.node.forwarder:
            moved = self._routing.moved(command, commands[at], self.reader.consistency)
        if moved is not None:
            if self._requests:
                self._hold(commands[at:], None)
                return 0
            self.node.metrics.commands_moved += 1
            self.reply(moved)
            return 1
        if timeout_ms is not None:
            run_blocking(self, command, commands[at], timeout_ms)
            return 1
        end, rights = at + 1, self.client.rights
        if self.fast_path and not self._routing.slow_path_only:
            while end < len(commands) and self._routing.classify({commands[end][0]}) == kind:
                if rights is not None and not is_batchable(rights, commands[end]):
                    break
                end += 1
        batch, counts = commands[at:end], None
        if rights is not None:
            counts = Counter([argv[0] for argv in batch])
            batch[0] = self.node.access.attach_rights(self.client, batch[0])
        self._start(kind, batch, end - at, None, counts, commands[end - 1][0], mute=self._muted())
        if end - at == 1:
            self.client.seat.last_command = command.full_name  # includes the subcommand
        return end - at

    def _execute(self, command: Command, argv: Argv) -> bool:
        """Run or queue one command. Return False if it must wait for the pending requests."""
        client, node = self.client, self.node
        client.seat.last_command = command.full_name
        if client.transaction is not None and command.full_name not in _IMMEDIATE:
            client.transaction.append(
                [argv[0], self.context.resolve_database(argv[1])] if command.name == "SELECT" else argv
            )
            self.reply(QUEUED)
            return True
        started = node.clock.monotonic()
        try:
            special = _SPECIAL.get(command.full_name)
            result = self.context.run(command, argv) if special is None else special(self, argv)
        except RaftKVError as error:
            if self._requests:  # a rejected session request must not overtake earlier ones
                return False
            node.access.record_denial(client, error)
            result = error
        except Exception as error:
            if self._requests:  # its reply would overtake theirs
                raise
            result = self.command_failed(error)
        if isinstance(result, Awaitable):
            self.suspend()
            self._task = asyncio.ensure_future(self._finish_later(command, argv, started, result))
        elif isinstance(result, SessionRequest):
            self._start_session_request(argv, result)
        elif result is not PENDING:
            self.finish(command, argv, started, result)
        return True

    def _start_session_request(self, argv: Argv, session_request: SessionRequest) -> None:
        """Start a session request. These can be pipelined: the log orders them, and the request queue their replies."""
        self._kind = WRITE
        request = PendingSessionRequest(self, argv, session_request, mute=self._muted())
        self._requests.append(request)
        self.writer.submit(request)

    async def _finish_later(self, command: Command, argv: Argv, started: float, result: Awaitable[Reply]) -> None:
        try:
            value: Reply = await result
        except RaftKVError as error:
            value = error
        except Exception as error:  # noqa: BLE001 -- ends this connection only
            value = self.command_failed(error)
        self._task = None
        try:
            self.finish(command, argv, started, value)
        except Exception as error:  # noqa: BLE001 -- likewise
            self.abandon("reply", error)
        self.resume()

    # ------------------------------------------------------------ AUTH, CONFIG SET
    def _select_paths(self) -> None:
        super()._select_paths()
        if self._settings is not self.node.settings:
            self._update_limits()
        if self._auth_limits is self.client.authenticated:
            self._switch_auth_limits()
        if self.state in IDLE_STATES:
            self._on_backlog_empty()

    def _update_limits(self) -> None:
        self._settings = settings = self.node.settings
        self._parser.limits = replace(limits_of(settings), unauthenticated=self._parser.limits.unauthenticated)
        if not self.transport.is_closing():
            self.transport.set_write_buffer_limits(high=settings.client_output_buffer_limit)

    def _switch_auth_limits(self) -> None:
        """Switch the parser limits after a successful AUTH, or after RESET has undone it.

        Input that followed AUTH in the same packet may exceed the earlier limits, so it is parsed again. Input that
        followed RESET in the same packet is already parsed, within the limits that applied then.
        """
        self._auth_limits = not self.client.authenticated
        if self._auth_limits:
            self._parser.unauthenticated()
            return
        was_stopped = self._parser.error is not None
        self._parser.authenticated()
        held_back = self._parser.feed(b"")
        if held_back:
            self._backlog.append((held_back, None))
        if was_stopped and self._parser.error is None and not self.reading and self.state is not CLOSED:
            self.set_reading(True)  # reading stopped while a slow password was checked
