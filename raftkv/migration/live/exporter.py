"""Exports a point-in-time copy of a cluster's data to an RDB file or a running Redis.

The data comes from a node's SYNC command, as it would for a Redis replica.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import IO, Any

from raftkv.admin.connection import Connection
from raftkv.commands.registry import Argv
from raftkv.errors import RaftKVError
from raftkv.migration.file_source import ImportSource
from raftkv.migration.live.importer import BATCH_BYTES, BATCH_COMMANDS, Counts
from raftkv.migration.live.redis_cluster import view_from
from raftkv.migration.live.remote import Remote
from raftkv.migration.live.sync_reader import SyncReader
from raftkv.protocol.encoder import encode_command
from raftkv.store.rdb.reader import Library
from raftkv.store.rdb.rebuild import Piece, commands
from raftkv.util.clock import SystemClock


def _fetch(node: Connection, file: IO[bytes]) -> int:
    """Download an RDB into ``file`` and return its size. The node sends the EOF marker only on success."""
    node.request("REPLCONF", "capa", "eof", "rdb-only", 1)
    node.send(encode_command([b"SYNC"]))
    size = sum(map(file.write, SyncReader(node.receive).file()))
    file.flush()
    return size


def to_file(node: Connection, path: Path) -> dict[str, Any]:
    """Export to ``path``, replacing it atomically with a file only its owner can read. Raises RaftKVError or
    OSError.
    """
    path = path.resolve()
    if not path.parent.is_dir() or (path.exists() and not path.is_file()):
        raise RaftKVError(f"cannot write {path}: the path must be a regular file in an existing directory")
    with tempfile.NamedTemporaryFile(dir=path.parent, prefix=f".{path.name}.", delete=False) as file:
        try:
            size = _fetch(node, file)
            os.fsync(file.fileno())
            Path(file.name).replace(path)
        finally:
            Path(file.name).unlink(missing_ok=True)
    directory = os.open(path.parent, os.O_RDONLY)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)
    return {"to": str(path), "bytes": size}


def to_redis(node: Connection, remote: Remote, databases: Mapping[int, int] | None) -> dict[str, Any]:
    """Export to a running Redis, replacing keys of the same name. Raises RaftKVError or OSError."""
    view = view_from(remote)
    if view is not None and list(view.layout) != [view.myself]:
        raise RaftKVError(
            f"Redis at {remote.name} is one node of a Redis Cluster and would refuse the keys of other nodes. Nothing was "
            "exported: export to a standalone Redis, and distribute its keys with redis-cli --cluster import"
        )
    counts = Counts()
    with tempfile.TemporaryFile() as file:
        size = _fetch(node, file)
        file.seek(0)
        try:
            with remote.connection() as connection:
                _send(connection, _commands(ImportSource(stream=file, databases=databases), counts))
        except RaftKVError as error:
            raise RaftKVError(
                f"{error.message}\n"
                "Redis may have received some of the keys. Fix the cause and run the same command again: keys are "
                "replaced, not duplicated."
            ) from error
    return {"to": remote.name, "bytes": size, "keys": counts.keys.total(), "libraries": counts.libraries}


def _commands(source: ImportSource, counts: Counts) -> Iterator[Argv]:
    clock, selected = SystemClock(), 0
    for event in source:
        if not (isinstance(event, Piece | Library) and counts.record(event, clock.wall_ms())):
            continue
        if isinstance(event, Library):
            yield [b"FUNCTION", b"LOAD", b"REPLACE", event.text]
            continue
        if event.database != selected:
            selected = event.database
            yield [b"SELECT", b"%d" % selected]
        yield from commands(event)


def _send(connection: Any, todo: Iterator[Argv]) -> None:
    while True:
        batch, count = bytearray(), 0
        for count, argv in enumerate(todo, 1):
            batch += encode_command(argv)
            # End the batch at SELECT: if it failed mid-batch, the rest would overwrite the keys of another database.
            if argv[0] == b"SELECT" or count >= BATCH_COMMANDS or len(batch) >= BATCH_BYTES:
                break
        if not count:
            return
        connection.send_packed_command([batch])
        for _ in range(count):
            connection.read_response()
