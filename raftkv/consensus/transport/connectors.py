"""Opens and accepts peer connections, over plain TCP or over mutual TLS with node ids in the certificates."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable
from typing import Final

from raftkv.consensus.transport.handshake import HandshakeError
from raftkv.platform import sockets
from raftkv.tls.errors import is_plain
from raftkv.tls.names import member_name_error
from raftkv.tls.port import TlsPort
from raftkv.tls.transport import TlsTransport, open_connection

HANDSHAKES_MAX: Final = 32
"""The limit on concurrent TLS handshakes. A member that is turned away dials again."""


def set_socket_options(writer: asyncio.StreamWriter) -> None:
    """Disable Nagle's algorithm and enable keepalive probes.

    A machine that loses power never closes its connections. Without the probes, the restarted node would be refused as
    a duplicate id until the old connection timed out.
    """
    raw = writer.get_extra_info("socket")
    if raw is not None:
        sockets.set_low_latency(raw)
        sockets.set_keepalive(raw, idle_s=2, interval_s=1, probes=3)


def out_of_order_packets(writer: asyncio.StreamWriter) -> int:
    """Return how many packets have arrived on the connection behind a missing one, or 0 if the system does not tell."""
    raw = writer.get_extra_info("socket")
    return 0 if raw is None else sockets.out_of_order_packets(raw)


class Connector:
    """Opens and accepts plain TCP connections."""

    def accept(self, make: Callable[[], asyncio.Protocol], _refusal: bytes, /) -> asyncio.Protocol:
        """Return the protocol for an incoming connection.

        ``_refusal`` is the reply that the TLS subclass sends to a plaintext peer when TLS is required. It is unused
        here.
        """
        return make()

    async def dial(self, host: str, port: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Open a connection. Raises OSError."""
        return await asyncio.open_connection(host, port)

    def check_certificate(self, _writer: asyncio.StreamWriter, _peer: str, /) -> None:
        """Raise HandshakeError if the connection needs a certificate that identifies this peer, and has none."""


class TlsConnector(Connector):
    """Opens and accepts TLS connections. Unless TLS is required, falls back to plain TCP, but never for a bad
    certificate.
    """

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

    def check_certificate(self, writer: asyncio.StreamWriter, peer: str, /) -> None:
        is_needed = self._port.required or isinstance(writer.transport, TlsTransport)
        if is_needed and (problem := member_name_error(writer.get_extra_info("peercert"), peer, self._domain)):
            raise HandshakeError(problem)
