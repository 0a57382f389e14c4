"""Opens and accepts peer connections, over plain TCP or over mutual TLS with node ids in the certificates."""

from __future__ import annotations

import asyncio
import socket
import ssl
import sys
from collections.abc import Callable
from typing import Final

from raftkv.consensus.transport.handshake import HandshakeError
from raftkv.tls.errors import is_plain
from raftkv.tls.names import member_name_error
from raftkv.tls.port import TlsPort
from raftkv.tls.transport import TlsTransport, open_connection

HANDSHAKES_MAX: Final = 32
"""The limit on concurrent TLS handshakes. A member that is turned away dials again."""
KEEPALIVE_OPTIONS: Final = {"TCP_KEEPIDLE": 2, "TCP_KEEPINTVL": 1, "TCP_KEEPCNT": 3, "TCP_USER_TIMEOUT": 5_000}
"""TCP keepalive options in seconds (the last in milliseconds). A machine that loses power never closes its connections.
Without these options, the restarted node would be refused as a duplicate id until the old connection timed out.
"""
_OUT_OF_ORDER: Final = slice(224, 228)
"""The field ``tcpi_rcv_ooopack`` in the ``tcp_info`` of Linux 5.4 and later."""


def set_socket_options(writer: asyncio.StreamWriter) -> None:
    """Disable Nagle's algorithm and enable keepalive probes."""
    raw = writer.get_extra_info("socket")
    if raw is not None:
        raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        raw.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in KEEPALIVE_OPTIONS.items():
            if hasattr(socket, name):  # Linux
                raw.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def out_of_order_packets(writer: asyncio.StreamWriter) -> int:
    """Return how many packets have arrived on the connection behind a missing one, or 0 if the system does not tell."""
    raw = writer.get_extra_info("socket")
    if raw is None or sys.platform != "linux":
        return 0
    try:
        info = raw.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _OUT_OF_ORDER.stop)
    except OSError:  # the connection has closed
        return 0
    return int.from_bytes(info[_OUT_OF_ORDER], sys.byteorder)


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
