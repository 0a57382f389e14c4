"""A client connection: parses input and dispatches commands.

On the fast path a whole pipeline becomes one request. It is either all reads, or data commands that include a write. In
the second case the reads go through the log too, so that a mixed pipeline costs one round trip. Everything else takes
the slow path, one command at a time: server commands, transactions, and clients in a special state (not authenticated,
replies switched off). :mod:`raftkv.server.connections.turns` keeps the replies in order.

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
from raftkv.commands.scripts import no_debugger
from raftkv.errors import AuthError, RaftKVError
from raftkv.fast import scan
from raftkv.fast.plain import HERE, READ, WRITE
from raftkv.protocol.encoder import encode
from raftkv.protocol.parser import RequestParser
from raftkv.protocol.replies import QUEUED, Reply
from raftkv.server.clients import Client
from raftkv.server.commands.connection import leave_transaction
from raftkv.server.connections.admission import admit, ends_transaction, needs_cluster, passes
from raftkv.server.connections.blocking import patience_ms, wait
from raftkv.server.connections.door import limits_of
from raftkv.server.connections.host import Host
from raftkv.server.connections.once import ONCE, exec_once
from raftkv.server.connections.outlet import address_of
from raftkv.server.connections.sessions import (
    RUN,
    SessionRequest,
    SessionTicket,
    session_open,
    session_run,
    waits,
)
from raftkv.server.connections.transactions import exec_, watch
from raftkv.server.connections.turns import PENDING, KeptTicket, PipelineTicket, Turns
from raftkv.server.context import ServerContext
from raftkv.server.telemetry import contain
from raftkv.server.tls import certified_user

_IMMEDIATE: Final = frozenset({"EXEC", "DISCARD", "MULTI", "WATCH", "RESET", "QUIT", RUN, ONCE})
"""Commands that are not queued inside MULTI."""
_SPECIAL: Final[dict[str, Callable[[Turns, Argv], Reply]]] = {
    "EXEC": exec_,
    "WATCH": watch,
    "RAFT.SESSION OPEN": session_open,
    RUN: session_run,
    ONCE: exec_once,
}
"""Commands that the connection runs itself, because they replicate something."""


class Connection(Turns):
    """Implements asyncio.Protocol for one accepted socket."""

    __slots__ = ("_doubt", "_known", "_locked", "_parser", "_routing", "_settings", "_task")

    def __init__(self, node: Host, known: Client | None = None) -> None:
        """``previous`` holds the handshake state of a client that connected while the node was recovering."""
        super().__init__(node)
        self._known = known
        self._parser = RequestParser(limits_of(node.settings))
        self._settings = node.settings
        """The settings from which the parser and transport limits were last taken."""
        self._routing = node.routing
        self._doubt: RaftKVError | None = None
        """The error for commands that waited for an ACL catch-up that failed."""
        self._locked = True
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
            id=node.clients.next_id() if self._known is None else self._known.id,
            address=address_of(transport.get_extra_info("peername")),
            local_address=address_of(transport.get_extra_info("sockname")),
            created=now,
            close=self.close,
            write=self.write,
            push=self.push,
            buffers=self._buffers,
            is_owed=self.is_owed,
            reconsider=self.reconsider,
            certified=certified_user(node.settings, transport) or "",
        )
        self.client.seat.last_interaction = now
        node.guard.welcome(self.client)
        if self._known is not None:
            self.client.introduced_as(self._known)
        self.context = ServerContext(node, self.client)
        if node.clients.count >= node.clients_max:
            node.clients.reject()
            self.write(b"-ERR max number of clients reached\r\n")
            self.transport.close()
            return
        if not node.guard.may_stay(self.client):
            self.close()
            return
        node.clients.add(self.client)
        self._judge()
        if raw is not None:
            asyncio.get_running_loop().call_soon(node.inlet.add, self)  # once the transport has begun to read

    def data_received(self, data: bytes) -> None:
        node, client = self.node, self.client
        node.metrics.bytes_in += len(data)
        client.seat.lane = None
        if client.seat.under_way:
            client.seat.waits = self._blocked = True
        try:
            self._receive(data)
            self._settle()
        except Exception as error:  # noqa: BLE001 -- the caller reads other clients next
            self.abandon("connection", error)

    def _receive(self, data: bytes) -> None:
        node, client, parser = self.node, self.client, self._parser
        # Fast path: commands that can be started without parsing their arguments.
        if self.plain and not (
            self._blocked or self._backlog or self._routing.detour or parser.buffered or client.closing
        ):
            found = scan(data, parser.limits.bulk, client.seat.permit)
            if found is not None and self._take(data, *found):
                return
        commands = parser.feed(data)
        raw = data if parser.aligned else None
        if commands and not client.closing:
            client.seat.commands += len(commands)
            client.seat.last_interaction = node.now
            if self._blocked or self._backlog:
                self._backlog.append((commands, raw))
            else:
                self._run(commands, raw)
                if self._backlog and not self._blocked:
                    self._pump()  # input that was over the limits before AUTH
            self._limit_reading()
        if parser.error is not None and not client.closing:
            if self.reading:
                self.read(False)
            self._backlog.append(([], None))  # marks the protocol error, which is sent after all earlier replies
            self._pump()

    def _settle(self) -> None:
        client = self.client
        if self.plain and not (
            self._blocked or self._backlog or self._tickets or self._parser.buffered or client.closing
        ):
            if self._lane is None:
                self._lane = self.reader.lane(client.db, client.proto)
            client.seat.lane = self._lane

    @contain("connection")
    def connection_lost(self, _exc: Exception | None) -> None:
        node, client = self.node, self.client
        node.inlet.remove(client.seat)
        client.seat.owner = client.seat.lane = None
        self._closed = client.closing = True
        self._backlog.clear()
        if self._task is not None:
            self._task.cancel()
        # A step that fails must not keep the others from releasing what the client holds.
        with contain("connection"):
            node.waiters.leave(client.id)
        for release in (node.clients.remove, node.pubsub.forget, node.feed.forget, node.account.monitors.remove):
            with contain("connection"):
                release(client)
        if client.tracking is not None:
            node.tracking.stop(client)

    def eof_received(self) -> bool:
        """Handle a half-close: reply to the commands already sent (``printf ... | nc``), then close.

        The client may be gone, so nothing blocks on its behalf: WAIT and WAITAOF are cancelled or reply immediately.
        """
        client = self.client
        if client.seat.under_way:
            client.seat.waits = self._blocked = True
        if client.blocked or not (self._tickets or self._backlog or self._blocked):
            return False
        self._ended = True
        self.context.may_block = False
        return True

    def _buffers(self) -> tuple[int, int]:
        return self._parser.buffered, self.transport.get_write_buffer_size()

    # ------------------------------------------------------------ pipelines
    def _take(self, data: bytes, count: int, kind: int, counts: dict[bytes, int], last: bytes) -> bool:
        """Start the commands that :func:`raftkv.fast.scan` found. Return False if they must wait for pending
        requests.
        """
        if self._tickets and kind != self._kind:
            return False
        client = self.client
        client.seat.commands += count
        client.seat.last_interaction = self.node.now
        if kind == HERE:
            client.seat.last_command = last
            self.write(b"+PONG\r\n" * count)
            self.node.metrics.stat(TABLE[last]).observe_many(count, 0.0)
        else:
            self._start(kind, None, count, data, counts, last, mute=False)
            self._limit_reading()
        return True

    def _run(self, commands: list[Argv], raw: bytes | None) -> None:
        if self.client.closing:  # its user may have been deleted
            return
        if self.plain and not self._routing.detour:
            last = commands[-1][0]
            if len(commands) == 1:
                kind, counts = self._routing.kinds.get(last, 0), {last: 1}
            else:
                counts = Counter([argv[0] for argv in commands])
                kind = self._routing.classify(counts.keys())
            rights = self.client.rights
            if kind and (rights is None or all(passes(rights, argv) for argv in commands)):
                if self._tickets and kind != self._kind:
                    self._block(commands, raw)
                else:
                    self._start(kind, commands, len(commands), raw, counts, last, mute=False)
                return
        self._step(commands)

    def _start(
        self, kind: int, commands: list[Argv] | None, count: int, raw: bytes | None, counts: dict[bytes, int] | None,
        last: bytes, *, mute: bool,
    ) -> None:  # fmt: skip
        self._kind = kind
        self.client.seat.last_command = last
        caching, ticket_of = self.client.tracking, PipelineTicket
        if caching is not None and caching.wants() and kind == READ:
            ticket_of = KeptTicket
        ticket = ticket_of(self, commands, count, raw, counts, mute=mute)
        self._tickets.append(ticket)
        if self.node.account.monitors.clients:
            self.node.account.monitors.submitted(self.client, ticket.commands)
        if kind == READ:
            self.reader.add(ticket)
        else:
            self.writer.submit(ticket)

    def _protocol_error(self) -> None:
        error = self._parser.error
        self.node.metrics.protocol_errors += 1
        if error is not None:
            self.write(encode(error, 2))
        self.close()

    # ------------------------------------------------------------ slow path
    def _step(self, commands: list[Argv]) -> None:
        """Run commands one at a time. Their replies are buffered, because a system call per reply would dominate."""
        if len(commands) == 1 or self._held is not None:
            self._step_through(commands)
            return
        self._held = bytearray()
        try:
            self._step_through(commands)
            self._let_go()
        finally:
            self._held = None

    def _step_through(self, commands: list[Argv]) -> None:
        at = 0
        while at < len(commands) and not self.client.closing:
            if self._blocked:
                self._backlog.appendleft((commands[at:], None))
                return
            argv = commands[at]
            try:
                command = lookup(argv)
                if not self.node.guard.sure and self._catches_up_first(commands, at):
                    return
                self._check(command, argv)
            except RaftKVError as error:
                if self._tickets:
                    self._block(commands[at:], None)
                    return
                self._refuse(argv, error)
                at += 1
                continue
            if command.scope == "data" and self.client.transaction is None:
                count = self._start_data(command, commands, at)
                if not count:
                    return
                at += count
                continue
            pipelined = command.full_name == RUN and self.client.transaction is None and not waits(self, argv)
            if (self._tickets and not (pipelined and self._kind == WRITE)) or self._routing.holds(command, self.resume):
                self._block(commands[at:], None)
                return
            if not self._execute(command, argv):
                self._block(commands[at:], None)
                return
            at += 1

    def _check(self, command: Command, argv: Argv) -> None:
        admit(self.node, self.client, command, argv)
        if command.group == "scripting":
            self._check_debugging(command, argv)

    def _catches_up_first(self, commands: list[Argv], at: int) -> bool:
        """Return whether the commands from ``at`` on must wait until this node's ACL is known to be current.

        Raise the error of the catch-up if it has just failed.
        """
        if not needs_cluster(self.client, lookup(commands[at]), commands[at]):
            return False
        if self._doubt is not None:
            raise self._doubt.with_traceback(None)
        self._block(commands[at:], None)
        if not self._tickets:
            self.node.registrar.catch_up(self._caught_up)
        return True

    def _caught_up(self, error: RaftKVError | None) -> None:
        self._doubt = error
        self.resume()
        self._doubt = None

    def _check_debugging(self, command: Command, argv: Argv) -> None:
        """Reject scripts after SCRIPT DEBUG: ``redis-cli --ldb`` ignores the error and sends the script anyway."""
        if command.name == "DEBUG":
            self.client.debugs = argv[2].upper() in {b"YES", b"SYNC"}
            self._judge()
        elif self.client.debugs and command.name.startswith("EVAL"):
            raise no_debugger()

    def _refuse(self, argv: Argv, error: RaftKVError) -> None:
        """Reply with an error to a command that cannot run. Inside MULTI this also fails the transaction."""
        client = self.client
        self.node.account.count_rejected(argv)
        self.node.guard.note(client, error)
        if client.transaction is not None:
            client.transaction_failed = True
            if (error is self._doubt or isinstance(error, AuthError)) and ends_transaction(lookup(argv), argv):
                leave_transaction(client)
                self._judge()
        self.reply(error)

    def _start_data(self, command: Command, commands: list[Argv], at: int) -> int:
        """Start as many commands from ``at`` on as fit into one request. Return their number, or 0 if they
        must wait.
        """
        kind = WRITE if command.write else READ
        patience = None if self.client.eventual else patience_ms(command, commands[at])
        if self._routing.holds(command, self.resume) or (
            self._tickets and (kind != self._kind or patience is not None)
        ):
            self._block(commands[at:], None)
            return 0
        moved = None
        if self.writer is self.node.forwarder:
            moved = self._routing.moved(command, commands[at], self.reader.consistency)
        if moved is not None:
            if self._tickets:
                self._block(commands[at:], None)
                return 0
            self.node.metrics.commands_moved += 1
            self.reply(moved)
            return 1
        if patience is not None:
            wait(self, command, commands[at], patience)
            return 1
        end, rights = at + 1, self.client.rights
        if self.plain and not self._routing.detour:
            while end < len(commands) and self._routing.classify({commands[end][0]}) == kind:
                if rights is not None and not passes(rights, commands[end]):
                    break
                end += 1
        together, counts = commands[at:end], None
        if rights is not None:
            counts = Counter([argv[0] for argv in together])
            together[0] = self.node.guard.limited(self.client, together[0])
        self._start(kind, together, end - at, None, counts, commands[end - 1][0], mute=self._muted())
        if end - at == 1:
            self.client.seat.last_command = command.full_name  # includes the subcommand
        return end - at

    def _execute(self, command: Command, argv: Argv) -> bool:
        """Run or queue one command. Return False if it must wait for the pending requests."""
        client, node = self.client, self.node
        client.seat.last_command = command.full_name
        if client.transaction is not None and command.full_name not in _IMMEDIATE:
            client.transaction.append([argv[0], self.context.numbered(argv[1])] if command.name == "SELECT" else argv)
            self.reply(QUEUED)
            return True
        started = node.clock.monotonic()
        try:
            special = _SPECIAL.get(command.full_name)
            result = self.context.run(command, argv) if special is None else special(self, argv)
        except RaftKVError as error:
            if self._tickets:  # a rejected session request must not overtake earlier ones
                return False
            node.guard.note(client, error)
            result = error
        except Exception as error:
            if self._tickets:  # its reply would overtake theirs
                raise
            result = self.command_failed(error)
        if isinstance(result, Awaitable):
            self._blocked = True
            self._task = asyncio.ensure_future(self._finish_later(command, argv, started, result))
        elif isinstance(result, SessionRequest):
            self._start_session_request(argv, result)
        elif result is not PENDING:
            self.finish(command, argv, started, result)
        return True

    def _start_session_request(self, argv: Argv, request: SessionRequest) -> None:
        """Start a session request. These can be pipelined: the log orders them, and the request queue their replies."""
        self._kind = WRITE
        ticket = SessionTicket(self, argv, request, mute=self._muted())
        self._tickets.append(ticket)
        self.writer.submit(ticket)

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
    def _judge(self) -> None:
        super()._judge()
        if self._settings is not self.node.settings:
            self._update_limits()
        if self._locked is self.client.authenticated:
            self._relock()

    def _update_limits(self) -> None:
        self._settings = settings = self.node.settings
        self._parser.limits = replace(limits_of(settings), unauthenticated=self._parser.limits.unauthenticated)
        if not self.transport.is_closing():
            self.transport.set_write_buffer_limits(high=settings.client_output_buffer_limit)

    def _relock(self) -> None:
        """Switch the parser limits after a successful AUTH, or after RESET has undone it.

        Input that followed AUTH in the same packet may exceed the earlier limits, so it is parsed again. Input that
        followed RESET in the same packet is already parsed, within the limits that applied then.
        """
        self._locked = not self.client.authenticated
        if self._locked:
            self._parser.unauthenticated()
            return
        self._parser.authenticated()
        was_broken = bool(self._backlog) and not self._backlog[-1][0]  # while a slow password was checked
        if was_broken:
            self._backlog.pop()
        held_back = self._parser.feed(b"")
        if held_back:
            self._backlog.append((held_back, None))
        if was_broken and self._parser.error is not None:
            self._backlog.append(([], None))
        elif was_broken and not (self.reading or self._closed):
            self.read(True)
