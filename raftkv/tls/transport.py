"""One TLS connection of a node: a protocol to the socket's transport, and a transport to the protocol above.

The event loop has such a layer, but keeps the cipher to itself. A node needs it: the sockets of all clients are read
together, past their transports (:meth:`TlsTransport.decrypt`), and members are answered from other threads
(:meth:`TlsTransport.encrypt`). Also, a client that has closed its half still gets its replies here, and one that is
refused is told why.

Nothing is buffered but an incomplete record, so flow control and limits are those of the socket's transport. An end
without close_notify counts as an end: all protocols above know the length of their messages.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, cast

RECORD_BYTES: Final = 16 * 1024
"""Most plain text in one record."""
PIECE_BYTES: Final = 2 * RECORD_BYTES
"""Given to OpenSSL at once: its buffers keep the largest size that they ever had."""


class TlsTransport(asyncio.Transport):
    """The protocol above is made when the handshake is over."""

    raw: asyncio.Transport
    """The socket's transport."""

    def __init__(
        self,
        context: ssl.SSLContext,
        make: Callable[[], asyncio.Protocol],
        failed: Callable[[Exception], None],
    ) -> None:
        """Either ``make`` is called or ``failed``, whose owner then has to close :attr:`raw`."""
        super().__init__()
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        accepts = context.protocol == ssl.PROTOCOL_TLS_SERVER
        self._ssl = context.wrap_bio(self._incoming, self._outgoing, server_side=accepts)
        self._make = make
        self._failed = failed
        self._protocol: asyncio.Protocol | None = None
        self._certificate: object = None
        self._damage: ssl.SSLError | None = None
        """Or an alert: in TLS 1.3 a dialler hears only after its handshake that it is refused."""
        self._ended = False
        """The other side sends nothing more that counts."""

    # ------------------------------------------------------------ the cipher
    def decrypt(self, data: bytes) -> bytes:
        """The plain text of the records that ``data`` completes. Damage ends the connection."""
        if len(data) > PIECE_BYTES:
            return _in_pieces(self.decrypt, data)
        plain, incoming = b"", self._incoming
        if self._ended:
            return plain
        incoming.write(data)
        try:
            while record := self._ssl.read(RECORD_BYTES):
                plain += record
                if not incoming.pending:
                    return plain
        except ssl.SSLWantReadError:
            if self._outgoing.pending > RECORD_BYTES:  # what TLS answers by itself leaves with the next reply only
                self.abort()
            return plain
        except ssl.SSLError as error:
            self._damage = error.with_traceback(None)
            self.abort()
            return b""
        self._ended = True  # by close_notify, which the protocol hears of after the data before it
        asyncio.get_running_loop().call_soon(self._tell_end)
        return plain

    def encrypt(self, data: bytes) -> bytes:
        """Records, which are numbered: all of them must be sent, and in this order."""
        if len(data) > PIECE_BYTES:
            return _in_pieces(self.encrypt, data)
        try:
            self._ssl.write(data)
        except ssl.SSLError:
            if not self.raw.is_closing():
                raise
        return self._outgoing.read()

    def write_records(self, records: bytes) -> None:
        """Send what is encrypted already."""
        if records and not self.raw.is_closing():
            self.raw.write(records)

    # ------------------------------------------------------------ as a protocol
    def take_over(self, raw: asyncio.Transport, arrived: bytes = b"") -> None:
        """Begin the handshake on a connection from which so much was read already."""
        self.raw = raw
        raw.set_protocol(cast("asyncio.Protocol", self))
        self._shake(arrived)

    def _shake(self, data: bytes) -> None:
        self._incoming.write(data)
        try:
            self._ssl.do_handshake()
            self._certificate = self._ssl.getpeercert()  # after damage it could not be asked for
        except ssl.SSLWantReadError:
            self._flush()
        except (ssl.SSLError, ValueError) as error:
            self._flush()  # the alert
            self._fail(error)
        else:
            self._flush()
            self._protocol = self._make()
            self._protocol.connection_made(self)
            self.data_received(b"")

    def _flush(self) -> None:
        self.write_records(self._outgoing.read())

    def _fail(self, error: Exception) -> None:
        if not self._ended:
            self._ended = True
            self._failed(error)

    def data_received(self, data: bytes) -> None:
        if self._ended:
            return
        if self._protocol is None:
            self._shake(data)
        elif plain := self.decrypt(data):
            self._protocol.data_received(plain)

    def eof_received(self) -> bool:
        if self._protocol is None:
            return False
        if not self._ended:
            self._ended = True
            self._tell_end()
        return True

    def _tell_end(self) -> None:
        if self._protocol is not None and not self.raw.is_closing() and not self._protocol.eof_received():
            self.close()

    def connection_lost(self, error: Exception | None) -> None:
        protocol, self._protocol = self._protocol, None  # no cycle is left: a node seldom collects them
        if protocol is None:
            self._fail(ConnectionResetError("it closed the connection during the TLS handshake"))
        else:
            self._ended = True
            protocol.connection_lost(error or self._damage)

    def pause_writing(self) -> None:
        if self._protocol is not None:
            self._protocol.pause_writing()

    def resume_writing(self) -> None:
        if self._protocol is not None:
            self._protocol.resume_writing()

    # ------------------------------------------------------------ as a transport
    def write(self, data: bytes | bytearray | memoryview) -> None:
        self.write_records(self.encrypt(bytes(data)))

    def close(self) -> None:
        """Say close_notify after all that was written; the other side's is not waited for."""
        self._ended = True
        if not self.raw.is_closing():
            with suppress(ssl.SSLError):
                self._ssl.unwrap()
            self._flush()
            self.raw.close()

    def abort(self) -> None:
        self._ended = True
        self.raw.abort()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        if name == "peercert":
            return self._certificate
        if name == "sslcontext":
            return self._ssl.context
        return self.raw.get_extra_info(name, default)

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = cast("asyncio.Protocol", protocol)

    def is_closing(self) -> bool:
        return self.raw.is_closing()

    def pause_reading(self) -> None:
        self.raw.pause_reading()

    def resume_reading(self) -> None:
        self.raw.resume_reading()

    def get_write_buffer_size(self) -> int:
        return self.raw.get_write_buffer_size()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self.raw.set_write_buffer_limits(high, low)


def _in_pieces(work: Callable[[bytes], bytes], data: bytes) -> bytes:
    return b"".join([work(data[at : at + PIECE_BYTES]) for at in range(0, len(data), PIECE_BYTES)])


async def open_connection(
    host: str, port: int, context: ssl.SSLContext
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """As asyncio's, over a :class:`TlsTransport`. Checking names, and a time limit, are up to the caller."""
    loop = asyncio.get_running_loop()
    reader = asyncio.StreamReader()
    protocol = asyncio.StreamReaderProtocol(reader)
    outcome: asyncio.Queue[Exception | None] = asyncio.Queue()

    def make() -> asyncio.Protocol:
        outcome.put_nowait(None)
        return protocol

    raw, _ = await loop.create_connection(asyncio.Protocol, host, port)
    try:
        if raw.is_closing():
            raise ConnectionResetError
        transport = TlsTransport(context, make, outcome.put_nowait)
        transport.take_over(raw)
        if error := await outcome.get():
            raise error
    except BaseException:
        raw.close()
        raise
    return reader, asyncio.StreamWriter(transport, protocol, reader, loop)
