"""A client connection: chooses between the fast path and the general path for input that joined no shared batch.

The fast path starts input without parsing it: a pipeline of data commands as one request, and whole transactions and
session requests as one request each (:mod:`raftkv.server.connections.scanned_groups`). If a pipeline includes a write,
its reads go through the log too, so that it costs one round trip. Everything else is parsed and takes the general path
(:mod:`raftkv.server.connections.dispatcher`): server commands, input that is cut mid-command or has to wait, and
clients in a special mode (not authenticated, replies switched off).
:mod:`raftkv.server.connections.reply_sequencer` keeps the replies in order.

Limits: reading pauses while MAX_PENDING requests are queued. The parser limits the size of incomplete input.
"""

from __future__ import annotations

import asyncio
import socket
from dataclasses import replace
from typing import cast

from raftkv.commands.registry import TABLE
from raftkv.fast import scan, scan_groups
from raftkv.fast.plain import LOCAL, READ, WRITE, ScannedGroup
from raftkv.machine.results import EncodedReplies
from raftkv.protocol.encoder import encode
from raftkv.protocol.parser import RequestParser
from raftkv.server.client_state import SESSION_RUN, Client, PendingRequest
from raftkv.server.connections.dispatcher import Dispatcher
from raftkv.server.connections.host import ConnectionHost
from raftkv.server.connections.listener import limits_of
from raftkv.server.connections.reply_sequencer import JOINT_BYTES_MAX, MAX_PENDING, PendingPipeline
from raftkv.server.connections.reply_writer import address_of
from raftkv.server.connections.scanned_groups import PendingScannedGroup, is_authorized
from raftkv.server.connections.state import BATCHED, CLOSED, FAST, IDLE_STATES, READY, WAITING
from raftkv.server.context import ServerContext
from raftkv.server.telemetry import contain
from raftkv.server.tls import certified_user


