"""The listener for ``grpc_listen``, and its HTTP/2 connections."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final, cast

from grpclib.config import Configuration
from grpclib.protocol import AbstractHandler, EventsProcessor, H2Protocol, Stream
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.events import DataReceived, Event

from raftkv.config import Settings
from raftkv.server.grpc.call import Call
from raftkv.server.monitoring import SHUTDOWN_TIMEOUT_S, RejectConnection, listen
from raftkv.server.proxy import ProxyHost
from raftkv.server.telemetry import Metrics, internal_errors
from raftkv.tls.port import TlsPort

IDLE_S: Final = 60.0
"""A connection without calls is closed after this long. Clients reconnect by themselves."""
WINDOW_BYTES: Final = 1024 * 1024
"""The flow control window, which bounds what a connection can send before it has authenticated."""
_CONFIG: Final = Configuration(
    http2_connection_window_size=WINDOW_BYTES, http2_stream_window_size=WINDOW_BYTES
).__for_server__()
_H2_CONFIG: Final = H2Configuration(client_side=False, header_encoding="latin-1", validate_inbound_headers=False)
"""h2 would end all calls of a connection over one header that gRPC libraries allow, such as a value with a trailing
space. Each call checks the headers that it uses, and passes none on.
"""


def _without_tls() -> bytes:
    """Return the frames that tell a plaintext client to use TLS."""
    connection = H2Connection(_H2_CONFIG)
    connection.initiate_connection()
    connection.close_connection(ErrorCodes.INADEQUATE_SECURITY, b"this port requires TLS")
    return connection.data_to_send()


class GrpcServer:
    """Accepts connections, and runs each of their calls as a task."""

    def __init__(self, settings: Settings, tls: TlsPort | None, metrics: Metrics) -> None:
        self._address = settings.grpc_listen
        self._connections_max = settings.api_max_connections
        self._tls = tls
        self._without_tls = _without_tls()
        self._listener: asyncio.Server | None = None
        self.metrics = metrics
        self.connections: set[_Connection] = set()
        self.node: ProxyHost | None = None
        """The running node, or None during recovery and shutdown."""

    async def start(self) -> None:
        """Start listening. Raises ConfigError if the address is in use or is not local."""
        self._listener = await listen("grpc_listen", self._address, self._accept)

    def _accept(self) -> asyncio.Protocol:
        if self._tls is None:
            return self._make_protocol()
        return self._tls.accept(self._make_protocol, self._without_tls, self._connections_max - len(self.connections))

    def _make_protocol(self) -> asyncio.Protocol:
        return _Connection(self) if len(self.connections) < self._connections_max else RejectConnection()

    async def stop(self) -> None:
        """Stop listening, let the calls send their status, and close the connections. Call this after the node has
        stopped, which ends every call that it was serving.
        """
        if self._listener is not None:
            self._listener.close()
        if tasks := [task for connection in self.connections for task in connection.calls.tasks.values()]:
            await asyncio.wait(tasks, timeout=SHUTDOWN_TIMEOUT_S)
        for connection in list(self.connections):
            connection.go_away()


class _Calls(AbstractHandler):
    """The running calls of one connection."""

    transport: asyncio.Transport

    def __init__(self, server: GrpcServer) -> None:
        self._server = server
        self._loop = asyncio.get_running_loop()
        self.tasks: dict[Stream, asyncio.Task[None]] = {}
        self.last_active = self._loop.time()

    def accept(self, stream: Stream, headers: list[tuple[str, str]], release_stream: Callable[[], None]) -> None:
        call = Call(stream, headers, self.transport)
        task = self.tasks[stream] = self._loop.create_task(self._serve(call))
        task.add_done_callback(partial(self._finished, stream, call, release_stream))  # also if it never started

    async def _serve(self, call: Call) -> None:
        await call.serve(self._server.node)

    def _finished(self, stream: Stream, call: Call, release: Callable[[], None], task: asyncio.Task[None]) -> None:
        del self.tasks[stream]
        release()
        self.last_active = self._loop.time()
        self._server.metrics.grpc_calls[call.name, call.status.name] += 1
        if not task.cancelled() and (error := task.exception()) is not None:
            internal_errors.report("http", error, method="gRPC")
            self.transport.abort()

    def cancel(self, stream: Stream) -> None:
        self.tasks[stream].cancel()

    def close(self) -> None:
        for task in self.tasks.values():
            task.cancel()


class _Events(EventsProcessor):
    def process(self, event: Event) -> None:
        """Ignore frames of unknown types, as HTTP/2 requires. grpclib raises an exception for them."""
        if type(event) in getattr(self, "processors", ()):  # closing deletes the attribute
            super().process(event)

    def process_data_received(self, event: DataReceived) -> None:
        """Skip empty frames. grpclib takes one for the end of the stream, and flow control does not limit their number."""
        if event.flow_controlled_length:
            super().process_data_received(event)


class _Connection(H2Protocol):
    """One HTTP/2 connection."""

    def __init__(self, server: GrpcServer) -> None:
        self._server = server
        self.calls = _Calls(server)
        super().__init__(self.calls, _CONFIG, _H2_CONFIG)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = self.calls.transport = cast("asyncio.Transport", transport)
        self._server.connections.add(self)
        self._timer = asyncio.get_running_loop().call_later(IDLE_S, self._check_idle)
        super().connection_made(transport)
        self.processor = _Events(self.calls, self.connection)

    def data_received(self, data: bytes) -> None:
        if not self._transport.is_closing():
            super().data_received(data)

    def pause_writing(self) -> None:
        """Also stop reading, or the answers to pings would pile up without a limit."""
        super().pause_writing()
        self._transport.pause_reading()

    def resume_writing(self) -> None:
        super().resume_writing()
        if not self._transport.is_closing():
            self._transport.resume_reading()
            self.connection.flush()  # grpclib holds back the resets of streams while writing is paused

    def connection_lost(self, exc: BaseException | None) -> None:
        self._timer.cancel()
        self._server.connections.discard(self)
        super().connection_lost(exc)

    def _check_idle(self) -> None:
        loop = asyncio.get_running_loop()
        left_s = IDLE_S if self.calls.tasks else self.calls.last_active + IDLE_S - loop.time()
        self._timer = loop.call_later(left_s if left_s > 0 else IDLE_S, self._check_idle)
        if left_s > 0:
            return
        if self._transport.is_closing():  # it has not taken its last data
            self._transport.abort()
        else:
            self.go_away()

    def go_away(self) -> None:
        """Close with GOAWAY, which tells the client that its later calls did not run and can be sent elsewhere."""
        if not self._transport.is_closing():
            self.connection._connection.close_connection()
            self.connection.flush()
            self.processor.close()
