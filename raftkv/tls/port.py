"""Connections that arrive where TLS is spoken, until they are somebody else's or refused.

The first byte tells TLS from all that is spoken without. So one port can take both while a cluster changes over, and
whoever comes without where it is required gets an answer in their own protocol.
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
"""From connecting to the end of the handshake, however it trickles."""


class TlsPort:
    """Of one listening address."""

    def __init__(
        self, context: Callable[[], ssl.SSLContext], refused: Callable[[str, str], None], *, required: bool
    ) -> None:
        """``context`` is asked for each connection; ``refused`` is told the host, and why."""
        self.context = context
        self.refused = refused
        self.required = required
        self.arrivals: dict[_Arrival, None] = {}
        """The oldest first."""

    def accept(self, make: Callable[[], asyncio.Protocol], refusal: bytes, room: int) -> asyncio.Protocol:
        """The protocol of a new connection, which ``make`` replaces when it is let in.

        ``refusal`` answers plain text. Each arrival holds a descriptor, so above ``room`` of them the oldest is closed.
        """
        return _Arrival(self, make, refusal, room)

    def close(self) -> None:
        """End those that are not let in yet."""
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
        """It is left to close first: closing on what it still sends would reset the connection, and lose the answer."""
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
            self._let_in_plain(b"")  # a pool connects long before it has something to say
