"""Counts the elements of RESP replies as they arrive, so that a limit applies before they are parsed."""

from __future__ import annotations

from typing import Final

_STRINGS: Final = (b"$", b"=", b"!")
_ELEMENTS_PER_ITEM: Final = {b"*": 1, b"~": 1, b">": 1, b"%": 2, b"|": 2}


class ElementCount:
    """Reads only the headers of well-formed replies, and stops at the first that takes the count above ``limit``."""

    def __init__(self, limit: int) -> None:
        self._left = limit
        self._partial_line = b""
        self._skip = 0
        """The bytes of the current string that have yet to arrive."""

    def admits(self, data: bytes) -> bool:
        """Count the next bytes, and return whether the replies are still within the limit."""
        data, at = self._partial_line + data, self._skip
        while self._left >= 0 and (end := data.find(b"\r\n", at)) >= 0:
            kind, rest, at = data[at : at + 1], data[at + 1 : end], end + 2
            if kind in _STRINGS and rest != b"-1":
                at += int(rest) + 2
            elif kind in _ELEMENTS_PER_ITEM:
                self._left -= _ELEMENTS_PER_ITEM[kind] * max(int(rest), 0)
        self._partial_line, self._skip = data[at:], max(at - len(data), 0)
        return self._left >= 0
