"""Encodes commands. Unlike :mod:`raftkv.protocol.encoder`, this needs no C extension, so the client can use it."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from raftkv.util.chunking import JOINED_MAX, join_in_chunks

_CACHED: Final = 1024
_NEXT_BULK: Final = tuple(b"\r\n$%d\r\n" % size for size in range(_CACHED))
_NEXT_ARRAY: Final = tuple(b"\r\n*%d" % count for count in range(_CACHED))


def encode_command(argv: Sequence[bytes]) -> bytes:
    """Encode one command as a client sends it: an array of bulk strings."""
    return encode_commands((argv,))


def encode_commands(commands: Iterable[Sequence[bytes]]) -> bytes:
    """Encode commands back to back, as a client sends them. Raise TypeError if an argument is not bytes.

    This runs on the server's hot path. To append two byte strings per argument instead of three, the CRLF that ends an
    argument is joined to the header that follows it.
    """
    parts: list[bytes] = []
    headers, cached = _NEXT_BULK, _CACHED
    for argv in commands:
        count = len(argv)
        parts.append(_NEXT_ARRAY[count] if count < cached else b"\r\n*%d" % count)
        for argument in argv:
            size = len(argument)
            parts += (headers[size] if size < cached else b"\r\n$%d\r\n" % size, argument)
    if not parts:
        return b""
    parts[0] = parts[0][2:]
    parts.append(b"\r\n")
    return b"".join(parts) if len(parts) <= JOINED_MAX else join_in_chunks(parts)
