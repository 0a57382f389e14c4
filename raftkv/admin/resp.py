"""Encodes the commands of command-line tools. :mod:`raftkv.protocol.typed` parses their replies."""

from __future__ import annotations

from collections.abc import Sequence


def encode(argv: Sequence[bytes | str | int]) -> bytes:
    """Encode a command as an array of bulk strings."""
    out = [b"*%d\r\n" % len(argv)]
    for arg in argv:
        raw = arg if isinstance(arg, bytes) else str(arg).encode()
        out.append(b"$%d\r\n%b\r\n" % (len(raw), raw))
    return b"".join(out)
