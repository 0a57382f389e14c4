"""What links run on: plain TCP, or TLS in which each side shows a certificate with its node id."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable
from typing import Final

from raftkv.tls.mistakes import is_plain
from raftkv.tls.names import why_no_member
from raftkv.tls.port import TlsPort
from raftkv.tls.transport import TlsTransport, open_connection

HANDSHAKES_MAX: Final = 32
"""Under way at once; a member that is turned away dials again."""


class Wires:
    """Plain TCP."""

    def accept(self, make: Callable[[], asyncio.Protocol], _refusal: bytes, /) -> asyncio.Protocol:
        """The protocol of a connection that arrives. The bytes are for one that lacks the TLS that is required."""
        return make()

    async def dial(self, host: str, port: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Raises OSError."""
        return await asyncio.open_connection(host, port)

    def doubt(self, _writer: asyncio.StreamWriter, _peer: str, /) -> str:
        """Why the other end cannot be this peer; empty if it can."""
        return ""


class TlsWires(Wires):
    """Where TLS is not required, members that do not speak it are spoken to without. A bad certificate never is."""

    def __init__(self, port: TlsPort, dialling: Callable[[], ssl.SSLContext], domain: str) -> None:
        self._port = port
        self._dialling = dialling
        self._domain = domain

    def accept(self, make: Callable[[], asyncio.Protocol], refusal: bytes, /) -> asyncio.Protocol:
        return self._port.accept(make, refusal, HANDSHAKES_MAX)

    async def dial(self, host: str, port: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        try:
            return await open_connection(host, port, self._dialling())
        except ssl.SSLError as error:
            if self._port.required or not is_plain(error):
                raise
        return await super().dial(host, port)

    def doubt(self, writer: asyncio.StreamWriter, peer: str, /) -> str:
        if self._port.required or isinstance(writer.transport, TlsTransport):
            return why_no_member(writer.get_extra_info("peercert"), peer, self._domain)
        return ""
