"""Reads all client sockets in one event loop callback.

For unpipelined commands the event loop overhead dominates: a callback per socket and a write call per reply. Here one
callback reads every ready socket and batches the data commands of idle connections, which are then executed and replied
to together (:mod:`raftkv.server.client_state.shared_batch`), and likewise their session requests
(:mod:`raftkv.server.client_state.session_batch`) and blocking commands (:mod:`raftkv.server.connections.pop_batches`).
Any other input goes to ``connection.data_received``, as usual in asyncio.

The transports remain in use. They write whatever a socket does not accept immediately, and they detect disconnects.
"""

from __future__ import annotations

import asyncio
import contextlib
import select
from collections.abc import Iterable
from typing import Final

from raftkv.fast import ClientSocket, read_sockets
from raftkv.fast.plain import SESSION, CommandBatch
from raftkv.server.client_state import SessionBatch, SharedBatch
from raftkv.server.connections.host import ConnectionHost, ReadableConnection
from raftkv.server.connections.pop_batches import PopBatcher
from raftkv.server.runtime import InputRound
from raftkv.server.telemetry import containment
from raftkv.tls.transport import TlsTransport

SOCKETS_MAX: Final = 256
"""Maximum sockets read per event loop iteration. The rest are read in the next one."""


class BatchReader:
    """Polls a node's client sockets with its own epoll instance and batches their commands."""

    def __init__(self, node: ConnectionHost, input_round: InputRound) -> None:
        self._node = node
        self._loop = asyncio.get_running_loop()
        self._socket_states: dict[int, ClientSocket] = {}
        self._pops = PopBatcher(node)
        self._epoll = select.epoll()
        self._loop.add_reader(self._epoll.fileno(), input_round.run)
        input_round.read_input = self._read

    def close(self) -> None:
        """Stop reading. The connections must already be closed."""
        self._loop.remove_reader(self._epoll.fileno())
        self._socket_states.clear()
        self._epoll.close()

    # ------------------------------------------------------------ registration
    def add(self, connection: ReadableConnection) -> None:
        transport, socket_state = connection.transport, connection.client.socket_state
        if transport.is_closing():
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
        if self._socket_states.pop(socket, None) is not None:
            with contextlib.suppress(OSError):  # not watched now
                self._epoll.unregister(socket)

    def set_reading(self, socket: int, enabled: bool) -> None:
        if enabled:
            self._epoll.register(socket, select.EPOLLIN)
        else:
            self._epoll.unregister(socket)

    def ready_sockets(self) -> Iterable[int]:
        return dict(self._epoll.poll(0, len(self._socket_states))) if self._socket_states else ()

    # ------------------------------------------------------------ reading
    def _read(self) -> None:
        if not self._socket_states or not (events := self._epoll.poll(0, SOCKETS_MAX)):
            return
        node = self._node
        settings, routing = node.settings, node.routing
        try:
            table = None if routing.slow_path_only else routing.table
            batches, others = read_sockets(events, self._socket_states, settings.proto_max_bulk_len, node.now, table)
        except Exception as error:  # noqa: BLE001 -- what was read from these sockets is lost
            _close([self._socket_states[socket] for socket, _ in events if socket in self._socket_states], error)
            return
        for found in batches:
            try:
                if found[4] == SESSION:
                    self._submit_sessions(found)
                    continue
                batch = SharedBatch(found, settings.client_output_buffer_limit, node.metrics)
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

    def _submit_sessions(self, found: CommandBatch) -> None:
        node, owner = self._node, found[1][0].owner
        batch = SessionBatch(found, node.settings.client_output_buffer_limit, node.metrics, node.account)
        for request in batch.split() if owner.client.eventual else (batch,):
            owner.writer.submit(request)

    def _show_scripts(self, batch: SharedBatch) -> None:
        for socket_state, row in zip(batch.socket_states, batch.split(), strict=True):
            self._node.account.monitors.submitted(socket_state.owner.client, row.commands)

    def _dispatch(self, others: list[tuple[int, bytes | None]]) -> None:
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
