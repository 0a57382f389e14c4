"""Reads an outgoing snapshot off the event loop.

A snapshot that is larger than memory is not in the page cache, and one read from a busy disk can take longer than an
election timeout.
"""

from __future__ import annotations

from functools import partial
from threading import Lock
from typing import Final

from raftkv.consensus.background import BackgroundRunner
from raftkv.replicator import SnapshotFile

BLOCK_BYTES: Final = 4 * 1024 * 1024


class ReadAheadFile:
    """Keeps the block at the last requested offset, and the next one, in memory. No method waits for the disk."""

    def __init__(self, file: SnapshotFile, size_bytes: int, background: BackgroundRunner) -> None:
        self._file = file
        self._size_bytes = size_bytes
        self._background = background
        self._blocks: dict[int, bytes] = {}
        """The blocks by their offset in the file."""
        self._reading = Lock()
        """Held from the request of a block until it has been read."""
        self._is_closing = False
        self.is_behind = False
        """Whether the last call of :meth:`read` returned None."""

    def read(self, length: int, offset: int) -> bytes | None:
        """Return up to ``length`` bytes, no bytes if the file cannot be read there, or None to be asked again later."""
        skipped = offset % BLOCK_BYTES
        start = offset - skipped
        wanted = range(start, self._size_bytes, BLOCK_BYTES)[:2]
        missing = [at for at in wanted if at not in self._blocks]
        if missing and self._reading.acquire(blocking=False):
            self._blocks = {at: block for at, block in self._blocks.items() if at in wanted}
            self._background(partial(self._read_block, missing[0]))
        block = self._blocks.get(start)
        self.is_behind = block is None
        return None if block is None else block[skipped : skipped + length]

    def _read_block(self, start: int) -> None:
        try:
            self._blocks[start] = self._file.pread(min(BLOCK_BYTES, self._size_bytes - start), start)
        except OSError:
            self._blocks[start] = b""
        finally:
            self._reading.release()
            self._close_if_due()

    def close(self) -> None:
        """Close the file once no read is running, because its descriptor could be reused for another file."""
        self._is_closing = True
        self._background(self._close_if_due)

    def _close_if_due(self) -> None:
        if self._is_closing and self._reading.acquire(blocking=False):  # otherwise the read does this when it ends
            self._file.close()
