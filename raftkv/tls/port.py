"""Handles new connections on a TLS port until they are handed to the application protocol or rejected.

The first byte distinguishes TLS from every plaintext protocol in use. One port can therefore accept both during a
rolling switch, and where TLS is required a plaintext client gets an error in its own protocol.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable
from typing import Final, cast

from raftkv.tls.errors import explain
from raftkv.tls.transport import TlsTransport

HANDSHAKE_BYTE: Final = 0x16
HANDSHAKE_S: Final = 10.0
"""The deadline from connect to the end of the handshake, however slowly the bytes arrive."""


class TlsPort:
    """Accepts the TLS (and optionally plaintext) connections of one listening address."""

    def __init__(
        self, context: Callable[[], ssl.SSLContext], refused: Callable[[str, str], None], *, required: bool
    ) -> None:
        """``context`` is called for each connection. ``refused`` is called with the host and reason of each
        rejection.
        """
        self.context = context
        self.refused = refused
        self.required = required
        self.pending: dict[_PendingConnection, None] = {}
        """The connections that have not finished their handshake, oldest first."""

    def accept(self, make: Callable[[], asyncio.Protocol], refusal: bytes, capacity: int) -> asyncio.Protocol:
        """Return a temporary asyncio protocol that handles a new connection until it is admitted or rejected.

        Once the connection is admitted, ``make`` creates the application protocol that takes over. ``refusal`` is sent
        to a plaintext client if TLS is required. Each waiting connection holds a file descriptor, so the oldest is
        closed when more than ``capacity`` are waiting.
        """
        return _PendingConnection(self, make, refusal, capacity)

    def close(self) -> None:
        """Abort the connections that are still in their handshake."""
        for connection in list(self.pending):
            connection.transport.abort()


class _PendingConnection(asyncio.Protocol):
    def __init__(self, port: TlsPort, make: Callable[[], asyncio.Protocol], refusal: bytes, capacity: int) -> None:
        self._port = port
        self._make = make
        self._refusal = refusal
        self._capacity = capacity
        self._received_data = self._refused = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self._host = (transport.get_extra_info("peername") or "?")[0]
        self._timer = asyncio.get_running_loop().call_later(HANDSHAKE_S, self._on_timeout)
        pending = self._port.pending
        pending[self] = None
        if len(pending) > self._capacity:
            next(iter(pending))._abort("too many connections are open, and this was the oldest pending handshake")

    def data_received(self, data: bytes) -> None:
        if self._refused:
            return
        self._received_data = True
        if data[0] == HANDSHAKE_BYTE:
            TlsTransport(self._port.context(), self._admit, self._failed).take_over(self.transport, data)
        elif self._port.required:
            self.transport.write(self._refusal)
            self._refuse("it connected without TLS")
        else:
            self._admit_plain(data)

    def connection_lost(self, _error: Exception | None) -> None:
        self._unregister()

    def _unregister(self) -> None:
        self._timer.cancel()
        self._port.pending.pop(self, None)

    def _admit(self) -> asyncio.Protocol:
        self._unregister()
        return self._make()

    def _admit_plain(self, data: bytes) -> None:
        protocol = self._admit()
        self.transport.set_protocol(protocol)
        protocol.connection_made(self.transport)
        if data and not self.transport.is_closing():
            protocol.data_received(data)

    def _failed(self, error: Exception) -> None:
        self._refuse(explain(error))

    def _refuse(self, why: str) -> None:
        """Reject the connection, but let the client close first. Closing with unread input would send RST and lose the
        reply.
        """
        if not self._refused:
            self._refused = True
            self._port.refused(self._host, why)
        if self.transport.is_closing():
            self._unregister()
        else:
            self.transport.set_protocol(self)
            self.transport.write_eof()

    def _abort(self, why: str) -> None:
        self.transport.abort()
        self._refuse(why)

    def _on_timeout(self) -> None:
        if self._received_data or self._port.required:
            self._abort(f"it did not finish the handshake within {HANDSHAKE_S:g} s")
        elif not self.transport.is_closing():
            self._admit_plain(b"")  # a pool may connect long before it sends anything
