"""A replication link to a Redis master: PSYNC, the full sync, then the command stream.

Redis disconnects a replica that is silent or whose output buffer grows too large. After the full sync, a background
thread therefore keeps receiving and acknowledging, however long the main thread waits for the cluster.

The link deliberately acknowledges a lower offset than it has received, because an import cannot take over from the
master. With the true offset, FAILOVER could choose the import for promotion, since it picks the first replica that has
caught up. WAIT would also count the import as a replica that holds the write. The link also announces no listening
port, so Sentinel cannot reach it and never selects it.
"""

from __future__ import annotations

import queue
import socket
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import IO, Final

import redis

from raftkv.commands.args import printable_arg
from raftkv.errors import ProtocolError, RaftKVError
from raftkv.migration.live.remote import READ_TIMEOUT_S, LinkError, Remote, fetch_info, is_transient, send_request
from raftkv.migration.live.sync_reader import SyncReader
from raftkv.migration.mirror import Step
from raftkv.protocol.encoder import encode_command
from raftkv.protocol.parser import RequestParser
from raftkv.util.temporary import large_files_directory

RECEIVE_BYTES: Final = 64 * 1024
BUFFERED_BYTES_MAX: Final = 1 << 30
"""Limit on stream bytes buffered in memory. Beyond it, data accumulates in Redis until Redis drops the link."""
BATCH_BYTES: Final = 128 * 1024
POLL_S: Final = 0.05
ACKNOWLEDGE_S: Final = 0.5
_NO_DATA: Final = frozenset({b"PING", b"REPLCONF", b"PUBLISH", b"SPUBLISH"})
_WHOLE_SLOTS: Final = frozenset({b"CLUSTER", b"TRIMSLOTS", b"SFLUSH"})
"""The commands for atomic slot migration and slot flushes, which add or remove keys without naming them."""


@dataclass(frozen=True, slots=True)
class Position:
    """A position in the replication stream, never inside a transaction. The default requests a full sync."""

    replication_id: str = "?"
    """Redis' replication id."""
    offset: int = -2
    database: int = 0
    """The database selected at this position. A partial resync does not repeat the SELECT."""


class Stream:
    """Parses the replication stream into commands. A transaction's commands are returned together once EXEC arrives."""

    def __init__(self, position: Position) -> None:
        self.position = position
        """The position after the last command returned."""
        self.setslot_offset = 0
        """The offset after the last CLUSTER SETSLOT, which Valkey rejects unless all replicas acknowledge it."""
        self.has_sentinel = False
        """Whether a Sentinel hello message has appeared in the stream."""
        self._offset, self._database = position.offset, position.database
        self._parser = RequestParser()
        self._queued: list[Step] = []
        self._in_transaction = False

    def feed(self, data: bytes) -> list[Step]:
        """Parse ``data`` and return the completed data commands with their databases. Raises RaftKVError."""
        steps: list[Step] = []
        reached = self.position.offset, self.position.database
        for argv in self._parser.feed(data):
            self._offset += len(encode_command(argv))
            name = argv[0].upper()
            if name in {b"MULTI", b"EXEC"}:
                self._in_transaction = name == b"MULTI"
            elif name == b"SELECT":
                self._database = int(argv[1])
            elif name == b"CLUSTER" and argv[1].upper() == b"SETSLOT":
                self.setslot_offset = self._offset
            elif name == b"PUBLISH" and argv[1] == b"__sentinel__:hello":
                self.has_sentinel = True
            elif name in _WHOLE_SLOTS:
                raise RaftKVError(
                    f"Redis is migrating or flushing whole slots at once ({printable_arg(b' '.join(argv[:2]))}), which cannot be "
                    "followed; wait until that has finished"
                )
            elif name not in _NO_DATA:
                self._queued.append((self._database, argv))
            if not self._in_transaction:
                steps += self._queued
                self._queued, reached = [], (self._offset, self._database)
        if self._parser.error is not None:
            raise self._parser.error
        self.position = Position(self.position.replication_id, *reached)
        return steps


