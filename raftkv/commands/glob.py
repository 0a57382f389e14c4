r"""Glob patterns for KEYS, SCAN and CONFIG GET.

``*`` matches any bytes, ``?`` matches one byte, ``[abc]``, ``[a-z]`` and ``[^a]`` match one byte in (or not in) a
class, and ``\x`` matches the byte x.

Every token except ``*`` matches exactly one byte, so a pattern is a sequence of fixed-length pieces separated by stars.
The first piece is anchored at the start, the last at the end, and each other piece takes its leftmost match. There is
no backtracking, so a hostile pattern (``a*a*a*a*b``) costs O(pattern x text), whereas a regular expression or a
recursive matcher would take exponential time.

Edge cases follow the Redis matcher:

- An unclosed class extends to the end of the pattern, and an empty class matches nothing.
- ``[a-]`` is a range up to ``]``, and the ends of a reversed range are swapped.
- Ranges compare bytes as signed numbers (0x80 to 0xff sort before 0).
- A trailing backslash matches itself.
- Empty text matches only the empty pattern, not even ``**``. KEYS and SCAN skip matching for a lone ``*``.

https://redis.io/docs/latest/commands/keys/
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import lru_cache
from typing import Final, TypeAlias

from raftkv.errors import LimitError

Matcher: TypeAlias = Callable[[bytes], bool]

_CACHED_PATTERNS: Final = 512
_ANY_BYTE: Final = b"(?s:.)"
_NO_BYTE: Final = b"(?!)"
_SIGN_BIT: Final = 0x80
PATTERN_BYTES_MAX: Final = 4096
"""The maximum pattern length. Compiling takes a few microseconds per byte and may happen inside a transaction."""


@lru_cache(maxsize=_CACHED_PATTERNS)
def compile_glob(pattern: bytes, *, ignore_case: bool = False) -> Matcher:
    """Return a function that tests whether an entire string matches ``pattern``.

    Raises CommandError if the pattern is longer than PATTERN_BYTES_MAX.
    """
    if len(pattern) > PATTERN_BYTES_MAX:
        raise LimitError(f"pattern is longer than {PATTERN_BYTES_MAX} bytes")
    pieces = _parse(pattern)
    flags = re.IGNORECASE if ignore_case else 0
    if len(pieces) == 1:
        whole = re.compile(b"".join(pieces[0]), flags).fullmatch
        return lambda text: whole(text) is not None
    first, last = pieces[0], pieces[-1]
    middle = [(re.compile(b"".join(piece), flags).search, len(piece)) for piece in pieces[1:-1] if piece]
    head = re.compile(b"".join(first), flags).match
    tail = re.compile(b"".join(last), flags).match
    first_length, last_length = len(first), len(last)

    def matches(text: bytes) -> bool:
        stop = len(text) - last_length
        if not text or stop < first_length or head(text) is None or tail(text, stop) is None:
            return False
        at = first_length
        for search, length in middle:
            found = search(text, at, stop)
            if found is None:
                return False
            at = found.start() + length
        return True

    return matches


def is_literal(pattern: bytes) -> bool:
    """Return whether ``pattern`` has no special characters and so matches only itself."""
    return not any(special in pattern for special in (b"*", b"?", b"[", b"\\"))


def literal_prefix(pattern: bytes) -> bytes:
    """Return the part of ``pattern`` before its first special character. Every match begins with it."""
    return re.split(rb"[*?[\\]", pattern, maxsplit=1)[0]


def _parse(pattern: bytes) -> list[list[bytes]]:
    """Split a pattern at its stars. Each piece is a list of regular expressions that match one byte each."""
    pieces: list[list[bytes]] = [[]]
    at = 0
    while at < len(pattern):
        byte = pattern[at : at + 1]
        at += 1
        if byte == b"*":
            pieces.append([])
        elif byte == b"?":
            pieces[-1].append(_ANY_BYTE)
        elif byte == b"[":
            token, at = _parse_class(pattern, at)
            pieces[-1].append(token)
        elif byte == b"\\" and at < len(pattern):
            pieces[-1].append(re.escape(pattern[at : at + 1]))
            at += 1
        else:
            pieces[-1].append(re.escape(byte))
    return pieces


def _parse_class(pattern: bytes, at: int) -> tuple[bytes, int]:
    """Parse the character class whose body starts at ``at``. Return its regular expression and the next offset."""
    negated = pattern[at : at + 1] == b"^"
    if negated:
        at += 1
    members: list[bytes] = []
    while at < len(pattern) and pattern[at : at + 1] != b"]":
        left = len(pattern) - at
        if pattern[at : at + 1] == b"\\" and left >= 2:
            members.append(re.escape(pattern[at + 1 : at + 2]))
            at += 2
        elif left >= 3 and pattern[at + 1 : at + 2] == b"-":
            members.append(_parse_range(pattern[at], pattern[at + 2]))
            at += 3
        else:
            members.append(re.escape(pattern[at : at + 1]))
            at += 1
    at = min(at + 1, len(pattern))
    if not members:
        return (_ANY_BYTE if negated else _NO_BYTE), at
    return b"[" + (b"^" if negated else b"") + b"".join(members) + b"]", at


def _parse_range(first: int, second: int) -> bytes:
    """Translate a byte range given in either order. Bytes compare as signed C chars: 0x80 to 0xff sort before 0."""
    low, high = sorted((first, second), key=lambda byte: byte ^ _SIGN_BIT)
    if low <= high:
        return _escaped(low) + b"-" + _escaped(high)
    return _escaped(low) + rb"-\xff\x00-" + _escaped(high)


def _escaped(byte: int) -> bytes:
    return rb"\x%02x" % byte
