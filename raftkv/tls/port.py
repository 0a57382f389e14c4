"""Handles new connections on a TLS port until they are handed to the application protocol or rejected.

The first byte distinguishes TLS from every plaintext protocol in use. One port can therefore accept both during a
rolling switch, and where TLS is required a plaintext client gets an error in its own protocol.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable
from typing import Final, cast

from raftkv.tls.mistakes import explain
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
        self.arrivals: dict[_Arrival, None] = {}
        """The connections that have not finished their handshake, oldest first."""

    def accept(self, make: Callable[[], asyncio.Protocol], refusal: bytes, room: int) -> asyncio.Protocol:
        """Return the protocol for a new connection. Once the connection is admitted, ``make`` creates its replacement.

        ``refusal`` is the reply to a plaintext client. Each pending connection holds a file descriptor, so when there
        are more than ``capacity`` the oldest is closed.
        """
        return _Arrival(self, make, refusal, room)

    def close(self) -> None:
        """Abort the connections that are still in their handshake."""
        for one in list(self.arrivals):
            one.transport.abort()


class _Arrival(asyncio.Protocol):
    def __init__(self, port: TlsPort, make: Callable[[], asyncio.Protocol], refusal: bytes, room: int) -> None:
        self._port = port
        self._make = make
        self._refusal = refusal
        self._room = room
        self._spoke = self._refused = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self._host = (transport.get_extra_info("peername") or "?")[0]
        self._timer = asyncio.get_running_loop().call_later(HANDSHAKE_S, self._time_is_up)
        arrivals = self._port.arrivals
        arrivals[self] = None
        if len(arrivals) > self._room:
            next(iter(arrivals))._end("too many connections are open, and its handshake was the oldest")

    def data_received(self, data: bytes) -> None:
        if self._refused:
            return
        self._spoke = True
        if data[0] == HANDSHAKE_BYTE:
            TlsTransport(self._port.context(), self._let_in, self._failed).take_over(self.transport, data)
        elif self._port.required:
            self.transport.write(self._refusal)
            self._refuse("it came without TLS")
        else:
            self._let_in_plain(data)

    def connection_lost(self, _error: Exception | None) -> None:
        self._leave()

    def _leave(self) -> None:
        self._timer.cancel()
        self._port.arrivals.pop(self, None)

    def _let_in(self) -> asyncio.Protocol:
        self._leave()
        return self._make()

    def _let_in_plain(self, data: bytes) -> None:
        protocol = self._let_in()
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
            self._leave()
        else:
            self.transport.set_protocol(self)
            self.transport.write_eof()

    def _end(self, why: str) -> None:
        self.transport.abort()
        self._refuse(why)

    def _time_is_up(self) -> None:
        if self._spoke or self._port.required:
            self._end(f"it did not finish the handshake within {HANDSHAKE_S:g} s")
        elif not self.transport.is_closing():
            self._let_in_plain(b"")  # a pool may connect long before it sends anything
