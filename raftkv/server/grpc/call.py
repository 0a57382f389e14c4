"""Serves one call on an HTTP/2 stream: authenticates, reads the request, runs the method and sends the status.

This uses grpclib's HTTP/2 layer and not its ``Server``, which buffers a message of any size, cannot decompress one, and
logs a traceback for each malformed request. The message is read only after authentication.

Source of the format: https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md
"""

from __future__ import annotations

import asyncio
import struct
import zlib
from collections.abc import AsyncGenerator, Awaitable
from contextlib import aclosing, closing, suppress
from typing import Final, TypeVar

from google.protobuf.message import DecodeError, Message
from grpclib.const import Status
from grpclib.metadata import decode_timeout, encode_grpc_message
from grpclib.protocol import Stream
from h2.errors import ErrorCodes
from h2.exceptions import H2Error

from raftkv.server import http_api
from raftkv.server.grpc import health
from raftkv.server.grpc.field_limit import check_field_count
from raftkv.server.grpc.methods import METHODS
from raftkv.server.grpc.statuses import status_of
from raftkv.server.http_api import LocalConnection, MessageBuffer, ProblemError
from raftkv.server.proxy import ProxyHost

M = TypeVar("M", bound=Message)

CLIENT_NAME: Final = "grpc"
CHUNK_BYTES: Final = 64 * 1024
"""A client must take this much of a response within STALLED_S."""
_RESPONSE_COPIES: Final = 4
"""While a response is sent, its data is in the reply parser, the reply, the message and the encoded message."""
_PREFIX: Final = struct.Struct("!?I")
"""Precedes each message: whether it is compressed, and its length."""
_WINDOW_BITS: Final = {"gzip": 16 + zlib.MAX_WBITS, "deflate": zlib.MAX_WBITS}
_CONTENT_TYPES: Final = ("application/grpc", "application/grpc+proto")
_RESPONSE_HEADERS: Final = (
    (":status", "200"),
    ("content-type", _CONTENT_TYPES[0]),
    ("grpc-accept-encoding", ",".join(("identity", *_WINDOW_BITS))),
)


class _StalledError(Exception):
    """The client takes no more data."""