class Connection(Dispatcher):
    """Implements asyncio.Protocol for one accepted socket."""

    __slots__ = ("_auth_limits", "_parser", "_previous", "_settings", "_unread")

    def __init__(self, node: ConnectionHost, previous: Client | None = None) -> None:
        """``previous`` holds the handshake state of a client that connected while the node was recovering."""
        super().__init__(node)
        self._previous = previous
        self._parser = RequestParser(limits_of(node.settings))
        self._settings = node.settings
        """The settings from which the parser and transport limits were last taken."""
        self._auth_limits = True
        """Whether the parser applies the stricter limits for unauthenticated clients."""
        self._unread = bytearray()
        """Input that waits for the writes in flight (:meth:`_run_backlog`), and can then still take the fast path."""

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
        now, (address, user) = node.clock.monotonic(), self._identity()
        self.client = Client(
            id=node.clients.next_id() if self._previous is None else self._previous.id,
            address=address,
            local_address=address_of(transport.get_extra_info("sockname")),
            created=now,
            close=self.close,
            write=self.write,
            push=self.push,
            buffers=self._buffers,
            has_pending_replies=self.has_pending_replies,
            refresh_dispatch=self.refresh_dispatch,
            certificate_user=user,
        )
        self.client.socket_state.last_interaction = now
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

    def _identity(self) -> tuple[str, str]:
        """Return the client's address, and the user that the transport has authenticated, if any."""
        transport = self.transport
        return address_of(transport.get_extra_info("peername")), certified_user(self.node.settings, transport) or ""

    def data_received(self, data: bytes) -> None:
        socket_state = self.client.socket_state
        self.node.metrics.bytes_in += len(data)
        socket_state.lane = None
        if socket_state.in_flight:
            self._wait_for_batch()
        try:
            if self._requests and self._keep_unread(data):
                return
            if self.state is not FAST or self._routing.slow_path_only or not self._start_scanned(data):
                self._parse(data)
            if not self._requests:
                self._enable_batching()
        except Exception as error:  # noqa: BLE001 -- the caller reads other clients next
            self.abandon("connection", error)

    def _keep_unread(self, data: bytes) -> bool:
        """Put input aside if it must wait for the requests in flight, and return whether it must."""
        has_writes = self.state in IDLE_STATES and self._kind != READ
        if not (self._unread or (has_writes and self.node.machine.transactions.locks.are_in_use)):
            return False
        self._unread += data
        self._enter(WAITING)
        if len(self._unread) >= JOINT_BYTES_MAX:
            self._stop_reading()
        return True

    def _start_unread(self) -> None:
        data, self._unread = bytes(self._unread), bytearray()
        self.state = FAST if self.fast_path and not self._parser.buffered else READY
        if self.state is not FAST or self._routing.slow_path_only or not self._start_scanned(data):
            self._parse(data)
        if self.state in IDLE_STATES:
            self._on_backlog_empty()

    def _parse(self, data: bytes) -> None:
        """Parse ``data`` and queue every command that is now complete. Start running the queue if the connection is
        idle.
        """
        state, parser = self.state, self._parser
        if state is CLOSED:
            return
        commands = parser.feed(data)
        if commands:
            socket_state = self.client.socket_state
            socket_state.commands += len(commands)
            socket_state.last_interaction = self.node.now
            self._backlog.append((commands, data if parser.aligned else None, None))
        if state in IDLE_STATES:
            self._run_backlog()
        if parser.error is not None or len(self._requests) + len(self._backlog) >= MAX_PENDING:
            self._stop_reading()

    def _stop_reading(self) -> None:
        if self.reading and self.state is not CLOSED:
            self.set_reading(False)

    def _on_backlog_empty(self) -> None:
        parser = self._parser
        if self._unread and not self._requests:
            self._start_unread()
        elif parser.error is None and not (self._half_closed or self._unread):
            self.state = FAST if self.fast_path and not parser.buffered else READY
        elif self._requests:  # send the pending replies before closing
            self.state = WAITING
        else:
            if parser.error is not None:
                self.node.metrics.protocol_errors += 1
                self.write(encode(parser.error, 2))
            self.close()

    @contain("connection")
    def connection_lost(self, _exc: Exception | None) -> None:
        client = self.client
        self.node.batch_reader.remove(client.socket_state)
        self._mark_closed()
        self._backlog.clear()
        if self._task is not None:
            self._task.cancel()
        client.run_close_cleanups()

    def eof_received(self) -> bool:
        """Handle a half-close: reply to the commands already sent (``printf ... | nc``), then close.

        A half-close looks the same as a client that has gone away, so no command may block afterwards. A client that is
        already blocked, for example in WAIT or WAITAOF, is disconnected. Such commands that have not started yet reply
        immediately.
        """
        client = self.client
        if client.socket_state.in_flight:
            self._wait_for_batch()
        if client.blocked or not self.has_pending_replies():
            return False
        self._half_closed = True
        self.context.may_block = False
        if self.state in IDLE_STATES:
            self.state = WAITING
        return True

    def _buffers(self) -> tuple[int, int]:
        return self._parser.buffered + len(self._unread), self.transport.get_write_buffer_size()

    # ------------------------------------------------------------ pipelines
    def _start_scanned(self, data: bytes) -> bool:
        """Start the commands in ``data`` without parsing them. Return False if they need the general path, or must wait
        because this connection has requests of another kind in flight.
        """
        socket_state, bulk, table = self.client.socket_state, self._parser.limits.bulk, self._routing.table
        permit = socket_state.permit
        found = scan(data, bulk, permit, table)
        if found is None:
            groups = scan_groups(data, bulk, permit, table)
            if groups is None or not self._start_groups(groups):
                return False
        else:
            count, kind, counts, last = found
            if self._requests and kind != self._kind:
                return False
            socket_state.commands += count
            socket_state.last_command = last
            if kind == LOCAL:
                self.write(b"+PONG\r\n" * count)
                self.node.metrics.stat(TABLE[last]).observe_many(count, 0.0)
            else:
                self._submit(kind, PendingPipeline(self, None, count, data, counts, mute=False))
        socket_state.last_interaction = self.node.now
        if len(self._requests) >= MAX_PENDING:
            self._stop_reading()
        return True

    def _start_groups(self, groups: list[ScannedGroup]) -> bool:
        client = self.client
        # The general path shows MULTI to MONITOR clients at once, and attaches the watched keys.
        if (self._requests and self._kind != WRITE) or client.watches or self.node.account.monitors.clients:
            return False
        if client.rights is not None and not all(is_authorized(client, client.rights, group) for group in groups):
            return False
        self._kind = WRITE
        socket_state, started = client.socket_state, self.node.clock.monotonic()
        for group in groups:
            if self.state is CLOSED:  # the reply to a refused request closed it
                break
            _, _, count, name, session = group
            socket_state.commands += count + 2 if name is None else 1
            socket_state.last_command = "EXEC" if session is None else SESSION_RUN
            request = PendingScannedGroup(self, group, started)
            self._requests.append(request)
            self.writer.submit(request)
        return True

    def row_with_rights(self, row: bytes) -> bytes:
        """Attach the rights of a restricted user to the scripts in a row, for :func:`raftkv.fast.read_sockets`."""
        wrapped = self.with_rights(row)
        self.node.metrics.bytes_in -= len(wrapped) - len(row)  # the batch counts the row as received
        return wrapped

    def leave_batch(self, scanned: ScannedGroup, started: float) -> PendingScannedGroup:
        """Take over this client's session request from its batch, and return it as a request of its own."""
        self._adopt(WRITE, request := PendingScannedGroup(self, scanned, started))
        return request

    def take_refused(self, row: PendingRequest, kind: int, result: EncodedReplies) -> None:
        """Take over this client's row from its batch, because some of its commands were refused for their slot."""
        self._adopt(kind, request := PendingPipeline(self, row.parsed, row.count, row.raw, None, mute=False))
        request.complete([result])

    def _adopt(self, kind: int, request: PendingPipeline) -> None:
        socket_state = self.client.socket_state
        socket_state.in_flight = socket_state.input_pending = False
        socket_state.lane = None
        if self.state is BATCHED:
            self.state = WAITING
        self._kind = kind
        self._requests.append(request)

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
        """Switch between the strict input size limits for unauthenticated clients and the normal limits, after AUTH or
        RESET.

        Input that followed AUTH in the same packet may have exceeded the strict limits, so it is parsed again. Input
        that followed RESET in the same packet has already been parsed under the normal limits.
        """
        self._auth_limits = not self.client.authenticated
        if self._auth_limits:
            self._parser.unauthenticated()
            return
        was_stopped = self._parser.error is not None
        self._parser.authenticated()
        held_back = self._parser.feed(b"")
        if held_back:
            self._backlog.append((held_back, None, None))
        if was_stopped and self._parser.error is None and not self.reading and self.state is not CLOSED:
            self.set_reading(True)  # reading stopped while a slow password was checked
