"""A TLS layer for one connection. The layer sits between the socket's asyncio transport and the application protocol,
acting as a protocol towards the former and as a transport towards the latter.

asyncio's own TLS layer does not expose encryption and decryption, and a node needs both. Client sockets are read in
batches, bypassing their transports (:meth:`TlsTransport.decrypt`), and replies to peers are sent from other threads
(:meth:`TlsTransport.encrypt`). This layer also delivers replies to a half-closed client, and tells a rejected client
why it was rejected.

Only an incomplete record is buffered, so flow control and limits are those of the socket's transport. EOF without
close_notify is treated as a normal close, because every application protocol in use knows the length of its messages.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, cast

RECORD_BYTES: Final = 16 * 1024
"""The maximum plaintext size of a TLS record."""
CHUNK_BYTES: Final = 2 * RECORD_BYTES
"""The most data passed to OpenSSL at once, because its buffers never shrink."""


class TlsTransport(asyncio.Transport):
    """A TLS connection over a socket transport. The application protocol is created when the handshake completes."""

    raw: asyncio.Transport
    """The socket's transport."""

    def __init__(
        self,
        context: ssl.SSLContext,
        make: Callable[[], asyncio.Protocol],
        failed: Callable[[Exception], None],
    ) -> None:
        """Create the TLS layer. Exactly one callback is called: ``make`` if the handshake succeeds, or else ``failed``.

        After ``failed``, the caller must close :attr:`raw`.
        """
        super().__init__()
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        accepts = context.protocol == ssl.PROTOCOL_TLS_SERVER
        self._ssl = context.wrap_bio(self._incoming, self._outgoing, server_side=accepts)
        self._make = make
        self._failed = failed
        self._protocol: asyncio.Protocol | None = None
        self._certificate: object = None
        self._error: ssl.SSLError | None = None
        """The error or alert that ended the connection. In TLS 1.3 a client learns of a rejection only after its
        handshake.
        """
        self._ended = False
        """Whether input has ended, so that any further data is ignored."""

    # ------------------------------------------------------------ encryption
    def decrypt(self, data: bytes) -> bytes:
        """Return the plaintext of the records that ``data`` completes. A corrupt record aborts the connection."""
        if len(data) > CHUNK_BYTES:
            return _in_chunks(self.decrypt, data)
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
            # TLS's own responses are sent only with the next reply, so limit how much of them may pile up.
            if self._outgoing.pending > RECORD_BYTES:
                self.abort()
            return plain
        except ssl.SSLError as error:
            self._error = error.with_traceback(None)
            self.abort()
            return b""
        self._ended = True  # close_notify; the protocol gets EOF after the preceding data
        asyncio.get_running_loop().call_soon(self._deliver_eof)
        return plain

    def encrypt(self, data: bytes) -> bytes:
        """Encrypt ``data`` into records. Records are numbered, so the caller must send all of them, in order."""
        if len(data) > CHUNK_BYTES:
            return _in_chunks(self.encrypt, data)
        try:
            self._ssl.write(data)
        except ssl.SSLError:
            if not self.raw.is_closing():
                raise
        return self._outgoing.read()

    def write_records(self, records: bytes) -> None:
        """Send records that are already encrypted."""
        if records and not self.raw.is_closing():
            self.raw.write(records)

    # ------------------------------------------------------------ as a protocol
    def take_over(self, raw: asyncio.Transport, arrived: bytes = b"") -> None:
        """Start the handshake on a connection. ``arrived`` holds the bytes that were already read from it."""
        self.raw = raw
        raw.set_protocol(cast("asyncio.Protocol", self))
        self._continue_handshake(arrived)

    def _continue_handshake(self, data: bytes) -> None:
        self._incoming.write(data)
        try:
            self._ssl.do_handshake()
            self._certificate = self._ssl.getpeercert()  # read it now, because it is unavailable after an error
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
            self._continue_handshake(data)
        elif plain := self.decrypt(data):
            self._protocol.data_received(plain)

    def eof_received(self) -> bool:
        if self._protocol is None:
            return False
        if not self._ended:
            self._ended = True
            self._deliver_eof()
        return True

    def _deliver_eof(self) -> None:
        if self._protocol is not None and not self.raw.is_closing() and not self._protocol.eof_received():
            self.close()

    def connection_lost(self, error: Exception | None) -> None:
        protocol, self._protocol = self._protocol, None  # break the reference cycle, because a node rarely runs the GC
        if protocol is None:
            self._fail(ConnectionResetError("it closed the connection during the TLS handshake"))
        else:
            self._ended = True
            protocol.connection_lost(error or self._error)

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
        """Send close_notify after the pending data and close, without waiting for the remote side's close_notify."""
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


def _in_chunks(work: Callable[[bytes], bytes], data: bytes) -> bytes:
    return b"".join([work(data[at : at + CHUNK_BYTES]) for at in range(0, len(data), CHUNK_BYTES)])


async def open_connection(
    host: str, port: int, context: ssl.SSLContext
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Like ``asyncio.open_connection``, but over a :class:`TlsTransport`.

    This function does not check the host name in the server's certificate, and has no timeout. Both are up to the
    caller.
    """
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