class Link:
    """A replication link, created by :func:`open_link`. Methods raise LinkError once the link has broken."""

    def __init__(self, name: str, connected: socket.socket, position: Position, acknowledged: int) -> None:
        self._name, self._socket = name, connected
        self._sync_reader = SyncReader(self._receive)
        # Not a SimpleQueue: its get() waits forever if a signal wakes it and the timeout passes before it waits again.
        self._arrived: queue.Queue[bytes] = queue.Queue()
        self._arrived_bytes = self._taken_bytes = 0
        self.error: LinkError | None = None
        """The error that broke the link, if any."""
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._pump, daemon=True)
        self.acknowledged = acknowledged
        """The offset that is reported to Redis."""
        psync = [b"PSYNC", position.replication_id.encode(), b"%d" % (position.offset + 1)]
        self._send(psync, *([self._acknowledgement()] if acknowledged else []))
        reply = self._sync_reader.line().decode(errors="replace")
        self.continues = reply.startswith("+CONTINUE")
        """Whether Redis granted a partial resync from the requested position. Otherwise a full sync comes first."""
        match reply.split():
            case ["+CONTINUE", *renamed]:
                position = Position(
                    renamed[0] if renamed else position.replication_id, position.offset, position.database
                )
            case ["+FULLRESYNC", history, offset] if offset.isdecimal():
                position = Position(history, int(offset))
            case _:
                raise _refused(name, reply.removeprefix("-"))
        self.position = position
        """The position at which the command stream begins."""

    def _acknowledgement(self) -> list[bytes]:
        return [b"REPLCONF", b"ACK", b"%d" % self.acknowledged]

    def _send(self, *commands: list[bytes]) -> None:
        try:
            self._socket.sendall(b"".join(map(encode_command, commands)))
        except OSError as error:
            raise LinkError(f"Redis at {self._name}: {error}") from error

    def _receive(self) -> bytes:
        try:
            data = self._socket.recv(RECEIVE_BYTES)
        except OSError as error:
            raise LinkError(f"Redis at {self._name}: {error}") from error
        if not data:
            raise LinkError(f"Redis at {self._name} closed the connection")
        return data

    @contextmanager
    def copy(self) -> Iterator[IO[bytes]]:
        """Download the RDB into a temporary file, so that Redis finishes sending as fast as the network allows."""
        with tempfile.NamedTemporaryFile(prefix="raftkv-import-", suffix=".rdb", dir=large_files_directory()) as file:
            file.writelines(self._sync_reader.file())
            file.seek(0)
            yield file

    def listen(self) -> None:
        """Start the thread that receives the command stream."""
        self._socket.settimeout(POLL_S)
        self._put(self._sync_reader.rest)
        self._thread.start()

    def _put(self, data: bytes) -> None:
        self._arrived_bytes += len(data)
        self._arrived.put(data)

    def _pump(self) -> None:
        received_at, acked, acked_at = time.monotonic(), -1, 0.0
        while not self._stopping.is_set():
            now = time.monotonic()
            try:
                if acked != self.acknowledged or now - acked_at >= ACKNOWLEDGE_S:
                    acked, acked_at = self.acknowledged, now
                    self._send(self._acknowledgement())
                if self._arrived_bytes - self._taken_bytes < BUFFERED_BYTES_MAX:
                    self._put(self._receive())
                else:
                    self._stopping.wait(POLL_S)
                received_at = now
            except LinkError as error:
                if not isinstance(error.__cause__, TimeoutError) or now - received_at > READ_TIMEOUT_S:
                    self.error = error
                    return

    def take(self, wait_s: float) -> bytes:
        """Return the next bytes of the replication stream, up to about :data:`BATCH_BYTES`, or ``b""`` if none arrive
        within ``wait_s``.

        If the link has broken, the data received earlier is returned first, and a later call raises the error.
        """
        error, data = self.error, bytearray()
        with suppress(queue.Empty):
            while len(data) < BATCH_BYTES:
                data += self._arrived.get(block=not data, timeout=wait_s)
        if error is not None and not data:
            raise error
        self._taken_bytes += len(data)
        return bytes(data)

    def close(self, error: LinkError | None = None) -> None:
        """Stop the receiving thread. :meth:`take` raises ``error`` once it has returned all buffered data."""
        self._stopping.set()
        if self._thread.is_alive():
            self._thread.join()
        self.error = self.error or error


def _refused(name: str, reply: str) -> RaftKVError:
    if is_transient(reply):
        return LinkError(f"Redis at {name} replied: {reply}")
    return ProtocolError(
        f"Redis at {name} does not allow replication: {reply.strip()}\n"
        "Its user needs +psync +replconf +info. Hosted services often disable PSYNC: ask the provider to enable it, "
        "or import one of their backups (raftkv import FILE)."
    )


@contextmanager
def open_link(remote: Remote, position: Position, *, copy_only: bool = False) -> Iterator[Link]:
    """Open a replication link that requests the stream after ``position``. Raises RaftKVError."""
    with remote.connection() as connection:
        try:
            send_request(connection, "REPLCONF", "capa", "eof", "capa", "psync2")
        except redis.ResponseError as error:
            raise _refused(remote.name, str(error)) from None
        with suppress(redis.ResponseError):  # for Valkey, which drops older replicas if a hash field has a TTL
            send_request(connection, "REPLCONF", "version", "9.0.0")
        if copy_only:
            with suppress(redis.ResponseError):  # before Redis 6.2
                send_request(connection, "REPLCONF", "rdb-only", "1")
        # Redis starts a replica at offset 0, which would look in sync with a master that has never replicated anything.
        # For such a master, acknowledge offset 1 instead.
        offset = None
        with suppress(redis.ResponseError):
            offset = fetch_info(connection).get("master_repl_offset")
        raw = connection._sock  # the rest is not RESP, and redis-py has no public access to the socket
        link = Link(remote.name, raw, position, acknowledged=int(offset == "0"))
        try:
            yield link
        finally:
            link.close()