class Call:
    """One call, from its headers to its trailers."""

    def __init__(self, stream: Stream, headers: list[tuple[str, str]], transport: asyncio.Transport) -> None:
        self._stream = stream
        self._headers = headers
        self._transport = transport
        self._path = dict(headers).get(":path", "")
        self.method = METHODS.get(self._path)
        self.status = Status.CANCELLED
        """How the call ended."""
        self._may_have_written = False
        self._has_sent_headers = False
        self._is_mid_message = False
        self._buffer: MessageBuffer | None = None
        """None for health checks, which are small and are also served without a node."""

    @property
    def name(self) -> str:
        """The method's name in metrics."""
        if self.method is None:
            return "Health" if self._path == health.PATH else "unknown"
        return self.method.name

    async def serve(self, node: ProxyHost | None) -> None:
        """Run the call to its end. ``node`` is None during recovery and shutdown."""
        with suppress(H2Error):  # the client has closed the stream or the connection
            try:
                if self._is_grpc():
                    await self._finish(await self._outcome(node))
                else:
                    self.status = Status.UNIMPLEMENTED
                    await self._in_time(self._stream.send_headers([(":status", "415")], end_stream=True))
            except _StalledError:
                self.status = Status.RESOURCE_EXHAUSTED
                self._stream.reset_nowait(ErrorCodes.ENHANCE_YOUR_CALM)
            if self._stream.closable:  # the rest of the request is not needed
                self._stream.reset_nowait()

    def _is_grpc(self) -> bool:
        """A web page cannot send this content type to another origin without a preflight, which fails here."""
        headers = dict(self._headers)
        return headers.get(":method") == "POST" and headers.get("content-type") in _CONTENT_TYPES

    async def _outcome(self, node: ProxyHost | None) -> ProblemError | None:
        try:
            async with asyncio.timeout(self._timeout_s()):
                await self._run(node)
        except TimeoutError:
            return ProblemError("TIMEOUT", "the call's deadline has passed", definite=not self._may_have_written)
        except ProblemError as error:
            return error.with_traceback(None)
        except (H2Error, _StalledError):
            raise
        except Exception as error:  # noqa: BLE001 -- fails only this call
            return http_api.internal_problem(error, "gRPC")
        return None

    async def _run(self, node: ProxyHost | None) -> None:
        if self._path == health.PATH:
            await self._send(health.check(node, await self._receive(health.Request, health.REQUEST_BYTES_MAX)))
            return
        if self.method is None:
            raise ProblemError("NOROUTE", f"the methods are {', '.join(METHODS)}")
        if node is None:
            raise http_api.not_serving()
        if self._header("idempotency-key") is not None:  # ignoring it would let a retry write twice
            raise ProblemError("INVALID", "the idempotency key belongs in the field idempotency_key, not in metadata")
        served = node.proxy.accept(None) if self.method.is_lasting else None
        self._buffer = MessageBuffer(node.clients.memory, self._transport)
        with closing(self._buffer), LocalConnection(node, self._transport, served) as connection:
            connection.client.name = CLIENT_NAME
            header = self._header("authorization")
            credentials = None if header is None else http_api.parse_authorization(header.encode("latin-1"))
            await http_api.log_in(connection, credentials)
            request = await self._receive(self.method.request_type, node.settings.api_max_body_bytes)
            self._may_have_written = self.method.may_write
            result = self.method.function(connection, request)
            if not isinstance(result, AsyncGenerator):
                await self._send(await result)
                return
            async with aclosing(result):
                async for response in result:
                    await self._send(response)
                    await asyncio.sleep(0)  # a long backlog must not starve the node

    def _hold(self, size: int) -> None:
        if self._buffer is not None:
            self._buffer.hold(size)

    # ------------------------------------------------------------ the request
    def _header(self, name: str) -> str | None:
        found = [value.strip(" \t") for key, value in self._headers if key == name]
        if len(found) > 1:
            raise ProblemError("INVALID", f"{name} is given twice")
        return found[0] if found else None

    def _timeout_s(self) -> float | None:
        header = self._header("grpc-timeout")
        try:
            return None if header is None else float(decode_timeout(header))
        except (ValueError, OverflowError):
            raise ProblemError("INVALID", "grpc-timeout is not a number with a unit") from None

    async def _receive(self, request_type: type[M], limit: int) -> M:
        try:
            async with asyncio.timeout(http_api.BODY_TIMEOUT_S):
                is_compressed, size = _PREFIX.unpack(await self._read(_PREFIX.size))
                _check_size(size, limit)
                data = await self._read_message(size)
        except TimeoutError:
            raise ProblemError("SLOW", f"the message did not arrive within {http_api.BODY_TIMEOUT_S:g} s") from None
        try:
            data = self._decompress(data, limit) if is_compressed else data
            check_field_count(data, request_type.DESCRIPTOR)
            return request_type.FromString(data)
        except DecodeError:
            raise ProblemError("INVALID", f"the message is not a valid {request_type.__name__}") from None

    async def _read_message(self, size: int) -> bytes:
        chunks = []
        for at in range(0, size, CHUNK_BYTES):
            self._hold(at)
            chunks.append(await self._read(min(CHUNK_BYTES, size - at)))
        self._hold(0)
        return b"".join(chunks)

    async def _read(self, size: int) -> bytes:
        with suppress(AssertionError):  # how grpclib reports a stream that ends early
            if len(data := await self._stream.recv_data(size)) == size:
                return data
        raise ProblemError("INVALID", "the request ended before its message did")

    def _decompress(self, data: bytes, limit: int) -> bytes:
        encoding = self._header("grpc-encoding")
        if encoding not in _WINDOW_BITS:
            raise ProblemError("ENCODING", f"compress messages with {' or '.join(_WINDOW_BITS)}, or not at all")
        decompressor = zlib.decompressobj(_WINDOW_BITS[encoding])
        with suppress(zlib.error):
            data = decompressor.decompress(data, limit + 1)
            _check_size(len(data), limit)
            if decompressor.eof and not decompressor.unused_data:
                return data
        raise ProblemError("INVALID", f"the message is not valid {encoding}")

    # ------------------------------------------------------------ the response
    async def _send(self, message: Message) -> None:
        if not self._has_sent_headers:
            await self._in_time(self._stream.send_headers(list(_RESPONSE_HEADERS)))
            self._has_sent_headers = True
        data = message.SerializeToString()
        data = _PREFIX.pack(False, len(data)) + data
        self._hold(_RESPONSE_COPIES * len(data))
        self._is_mid_message = True
        for at in range(0, len(data), CHUNK_BYTES):
            await self._in_time(self._stream.send_data(data[at : at + CHUNK_BYTES]))
        self._is_mid_message = False
        self._hold(0)

    async def _finish(self, error: ProblemError | None) -> None:
        self.status = Status.OK if error is None else status_of(error)
        if self._is_mid_message:  # trailers after a part of a message would be reported as corruption
            self._stream.reset_nowait(ErrorCodes.CANCEL)
            return
        trailers = [*(() if self._has_sent_headers else _RESPONSE_HEADERS), ("grpc-status", str(self.status.value))]
        if error is not None:
            problem = error.document()
            # Clients limit the size of trailers, and escaping can make a character twelve bytes long.
            message = f"{problem.code} {problem.detail}".encode()[: http_api.DETAIL_CHARACTERS_MAX]
            trailers += [
                ("grpc-message", encode_grpc_message(message.decode(errors="ignore"))),
                ("raftkv-error", problem.code),
                ("raftkv-definite", "true" if problem.definite else "false"),
            ]
        await self._in_time(self._stream.send_headers(trailers, end_stream=True))

    async def _in_time(self, sending: Awaitable[None]) -> None:
        try:
            async with asyncio.timeout(http_api.STALLED_S):
                await sending
        except TimeoutError:
            raise _StalledError from None
        except RuntimeError:
            if self._transport.is_closing():  # uvloop refuses writes before it reports the lost connection
                raise H2Error from None
            raise


def _check_size(size: int, limit: int) -> None:
    if size > limit:
        raise ProblemError("TOOLARGE", f"the message is above {limit} bytes; send less, or raise api_max_body_bytes")
