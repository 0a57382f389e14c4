"""The program of the child process (:mod:`raftkv.backups.channel`). Its standard input is the channel."""

from __future__ import annotations

import os
import signal
import socket
import sys
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from persistence.errors import PersistenceError, StorageError
from persistence.files import join
from persistence.shared_archive import SharedArchiveWriter
from persistence.storage import Storage
from raftkv.backups.channel import (
    AddBase,
    AddEntries,
    BackUp,
    BeginRun,
    Channel,
    Destination,
    Flush,
    OpenArchive,
    Read,
    Register,
    Request,
    Result,
)
from raftkv.errors import RaftKVError
from raftkv.machine.summary import StateSummary
from raftkv.offline import repository
from raftkv.util.forked import die_with


def _register(destination: Destination) -> tuple[Storage, str]:
    storage = Storage(recipients=destination.recipients)
    return storage, repository.register(os.fsdecode(destination.prefix), destination.group, storage)


class _Archive:
    """Serves the requests for one shared archive."""

    def __init__(self, channel: Channel, destination: Destination) -> None:
        self._channel = channel
        self._group = destination.group
        self._storage, self._folder = _register(destination)
        path = join(self._folder, repository.LOG)
        self._writer = SharedArchiveWriter(path, self._group.cluster_id, self._storage, StateSummary.stamp_of)

    def serve(self, request: Request) -> Result:
        written = 0
        match request:
            case BeginRun(origin):
                self._writer.begin_run(origin, self._read, StateSummary())
            case AddBase(origin):
                self._writer.add_base(origin, self._read, StateSummary())
            case AddEntries(entries):
                self._writer.add(entries)
            case Flush():
                # On S3, writing would succeed, but the entries would lack their base.
                if not self._storage.exists(join(self._folder, repository.GROUP)):
                    raise RaftKVError(f"{self._folder} was deleted; it is created again")
                written = self._writer.flush()
        return Result(writer=replace(self._writer.state, incarnation=self._group.incarnation), written_bytes=written)

    def _read(self, offset: int, length: int) -> bytes:
        self._channel.send(Read(offset, length))
        return bytes(self._channel.receive(bytes))


def _describe(error: Exception) -> str:
    match error:
        case RaftKVError():
            return error.message
        case PersistenceError() | StorageError():
            return str(error)
        case OSError(filename=str(name)):
            return f"cannot use {name}: {error.strerror}"
    return repr(error)


def serve(channel: Channel) -> None:
    """Serve requests until the node closes the channel."""
    archive: _Archive | None = None
    while True:
        request = channel.receive(Request)
        try:
            if isinstance(request, Register):
                _register(request.destination)
                result = Result()
            elif isinstance(request, BackUp):
                from raftkv.backups.schedule import serve_back_up  # it doubles the size of the process

                result = serve_back_up(request, channel, *_register(request.destination))
            else:
                archive = _Archive(channel, request.destination) if isinstance(request, OpenArchive) else archive
                assert archive is not None
                result = archive.serve(request)
        except Exception as error:  # noqa: BLE001 -- the node reports it, and tries again
            result = Result(_describe(error).encode(errors="backslashreplace").decode())
        channel.send(result)


def main() -> None:
    """Run the child of the process whose id is the argument."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # a service manager sends it to every process of the node
    die_with(int(sys.argv[1]))
    with suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("1000")  # if memory runs out, the node is to survive
    with suppress(EOFError, ConnectionError):
        serve(Channel(socket.socket(fileno=sys.stdin.fileno())))


if __name__ == "__main__":
    main()
