"""The program of the child process (:mod:`raftkv.backups.channel`). Its standard input is the channel."""

from __future__ import annotations

import signal
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from persistence.errors import PersistenceError, StorageError
from persistence.files import join
from persistence.shared_archive import SharedArchiveWriter, remove_start, save_shared_base
from persistence.storage import Storage
from raftkv.backups.channel import (
    AddBase,
    AddEntries,
    BackUp,
    BeginRun,
    Channel,
    Check,
    Confirm,
    CopyEventual,
    DeletedError,
    Destination,
    Flush,
    ForkError,
    OpenArchive,
    Read,
    Register,
    Request,
    RestoreTest,
    Result,
    Survey,
    SurveyDirectory,
)
from raftkv.backups.eventual import copy_eventual
from raftkv.backups.timeline import Timeline
from raftkv.errors import RaftKVError
from raftkv.machine.summary import StateSummary
from raftkv.offline.repository import LOG
from raftkv.platform.processes import die_first_without_memory, die_with
from raftkv.util.clock import SystemClock


class Service:
    """Serves a node's requests, and asks it questions through ``channel``."""

    def __init__(
        self, channel: Channel, wall_ms: Callable[[], int], new_storage: Callable[..., Storage] = Storage
    ) -> None:
        self._channel = channel
        self._wall_ms = wall_ms
        self._new_storage = new_storage
        self._archive: tuple[Timeline, SharedArchiveWriter] | None = None

    def serve(self, request: Request) -> Result:
        try:
            return self._serve(request)
        except Exception as error:  # noqa: BLE001 -- the node reports it, and tries again
            fork = error.fork if isinstance(error, ForkError) else None
            text = _describe(error).encode(errors="backslashreplace").decode()
            return Result(text, fork=fork, is_deleted=isinstance(error, DeletedError))

    def _serve(self, request: Request) -> Result:
        """Modules that double the size of the process are imported only when a request needs them."""
        match request:
            case Check(destinations):
                for destination in destinations:
                    Timeline(destination, self._storage(destination), None)
            case Register(destination, applied):
                Timeline(destination, self._storage(destination), "backups").claim(applied, self._wall_ms())
            case BackUp(destination):
                from raftkv.backups.schedule import serve_back_up

                timeline = Timeline(destination, self._storage(destination), "backups")
                return serve_back_up(request, self._channel, timeline, self._wall_ms)
            case Survey() | SurveyDirectory():
                from raftkv.backups.checks import survey

                return survey(request, self._new_storage(), self._wall_ms())
            case RestoreTest():
                from raftkv.backups.checks import restore_and_compare

                return restore_and_compare(request, self._wall_ms)
            case AddBase(destination, origin):
                storage, log = self._storage(destination), join(destination.folder, LOG)
                base = save_shared_base(storage, log, origin, self._read, StateSummary(), StateSummary.stamp_of)
                remove_start(storage, log, base)
            case CopyEventual():
                copy_eventual(request, self._new_storage(recipients=request.recipients))
            case _:
                return self._serve_archive(request)
        return Result()

    def _serve_archive(self, request: Request) -> Result:
        if isinstance(request, OpenArchive):
            timeline = Timeline(request.destination, self._storage(request.destination), "log")
            self._archive = timeline, timeline.archive()
        assert self._archive is not None
        (timeline, writer), written = self._archive, 0
        match request:
            case BeginRun(start):
                writer.begin_after(start)
            case AddEntries(entries):
                writer.add(entries)
            case Flush():
                written = writer.flush()
            case Confirm(progress):
                writer.require_run()
                timeline.confirm(progress)
        return Result(writer=replace(writer.state, incarnation=timeline.group.incarnation), written_bytes=written)

    def _storage(self, destination: Destination) -> Storage:
        return self._new_storage(recipients=destination.recipients)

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
    service = Service(channel, SystemClock().wall_ms)
    while True:
        channel.send(service.serve(channel.receive(Request)))


def main() -> None:
    """Run the child of the process whose id is the argument."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # a service manager sends it to every process of the node
    die_with(int(sys.argv[1]))
    die_first_without_memory()
    with suppress(EOFError, ConnectionError):
        serve(Channel(socket.socket(fileno=sys.stdin.fileno())))


if __name__ == "__main__":
    main()
