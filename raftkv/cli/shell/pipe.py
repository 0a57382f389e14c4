"""``raftkv cli --pipe``: mass insertion. Input is streamed to the server, and replies are only counted.

As in redis-cli, the input is followed by an ECHO of a random marker. When the marker comes back, all earlier replies
have arrived. See https://redis.io/docs/latest/develop/use/patterns/bulk-loading/.
"""

from __future__ import annotations

import os
import secrets
import select
import socket
import time
from contextlib import suppress
from dataclasses import dataclass, field
from ssl import SSLWantReadError, SSLWantWriteError
from typing import Final

import hiredis

from raftkv.admin.resp import encode
from raftkv.tls.errors import explain
from raftkv.util.text_encoding import Utf8Stream

CHUNK: Final = 256 * 1024
"""Bytes read from the input at a time. The next read waits until these are sent, which provides backpressure."""
ERRORS_KEPT: Final = 10
"""Number of error replies whose text is shown."""


@dataclass(slots=True)
class Outcome:
    """The reply and error counts of a mass insertion."""

    replies: int = 0
    errors: int = 0
    first_errors: list[str] = field(default_factory=list)
    problem: str = ""
    """Why the insertion ended early; empty if every reply arrived."""


@dataclass(slots=True)
class _Pump:
    """Copies the input to the socket and counts the replies."""

    sock: socket.socket
    source: int
    marker: bytes
    outcome: Outcome
    pending: memoryview = field(default_factory=lambda: memoryview(b""))
    text: Utf8Stream = field(default_factory=Utf8Stream)
    ended: bool = False
    """Whether the input is exhausted and the final ECHO, whose reply marks the end of the replies, is queued."""
    done: bool = False
    last: bytes = b"\n"
    reader: hiredis.Reader = field(default_factory=hiredis.Reader)

    def step(self, timeout_s: float) -> bool:
        """Do one round of I/O. Return False if nothing was ready within ``timeout_s``."""
        reads: list[socket.socket | int] = [self.sock]
        if not self.ended and not self.pending:
            reads.append(self.source)
        readable, writable, _ = select.select(reads, [self.sock] if self.pending else [], [], timeout_s)
        if self.source in readable:
            self._take_input()
        if writable:
            with suppress(SSLWantWriteError):
                self.pending = self.pending[self.sock.send(self.pending) :]
        if self.sock in readable:
            with suppress(SSLWantReadError):  # incomplete TLS record
                self._take_replies()
        return bool(readable or writable)

    def _take_input(self) -> None:
        data = os.read(self.source, CHUNK)
        self.ended = not data
        data = self.text.feed(data)
        self.last = data[-1:] or self.last
        if self.ended:
            # End the last line, or an unterminated inline command would swallow the final ECHO.
            data += (b"" if self.last == b"\n" else b"\r\n") + encode(["ECHO", self.marker])
        self.pending = memoryview(data)

    def _take_replies(self) -> None:
        data = self.sock.recv(CHUNK)
        if not data:
            raise ConnectionResetError("the server closed the connection")
        self.reader.feed(data)
        while (reply := self.reader.gets()) is not False:
            if reply == self.marker:
                self.done = True
                return
            self.outcome.replies += 1
            if isinstance(reply, hiredis.ReplyError):
                if str(reply).startswith("NOAUTH"):
                    raise PermissionError("a password is required (NOAUTH); use --pass or set RAFTKV_PASSWORD")
                self.outcome.errors += 1
                if len(self.outcome.first_errors) < ERRORS_KEPT:
                    self.outcome.first_errors.append(str(reply))


def pump(connection: socket.socket, source: int, *, timeout_s: float) -> Outcome:
    """Send everything from the file descriptor ``source``, RESP or inline commands, and count the replies.

    ``connection`` is a connected, authenticated socket. This function closes the socket. After ``timeout_s`` without
    progress, the function gives up and records the problem in the outcome.
    """
    outcome = Outcome()
    with connection as sock:
        sock.setblocking(False)
        marker = secrets.token_hex(20).encode()
        pump = _Pump(sock, source, marker, outcome)
        began = time.monotonic()
        try:
            while not pump.done:
                # Time spent waiting for input does not count: the producer may be slow.
                if pump.step(timeout_s) or not (pump.ended or pump.pending):
                    began = time.monotonic()
                elif time.monotonic() - began >= timeout_s:
                    outcome.problem = f"no reply for {timeout_s:g} s"
                    break
        except (OSError, UnicodeError, hiredis.ProtocolError) as error:
            outcome.problem = explain(error)
    return outcome
