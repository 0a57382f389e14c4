"""Extracts the timestamp and key count from a streamed snapshot, in constant memory."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from raftkv.errors import InvariantError
from raftkv.store.dump_format import END_BYTES, parse_end_frame

_HEAD_BYTES: Final = 4 + 5 + 9 + 9 + 9
"""The length prefix, the array marker, and three numbers of at most nine bytes: version, index and timestamp."""
_NUMBERS: Final = {0xCC: 1, 0xCD: 2, 0xCE: 4, 0xCF: 8}
"""MessagePack's markers for unsigned integers, and the number of bytes that follow each."""


class StateSummary:
    """Summarizes the output of :meth:`StateMachine.dump`, which may be fed in pieces of any size."""

    def __init__(self) -> None:
        self._head = b""
        self._tail = b""

    def feed(self, piece: bytes) -> None:
        """Consume the next bytes of the snapshot."""
        if len(self._head) < _HEAD_BYTES:
            self._head += piece[: _HEAD_BYTES - len(self._head)]
        self._tail = (self._tail + piece[-END_BYTES:])[-END_BYTES:]

    def finish(self) -> tuple[int, int]:
        """Return the last entry's timestamp in ms and the key count. Raise InvariantError if the snapshot is
        incomplete.
        """
        keys, _ = parse_end_frame(self._tail)
        return self._stamp_ms(), keys

    @classmethod
    def stamp_of(cls, content: Iterable[bytes]) -> int:
        """Return the last entry's timestamp, for which the start of the snapshot suffices. Raises InvariantError."""
        summary = cls()
        for piece in content:
            summary.feed(piece)
            if len(summary._head) == _HEAD_BYTES:
                break
        return summary._stamp_ms()

    def _stamp_ms(self) -> int:
        try:
            at = 4 + (1 if self._head[4] >> 4 == 0x9 else 3)
            for _ in range(2):
                at = self._number(at)[1]
            return self._number(at)[0]
        except (IndexError, KeyError):
            msg = "snapshot data is damaged: it does not begin with a state header. Choose another snapshot or backup"
            raise InvariantError(msg) from None

    def _number(self, at: int) -> tuple[int, int]:
        """Return the MessagePack integer at offset ``at``, and the offset of its end."""
        mark = self._head[at]
        if mark < 0x80:
            return mark, at + 1
        end = at + 1 + _NUMBERS[mark]
        return int.from_bytes(self._head[at + 1 : end], "big"), end
