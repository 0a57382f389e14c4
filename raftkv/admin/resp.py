"""Splits and encodes the commands of command-line tools. :mod:`raftkv.protocol.typed` parses their replies."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final


def encode(argv: Sequence[bytes | str | int]) -> bytes:
    """Encode a command as an array of bulk strings."""
    out = [b"*%d\r\n" % len(argv)]
    for arg in argv:
        raw = arg if isinstance(arg, bytes) else str(arg).encode()
        out.append(b"$%d\r\n%b\r\n" % (len(raw), raw))
    return b"".join(out)


_ESCAPES: Final = {"n": b"\n", "r": b"\r", "t": b"\t", "b": b"\b", "a": b"\a"}


def split_line(line: str) -> list[bytes]:
    """Split a line into arguments as redis-cli does: ``"..."`` with backslash escapes, ``'...'`` verbatim.

    Raises ValueError if a quote is unclosed, or if a closing quote is not followed by whitespace.
    """
    words: list[bytes] = []
    at = 0
    while True:
        while at < len(line) and line[at].isspace():
            at += 1
        if at >= len(line):
            return words
        word, at = _word(line, at)
        words.append(word)


def _word(line: str, at: int) -> tuple[bytes, int]:
    quote = line[at] if line[at] in "\"'" else ""
    at += len(quote)
    out = bytearray()
    while at < len(line):
        char = line[at]
        if quote and char == quote:
            if at + 1 < len(line) and not line[at + 1].isspace():
                raise ValueError("a closing quote must be followed by a space")
            return bytes(out), at + 1
        if not quote and char.isspace():
            return bytes(out), at
        if char == "\\" and quote and at + 1 < len(line):
            piece, at = _escape(line, at + 1, quote)
            out += piece
            continue
        out += char.encode("utf-8", "surrogateescape")
        at += 1
    if quote:
        raise ValueError(f"a {quote} is not closed")
    return bytes(out), at


def _escape(line: str, at: int, quote: str) -> tuple[bytes, int]:
    """Decode the escape sequence whose backslash is at ``at - 1``. Return its bytes and the next position."""
    char = line[at]
    if quote == "'":
        return (b"'", at + 1) if char == "'" else (b"\\", at)
    digits = line[at + 1 : at + 3]
    if char == "x" and len(digits) == 2 and all(digit in "0123456789abcdefABCDEF" for digit in digits):
        return bytes([int(digits, 16)]), at + 3
    return _ESCAPES.get(char, char.encode("utf-8", "surrogateescape")), at + 1
