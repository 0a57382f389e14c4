"""A raw socket to a node, for tests that control the exact bytes sent and check reply types and disconnects."""

from __future__ import annotations

import socket
import time
from typing import Self

from tests.differential.resp import Connection, WireReply, encode_command

PONG: WireReply = ("simple", "PONG")
OK: WireReply = ("simple", "OK")
QUEUED: WireReply = ("simple", "QUEUED")


def resp(*args: bytes | str | int) -> bytes:
    """Encode one command."""
    return encode_command([word if isinstance(word, bytes) else str(word).encode() for word in args])


CLOSE_WITHIN_S = 120


class Wire(Connection):
    """A :class:`Connection` that can also write raw bytes, half-close, and read until EOF."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def socket(self) -> socket.socket:
        return self._socket

    def send(self, data: bytes) -> None:
        self._socket.sendall(data)

    def do(self, *args: bytes | str | int) -> WireReply:
        """Send one command and return its reply."""
        self.send(resp(*args))
        return self.read()

    def half_close(self) -> None:
        """Shut down the sending side."""
        self._socket.shutdown(socket.SHUT_WR)

    def rest(self) -> bytes:
        """Read everything until the server closes the connection. A reset counts as a close."""
        found = []
        deadline = time.monotonic() + CLOSE_WITHIN_S  # pings to a replica would reset the socket's timeout for ever
        try:
            while data := self._file.read1(1 << 16):
                found.append(data)
                assert time.monotonic() < deadline, "the server does not close the connection"
        except ConnectionResetError:
            pass
        return b"".join(found)

    def is_closed(self) -> bool:
        """Wait for the server to close the connection. Return whether it sent no more bytes."""
        return self.rest() == b""
