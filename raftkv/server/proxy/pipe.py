"""A connection within the process, for the upstream connections to this node's own shard."""

from __future__ import annotations

import asyncio
from typing import Any


def connect_in_process(near: asyncio.Protocol, far: asyncio.Protocol) -> None:
    """Connect two protocols to each other."""
    ours, theirs = _PipeEnd(far), _PipeEnd(near)
    ours.other, theirs.other = theirs, ours
    near.connection_made(ours)
    far.connection_made(theirs)


class _PipeEnd(asyncio.Transport):
    """Delivers writes in the next loop iteration, so that neither protocol is reentered.

    What is written while the other end has paused reading stays here, and counts as the write buffer.
    """

    other: _PipeEnd

    def __init__(self, receiver: asyncio.Protocol) -> None:
        super().__init__()
        self._receiver = receiver
        self._call_soon = asyncio.get_running_loop().call_soon
        self._is_closing = False
        self._held: bytearray | None = None
        """The output since the other end paused reading."""

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._held is not None:
            self._held += data
        elif not self._is_closing:
            self._call_soon(self._receiver.data_received, bytes(data))

    def close(self) -> None:
        if not self._is_closing:
            self.other.resume_reading()
            self._is_closing = True
            self._call_soon(self._receiver.connection_lost, None)
            self.other.close()

    abort = close

    def is_closing(self) -> bool:
        return self._is_closing

    def get_extra_info(self, _name: str, default: Any = None) -> Any:
        return default

    def get_write_buffer_size(self) -> int:
        return len(self._held or b"")

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Do nothing."""

    def pause_reading(self) -> None:
        if self.other._held is None:
            self.other._held = bytearray()

    def resume_reading(self) -> None:
        held, self.other._held = self.other._held, None
        if held:
            self.other.write(held)
