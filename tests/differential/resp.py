"""A RESP reply reader that preserves every distinction visible on the wire.

hiredis maps simple and bulk strings to the same bytes, and null arrays and null strings to the same None. Here each
reply is a tuple of its type and content. The reader is deliberately independent of the code under test.
"""

from __future__ import annotations

import select
import socket
from typing import Any, BinaryIO, TypeAlias

WireReply: TypeAlias = tuple[str, Any]
"""("simple" | "bulk" | "error" | "integer" | "null" | "nil-array" | "array" | "map" | "set" | "double" | "bool", content)."""

NULL: WireReply = ("null", None)
NIL_ARRAY: WireReply = ("nil-array", None)
_CONTAINERS = {b"*": "array", b"%": "map", b"~": "set", b">": "push"}


class Connection:
    """A connection to a RESP server that sends batches of commands and reads one :data:`WireReply` per command."""

    def __init__(self, port: int) -> None:
        self._socket = socket.create_connection(("127.0.0.1", port), timeout=30)
        self._file = self._socket.makefile("rb")

    def close(self) -> None:
        self._file.close()
        self._socket.close()

    def request(self, commands: list[list[bytes]]) -> list[WireReply]:
        self.progress(commands)
        return [self.read() for _ in commands]

    def progress(self, commands: list[list[bytes]]) -> None:
        self._socket.sendall(b"".join(encode_command(argv) for argv in commands))

    def read(self) -> WireReply:
        return read(self._file)

    def has_reply(self, within_s: float = 0.0) -> bool:
        """Return whether a reply has started to arrive. This is valid only if :meth:`read` left no buffered data."""
        return bool(select.select([self._socket], [], [], within_s)[0])


def read(file: BinaryIO) -> WireReply:
    """Read the next reply."""
    line = file.readline()
    if not line.endswith(b"\r\n"):
        raise ConnectionResetError(f"the server closed the connection: {line!r}")
    mark, rest = line[:1], line[1:-2]
    if mark in _CONTAINERS:
        return _read_container(file, mark, int(rest))
    match mark:
        case b"+":
            return "simple", rest.decode()
        case b"-":
            return "error", rest.decode()
        case b":":
            return "integer", int(rest)
        case b"$" if rest == b"-1":
            return NULL
        case b"$":
            return "bulk", file.read(int(rest) + 2)[:-2]
        case b"_":
            return NULL
        case b",":
            return "double", float(rest)
        case b"(":
            return "big", int(rest)
        case b"=":
            return "verbatim", file.read(int(rest) + 2)[:-2]
        case b"#":
            return "bool", rest == b"t"
    raise AssertionError(f"unknown reply {line!r}")


def _read_container(file: BinaryIO, mark: bytes, count: int) -> WireReply:
    if count < 0:
        return NIL_ARRAY
    if mark == b"%":
        return "map", [(read(file), read(file)) for _ in range(count)]
    return _CONTAINERS[mark], [read(file) for _ in range(count)]


def encode_command(argv: list[bytes]) -> bytes:
    return b"*%d\r\n" % len(argv) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in argv)
