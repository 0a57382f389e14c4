"""Reads all client sockets in one event loop callback.

For unpipelined commands the event loop overhead dominates: a callback per socket and a write call per reply. Here one
callback reads every ready socket and batches the data commands of idle connections, which are then executed and replied
to together (:mod:`raftkv.server.client_state.shared_batch`), and likewise their transactions
(:mod:`raftkv.server.connections.transaction_rows`), session requests
(:mod:`raftkv.server.client_state.session_batch`) and blocking commands (:mod:`raftkv.server.connections.pop_batches`).
Any other input goes to ``connection.data_received``, as usual in asyncio.

The transports remain in use. They write whatever a socket does not accept immediately, and they detect disconnects.

While the node's writes in flight fill their part of ``maxmemory_clients``, sockets with much input are left unread, so
that TCP slows their clients down. Short commands are still served.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Final

from raftkv.commands.nested_groups import GROUP
from raftkv.fast import ClientSocket, read_sockets
from raftkv.fast.plain import BATCH_BYTES, SESSION, CommandBatch
from raftkv.platform.polling import READABLE, Poller
from raftkv.platform.sockets import unread_bytes
from raftkv.server.client_state import SMALL_BYTES, SessionBatch, SharedBatch, pipelined_requests
from raftkv.server.connections.host import ConnectionHost, ReadableConnection
from raftkv.server.connections.pop_batches import PopBatcher
from raftkv.server.connections.transaction_rows import BatchWithGroups, TransactionRows
from raftkv.server.runtime import InputRound
from raftkv.server.telemetry import containment
from raftkv.tls.transport import TlsTransport

SOCKETS_MIN, SOCKETS_MAX = 16, 256
READ_S: Final = 0.025
"""An event loop iteration reads as many sockets in that range as take this time, so that the requests in progress go on."""
RESUME_S: Final = 0.002
_SUBSCRIBE: Final = re.compile(rb"\*\d+\r\n\$\d+\r\n[ps]?subscribe\r", re.IGNORECASE)
_ROUND_BYTES: Final = float(SOCKETS_MAX * BATCH_BYTES)


class BatchReader:
    """Polls a node's client sockets with its own poller and batches their commands."""

    def __init__(self, node: ConnectionHost, input_round: InputRound, pending_bytes: Callable[[], int]) -> None:
        """``pending_bytes`` returns the size of this node's writes in flight."""
        self._pending_bytes, self._memory = pending_bytes, node.clients.memory
        self._deferred: dict[int, None] = {}
        """The sockets that wait for those writes, oldest first. They are not polled."""
        self._timer: asyncio.TimerHandle | None = None
        self._node, self._sockets_max = node, SOCKETS_MAX
        self._loop = asyncio.get_running_loop()
        self._socket_states: dict[int, ClientSocket] = {}
        self._pops, self._transactions = PopBatcher(node), TransactionRows(node)
        self._poller = Poller(self._loop, input_round.run)
        self._is_closed = False
        input_round.read_input = self._read

    def close(self) -> None:
        """Stop reading. The connections must already be closed."""
        self._is_closed = True
        self._socket_states.clear()
        self._deferred.clear()
        self._poller.close()

    # ------------------------------------------------------------ registration
    def add(self, connection: ReadableConnection) -> None:
        transport, socket_state = connection.transport, connection.client.socket_state
        if transport.is_closing():
            return
        if self._is_closed:  # it was accepted just before the listener closed
            transport.close()
            return
        transport.pause_reading()
        socket_state.owner = connection
        socket_state.tls = transport if isinstance(transport, TlsTransport) else None
        socket_state.socket = transport.get_extra_info("socket").fileno()
        self._socket_states[socket_state.socket] = socket_state
        if connection.reading:
            self.set_reading(socket_state.socket, True)

    def remove(self, socket_state: ClientSocket) -> None:
        socket, socket_state.socket = socket_state.socket, -1
        self._deferred.pop(socket, None)
        if self._socket_states.pop(socket, None) is not None:
            with contextlib.suppress(OSError):  # not watched now
                self._poller.unregister(socket)

    def set_reading(self, socket: int, enabled: bool) -> None:
        if enabled:
            self._poller.register(socket)
        elif socket in self._deferred:
            del self._deferred[socket]
        else:
            self._poller.unregister(socket)

    def ready_sockets(self) -> Iterable[int]:
        return dict(self._poller.ready(len(self._socket_states))) | self._deferred if self._socket_states else ()

    # ------------------------------------------------------------ backpressure
    def _reads_allowed(self) -> int:
        room = self._memory.window - self._pending_bytes()
        return SOCKETS_MAX if room >= _ROUND_BYTES else int(room / BATCH_BYTES) if room > 0.0 else 0

    def _defer_large(self, events: list[tuple[int, int]]) -> list[tuple[int, int]]:
        """Defer the sockets with much input, and return the events of the others."""
        admitted = []
        for event in events:
            state = self._socket_states.get(socket := event[0])
            # Two proxies that did not read each other's writes would wait for each other.
            if state is None or state.owner.client.is_relayed or unread_bytes(socket) <= SMALL_BYTES:
                admitted.append(event)
            else:
                self._poller.unregister(socket)
                self._deferred[socket] = None
        self._resume_later()
        return admitted

    def _resume_later(self) -> None:
        if self._deferred and self._timer is None:
            self._timer = self._loop.call_later(RESUME_S, self._resume)

    def _resume(self) -> None:
        self._timer = None
        self._resume_later()
        if sockets := [*islice(self._deferred, self._reads_allowed())]:
            for socket in sockets:
                del self._deferred[socket]
                self._poller.register(socket)
            self._read_sockets([(socket, READABLE) for socket in sockets])

    # ------------------------------------------------------------ reading
    def _read(self) -> None:
        if not self._socket_states:
            return
        count = 0 if self._deferred else self._reads_allowed()  # no large input overtakes the deferred
        if events := self._poller.ready(min(count or SOCKETS_MAX, self._sockets_max)):
            started = len(events) >= SOCKETS_MIN and self._node.clock.monotonic()
            self._read_sockets(events if count else self._defer_large(events))
            if started:
                took_s = max(self._node.clock.monotonic() - started, READ_S / SOCKETS_MAX)
                fitting = max(int(len(events) * READ_S / took_s), SOCKETS_MIN)
                self._sockets_max = min(fitting, 2 * self._sockets_max, SOCKETS_MAX)

    def _read_sockets(self, events: list[tuple[int, int]]) -> None:
        node = self._node
        settings, routing = node.settings, node.routing
        try:
            table = None if routing.slow_path_only else routing.table
            batches, others = read_sockets(events, self._socket_states, settings.proto_max_bulk_len, node.now, table)
            if others and table is not None:
                others = self._transactions.take(others, self._socket_states, batches)
                others = [item for item in others if not self._take_sessions(*item, batches)]
        except Exception as error:  # noqa: BLE001 -- what was read from these sockets is lost
            _close([self._socket_states[socket] for socket, _ in events if socket in self._socket_states], error)
            return
        for found in batches:
            try:
                if found[4] == SESSION:
                    self._submit_sessions(found)
                    continue
                new_batch = BatchWithGroups if GROUP in found[5] else SharedBatch
                batch = new_batch(found, settings.client_output_buffer_limit, node.metrics)
                if node.account.monitors.clients:
                    self._show_scripts(batch)
                if batch.writes:
                    batch.socket_states[0].owner.writer.submit(batch)
                else:
                    batch.socket_states[0].owner.reader.add(batch)
            except Exception as error:  # noqa: BLE001 -- the other sockets' data is read already
                _close(found[1], error)
        if others and table is not None:
            try:
                others = self._pops.take(others, self._socket_states)
            except Exception as error:  # noqa: BLE001 -- which of these sockets' data was submitted is unknown
                _close([self._socket_states[socket] for socket, _ in others if socket in self._socket_states], error)
                return
        if others:
            self._dispatch(others)

    def _take_sessions(self, socket: int, data: bytes | None, batches: list[CommandBatch]) -> bool:
        node, state = self._node, self._socket_states.get(socket)
        if (
            data
            and state
            and (found := pipelined_requests(state, data, node.settings.proto_max_bulk_len, node.routing.table))
        ):
            state.last_interaction = node.now
            batches.append(found)
            return True
        return False

    def _submit_sessions(self, found: CommandBatch) -> None:
        node, owner = self._node, found[1][0].owner
        batch = SessionBatch(found, node.settings.client_output_buffer_limit, node.metrics, node.account)
        for request in batch.split() if owner.client.eventual else (batch,):
            owner.writer.submit(request)

    def _show_scripts(self, batch: SharedBatch) -> None:
        for socket_state, row in zip(batch.socket_states, batch.split(), strict=True):
            self._node.account.monitors.submitted(socket_state.owner.client, row.commands)

    def _dispatch(self, others: list[tuple[int, bytes | None]]) -> None:
        if len(others) > 1:  # the poller's order is not that of arrival, and a PUBLISH should not overtake a SUBSCRIBE
            others.sort(key=lambda item: not _SUBSCRIBE.match(item[1] or b""))
        for socket, data in others:
            socket_state = self._socket_states.get(socket)
            if socket_state is None:
                continue  # closed by another client's command just now
            if data is None:  # EOF or error: let the transport handle it
                self.remove(socket_state)
                socket_state.owner.transport.resume_reading()
            elif data:
                socket_state.owner.data_received(data)


def _close(socket_states: list[ClientSocket], error: Exception) -> None:
    """Report an unexpected exception raised while several sockets were handled together, and close all their
    connections.
    """
    containment.handle("connection", error)
    for socket_state in socket_states:
        socket_state.owner.client.close()
