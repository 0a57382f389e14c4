"""A simple blocking RESP connection to one node, used by the shell and by administrative tools."""

from __future__ import annotations

import socket
from ssl import SSLContext, SSLError
from typing import Final, NamedTuple, Self

from raftkv.admin import tls
from raftkv.admin.resp import encode
from raftkv.errors import PartialError, RaftKVError, UnknownOutcomeError
from raftkv.protocol.typed import ErrorText, Map, Parser, Push, Value
from raftkv.tls.errors import explain

RECEIVE_SIZE: Final = 1024 * 1024
CONNECT_TIMEOUT_S: Final = 5.0


class ReplyError(RaftKVError):
    """An error reply from the server; ``str(error)`` is its text."""

    def __init__(self, text: str) -> None:
        code, _, message = text.partition(" ")
        super().__init__(message, code=code)
        self.definite = code not in {UnknownOutcomeError.code, PartialError.code}


class TlsTarget(NamedTuple):
    """The TLS settings for one node, for a program that connects to several clusters."""

    context: SSLContext
    server_name: str


class Connection:
    """A blocking request/reply connection. Methods raise OSError (refused, timed out, closed) and ProtocolError.

    ``timeout_s`` bounds each wait for data; None waits indefinitely. Without ``tls_target``, TLS is configured in
    :mod:`raftkv.admin.tls`.
    """

    def __init__(
        self, host: str, port: int, *, timeout_s: float | None = None, tls_target: TlsTarget | None = None
    ) -> None:
        context, server_name = tls_target or (tls.context(), host)
        self._socket = socket.create_connection((host, port), timeout_s or CONNECT_TIMEOUT_S)
        if context is not None:
            try:
                self._socket = context.wrap_socket(self._socket, server_hostname=server_name)
            except SSLError as error:
                raise ConnectionError(explain(error)) from error
        self._socket.settimeout(timeout_s)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._parser = Parser()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the socket; closing twice does nothing."""
        self._socket.close()

    @property
    def stream(self) -> socket.socket:
        """The underlying socket, for callers that take over reading and writing."""
        return self._socket

    def send(self, data: bytes) -> None:
        """Write bytes that are already RESP or inline commands."""
        self._socket.sendall(data)

    def receive(self) -> bytes:
        """Return the next bytes received, unparsed."""
        try:
            data = self._socket.recv(RECEIVE_SIZE)
        except SSLError as error:  # a rejected client certificate is reported on the first read
            raise ConnectionError(explain(error)) from error
        if not data:
            raise ConnectionResetError("the server closed the connection")
        return data

    def read(self) -> Value:
        """Return the next reply or push message. An error reply is returned, not raised."""
        while (found := self._parser.next_reply()) is None:
            self._parser.feed(self.receive())
        return found[0]

    def call(self, *argv: bytes | str | int) -> Value:
        """Send one command and return its reply, skipping push messages that precede the reply."""
        self.send(encode(argv))
        while isinstance(reply := self.read(), Push):
            pass
        return reply

    def request(self, *argv: bytes | str | int) -> Value:
        """Like :meth:`call`, but raise ReplyError for an error reply."""
        reply = self.call(*argv)
        if isinstance(reply, ErrorText):
            raise ReplyError(reply)
        return reply

    def handshake(self, *, password: str = "", user: str = "", database: str = "0", resp3: bool = False) -> None:
        """Send AUTH, HELLO and SELECT as needed. Raises ReplyError if the server rejects any of them."""
        if password:
            self.request("AUTH", *([user] if user else []), password)
        if resp3:
            self.request("HELLO", 3)
        if database != "0":
            self.request("SELECT", database)


def as_fields(reply: Value) -> dict[str, str]:
    """Convert a field/value reply (a map or a flat array) to a dict of strings.

    Raises ReplyError for an error reply, and ValueError for a reply of another shape.
    """
    if isinstance(reply, ErrorText):
        raise ReplyError(reply)
    if isinstance(reply, Map):
        pairs = list(reply.pairs)
    elif isinstance(reply, list) and len(reply) % 2 == 0:
        pairs = list(zip(reply[::2], reply[1::2], strict=True))
    else:
        raise ValueError(f"expected fields and values, not {reply!r}")
    return {_text(field): _text(value) for field, value in pairs}


def _text(value: Value) -> str:
    if isinstance(value, bytes):
        return value.decode("utf-8", "replace")
    return "" if value is None else str(value)
