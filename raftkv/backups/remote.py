"""Reads the snapshot of a running node with RAFT.BACKUP."""

from __future__ import annotations

import re
import time
from contextlib import ExitStack
from typing import Final, Self

from raftkv.admin.connection import Connection, ReplyError, as_fields
from raftkv.admin.shard_hold import Connectable
from raftkv.errors import RaftKVError
from raftkv.offline.backup import BackupHeader, EventualPart
from raftkv.protocol.typed import Value
from raftkv.util.clock import SystemClock

BEGIN_TIMEOUT_S: Final = 600.0
"""Timeout for the node to write its snapshot, besides the time allowed for its cold values."""
COLD_BYTES_PER_S: Final = 2_000_000
"""The lowest rate at which a busy node is expected to copy values from its disk tier into a snapshot."""
READ_TIMEOUT_S: Final = 30.0
"""Timeout for reading one chunk, including reconnects. The backup fails when it expires."""
RECONNECT_S: Final = 0.2


class RemoteSnapshot:
    """A snapshot that a node keeps open for chunked reading.

    After a connection failure, reading reconnects and resumes at the same offset.
    """

    def __init__(self, endpoint: Connectable, *, stale: bool, eventual: bool = True, shard: bool = False) -> None:
        """Ask the node to begin a backup. Raises ReplyError or OSError."""
        self._endpoint = endpoint
        taken_ms = SystemClock().wall_ms()
        with ExitStack() as unless_begun:
            connection = unless_begun.enter_context(self._connect(BEGIN_TIMEOUT_S))
            args = ["RAFT.BACKUP", "BEGIN", *(["STALE"] if stale else []), *(["SHARD"] if shard else [])]
            try:
                begun = as_fields(self._begin(connection, [*args, *(["EVENTUAL"] if eventual else [])]))
            except ReplyError as error:
                if "syntax error" not in str(error):
                    raise
                begun = as_fields(connection.request(*args))  # an older release
            unless_begun.pop_all()
        # Through a load balancer, a second connection would reach a node that does not have this snapshot.
        connection.stream.settimeout(READ_TIMEOUT_S)
        part = None
        if "eventual_size" in begun:
            keys, size = int(begun["eventual_keys"]), int(begun["eventual_size"])
            quarantined = int(begun["eventual_quarantined"])
            part = EventualPart(begun["eventual_databases"], keys, size, begun["eventual_missing"], quarantined)
        self._id = begun["id"]
        self._chunk_bytes = int(begun["piece"])
        self.left_out = begun.get("left_out", "")  # older nodes have no eventual databases
        """The eventually consistent databases that the backup does not hold."""
        self.origin: BackupHeader = BackupHeader(
            begun["cluster"],
            begun["node"],
            int(begun["index"]),
            int(begun["term"]),
            int(begun["size"]),
            taken_ms,
            begun["program"],
            part,
        )
        self._connection: Connection | None = connection

    def _begin(self, connection: Connection, args: list[str]) -> Value:
        """Send RAFT.BACKUP BEGIN and return the reply. A node with cold values gets more time, in proportion to them."""
        try:
            return connection.request(*args)
        except TimeoutError:
            with self._connect(READ_TIMEOUT_S) as other:
                info = other.call("INFO", "tiering")
            found = re.search(rb"tier_cold_bytes:([1-9]\d*)", info) if isinstance(info, bytes) else None
            if found is None:
                raise
        connection.stream.settimeout(int(found[1]) / COLD_BYTES_PER_S)
        return connection.read()

    def read(self, offset: int, length: int) -> bytes:
        """Read up to ``length`` bytes at ``offset``.

        Raises ReplyError if the node has released the snapshot, and OSError if the node stays unreachable.
        """
        deadline = time.monotonic() + READ_TIMEOUT_S
        while True:
            try:
                if self._connection is None:
                    self._connection = self._connect(READ_TIMEOUT_S)
                data = self._connection.request("RAFT.BACKUP", "READ", self._id, offset, min(length, self._chunk_bytes))
            except OSError:
                self._disconnect()
                if time.monotonic() > deadline:
                    raise
                time.sleep(RECONNECT_S)
            else:
                if not isinstance(data, bytes):
                    raise RaftKVError(f"the node answered RAFT.BACKUP READ with {data!r}")
                return data

    def _connect(self, timeout_s: float) -> Connection:
        return self._endpoint.connect(timeout_s)

    def _disconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        """Release the snapshot on the node. If this request fails, the node releases the snapshot later by itself."""
        try:
            if self._connection is not None:
                self._connection.call("RAFT.BACKUP", "END", self._id)
        except (OSError, RaftKVError):
            pass
        finally:
            self._disconnect()
