"""Parses a master's response to SYNC or PSYNC: status lines, then a length-prefixed or EOF-delimited RDB file."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from raftkv.errors import ProtocolError

LINE_BYTES_MAX: Final = 4096
_EOF_PREFIX: Final = b"$EOF:"


class SyncReader:
    """Reads a sync response from ``receive``, which must return at least one byte or raise."""

    def __init__(self, receive: Callable[[], bytes]) -> None:
        self._receive = receive
        self.rest = b""
        """Bytes received but not yet consumed."""

    def line(self) -> bytes:
        """Return the next non-empty line. A master sends empty lines as keepalives while it prepares the RDB."""
        while True:
            line, end, rest = self.rest.lstrip(b"\n").partition(b"\r\n")
            if end:
                self.rest = rest
                return line
            if len(line) > LINE_BYTES_MAX:
                raise ProtocolError(f"{line[:40]!r} is not a valid Redis reply")
            self.rest = line + self._receive()

    def file(self) -> Iterator[bytes]:
        """Yield the RDB file in chunks. The file is either length-prefixed or terminated by an EOF marker."""
        head = self.line()
        if head.startswith(_EOF_PREFIX) and head != _EOF_PREFIX:
            mark = head.removeprefix(_EOF_PREFIX)
            while mark not in self.rest:
                yield self.rest[: -len(mark)]
                self.rest = self.rest[-len(mark) :] + self._receive()
            last, _, self.rest = self.rest.partition(mark)
        elif head[:1] == b"$" and head[1:].isdigit():
            left = int(head[1:])
            while len(self.rest) < left:
                yield self.rest
                left, self.rest = left - len(self.rest), self._receive()
            last, self.rest = self.rest[:left], self.rest[left:]
        else:
            raise ProtocolError(f"expected an RDB, but received: {head.decode(errors='replace').removeprefix('-')}")
        yield last
