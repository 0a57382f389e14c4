"""Lets a forked child read the disk tier through its parent.

A child cannot use RocksDB: it inherits the engine's locks in an arbitrary state, and none of its threads. Instead a
thread of the parent serves its reads over a socket pair. Records never change, so the child sees the tier as of the
fork if the parent holds back deletions until the child has exited.

The child sends a stream of 64-bit ids and need not wait for replies. The parent answers all the ids that have arrived
with one message: ``u32 count | u32 size of each record | the records``, in native byte order. So the longer the parent's
thread has to wait for the GIL, the more it reads at a time. On any error it closes the socket.
"""

from __future__ import annotations

import errno
import socket
import threading
from array import array
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from persistence.exhaustion import exhausted
from persistence.tier import RocksEngine
from raftkv.platform.sockets import NO_SIGPIPE, send_without_waiting

_DAMAGE_REPORT: Final = 2**64 - 1
"""Sent in place of an id by a child that found a record not to match its digest."""
_ID_BYTES: Final = 8
_SIZE_BYTES: Final = 4
_REQUEST_BYTES_MAX: Final = 64 * 1024


def serve(engine: RocksEngine, on_failure: Callable[[OSError], object]) -> ChannelEngine:
    """Start serving a child that is about to be forked, and return the child's end of the channel.

    The parent closes that end after the fork. Serving stops, and deletions resume, when the child has exited too.
    ``on_failure`` is called on the serving thread if the tier is damaged. Raises OSError.
    """
    parent_end, child_end = socket.socketpair()
    hold = engine.hold()

    def run() -> None:
        try:
            with parent_end, suppress(ConnectionError, MemoryError):  # these concern only the child
                _answer(parent_end, engine, on_failure)
        finally:
            engine.release(hold)

    try:
        threading.Thread(target=run, name="tier-channel", daemon=True).start()
    except RuntimeError as error:
        parent_end.close()
        child_end.close()
        engine.release(hold)
        raise OSError(errno.EAGAIN, str(error)) from error
    return ChannelEngine(child_end)


def _answer(connection: socket.socket, engine: RocksEngine, on_failure: Callable[[OSError], object]) -> None:
    while request := connection.recv(_REQUEST_BYTES_MAX):
        if partial := len(request) % _ID_BYTES:
            request += _receive(connection, _ID_BYTES - partial)
        ids = array("Q", request)
        if _DAMAGE_REPORT in ids:
            on_failure(OSError(errno.EIO, f"the tier {engine.path} is damaged: a record does not match its digest"))
            return
        try:
            records = engine.read(ids)
        except OSError as error:
            # EBADF means that tiering was switched off. That, or a lack of descriptors, fails only the child.
            if error.errno != errno.EBADF and not exhausted(error):
                on_failure(error)
            return
        message = b"".join([array("I", [len(records), *map(len, records)]), *records])
        del records
        connection.sendall(message, NO_SIGPIPE)


def _receive(connection: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        part = connection.recv(size - len(data), socket.MSG_WAITALL)
        if not part:
            raise ConnectionResetError(errno.ECONNRESET, "the channel to the disk tier was closed")
        data += part
    return data


class ChannelEngine:
    """The read-only engine of a forked child. It is not thread-safe."""

    def __init__(self, connection: socket.socket) -> None:
        self.connection = connection
        self._requested: deque[int] = deque()
        self._records: dict[int, bytes | None] = {}
        """The records that were requested and have not been returned by :meth:`read`; None until they arrive."""

    def read_ahead(self, ids: Sequence[int]) -> None:
        """Request records that a later :meth:`read` will ask for."""
        new = [record for record in dict.fromkeys(ids) if record not in self._records]
        self._records.update(dict.fromkeys(new))
        self._requested.extend(new)
        self._send(new)

    def read(self, ids: Sequence[int]) -> list[bytes]:
        self.read_ahead(ids)
        found = []
        for record in ids:
            while (data := self._records[record]) is None:
                self._receive_records()
            found.append(data)
        for record in ids:
            self._records.pop(record, None)
        return found

    def write(self, _records: Sequence[tuple[int, bytes]], /) -> None:
        raise OSError(errno.EROFS, "a forked child cannot write to the disk tier")

    def delete(self, _ids: Sequence[int], /) -> None:
        """Do nothing, because the records belong to the parent."""

    def report_damage(self) -> None:
        """Tell the parent that a record was wrong, and wait until it has reacted."""
        with suppress(OSError):
            self._send([_DAMAGE_REPORT])
            while self.connection.recv(_REQUEST_BYTES_MAX):
                pass

    def _send(self, ids: Sequence[int]) -> None:
        rest = memoryview(array("Q", ids).tobytes())
        while rest:
            try:
                rest = rest[send_without_waiting(self.connection, rest) :]
            except BlockingIOError:  # the parent may itself be waiting to send
                self._receive_records()

    def _receive_records(self) -> None:
        (count,) = array("I", _receive(self.connection, _SIZE_BYTES))
        sizes = array("I", _receive(self.connection, count * _SIZE_BYTES))
        data = _receive(self.connection, sum(sizes))
        start = 0
        for size in sizes:
            self._records[self._requested.popleft()] = data[start : start + size]
            start += size
