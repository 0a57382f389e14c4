"""The child process in which a node reaches the storage of its backups, and the messages between the two.

A node forks for snapshots and must outlive any store, so it never loads the S3 client or its threads. It sends a request
and answers the child's questions until the child reports the result. Each message is ``u64 length | MessagePack``.
"""

from __future__ import annotations

import os
import socket
import struct
import subprocess
import sys
from collections.abc import Callable
from typing import Any, Final, NamedTuple, TypeAlias

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from persistence.archive import RunStart, WriterState
from persistence.backup import BackupHeader
from persistence.entries import ArchivedEntry
from persistence.files import join
from raftkv.errors import RaftKVError
from raftkv.machine.lineage import Fork, Lineage
from raftkv.offline.repository import FIRST_FORMAT, FORMAT_VERSION, CopyProgress, Group, Progress
from raftkv.serialization import encode_msgpack

_LENGTH: Final = struct.Struct("!Q")


class Destination(Struct, frozen=True):
    """Where a group writes, and for whom it encrypts."""

    prefix: bytes
    """Bytes, because a path need not be UTF-8."""
    group: Group
    recipients: tuple[str, ...]
    lineage: Lineage = Lineage()
    """It ends with the epoch of the leader that writes, or is empty below cluster version 11."""

    @property
    def stored_group(self) -> Group:
        """The group with its timeline and encryption, as ``group.json`` describes it."""
        lineage = self.lineage
        return replace(
            self.group,
            format=FORMAT_VERSION if lineage.timeline else FIRST_FORMAT,
            timeline=lineage.timeline,
            parent=lineage.parent,
            fork_index=lineage.forked.index,
            fork_ms=lineage.forked.since_ms,
            encrypted=bool(self.recipients),
            claimed_after=lineage.epochs[-1].index if lineage.epochs else 0,
        )

    @property
    def folder(self) -> str:
        return join(os.fsdecode(self.prefix), self.stored_group.name)


class ForkError(RaftKVError):
    """The destination holds or expects another history than the writer's, or else the writer has been deposed."""

    def __init__(self, message: str, fork: Fork) -> None:
        super().__init__(message)
        self.fork = fork


class DeletedError(RaftKVError):
    """The destination was deleted after the writer had opened it."""


class _Message(Struct, frozen=True, tag=True):
    """The base class of the messages."""


# ------------------------------------------------------------------ requests
class OpenArchive(_Message, frozen=True):
    """Opens the group's shared archive. The next four requests need it to be open."""

    destination: Destination


class BeginRun(_Message, frozen=True):
    """See :meth:`SharedArchiveWriter.begin_after`."""

    start: RunStart


class AddEntries(_Message, frozen=True):
    """See :meth:`ArchiveWriter.add`."""

    entries: list[ArchivedEntry]


class Flush(_Message, frozen=True):
    """See :meth:`ArchiveWriter.flush`."""


class Confirm(_Message, frozen=True):
    """See :meth:`Timeline.confirm`."""

    progress: Progress


class AddBase(_Message, frozen=True):
    """Adds a base backup of an entry that is archived, or after which a run has begun."""

    destination: Destination
    origin: BackupHeader


class CopyEventual(_Message, frozen=True):
    """Adds entries, or the file ``snapshot`` as a base, to a copy of the log of eventual databases."""

    path: bytes
    recipients: tuple[str, ...]
    cluster_id: str
    progress: CopyProgress
    is_first: bool
    entries: list[ArchivedEntry] = []
    base: BackupHeader | None = None
    snapshot: bytes = b""
    checks_files: bool = False
    """Whether to list the copy afterwards, and fail if its newest point is lost."""


class Check(_Message, frozen=True):
    """Fails if another history has claimed a destination. It writes nothing."""

    destinations: tuple[Destination, ...]


class Register(_Message, frozen=True):
    """Only records which cluster a shard belongs to, and claims its history up to the entry ``applied``."""

    destination: Destination
    applied: int


class Survey(_Message, frozen=True):
    """Finds what can be restored. With ``keep_s``, it first prunes the archive by age."""

    archive: Destination | None
    backups: Destination | None
    shards: tuple[int, ...] = (0,)
    keep_s: int = 0


class SurveyDirectory(_Message, frozen=True):
    """Finds what a node's own archive can restore."""

    path: bytes


class EventualPoint(NamedTuple):
    """An entry in one copy of the log of eventual databases, and a time at which it was the last."""

    copy: str
    """The name of the copy's directory."""
    entry: int
    time_ms: int


class RestoreTest(_Message, frozen=True):
    """Restores the archive to entry ``index``, and to ``eventual``. ``digest`` is the XOR of the digests of both."""

    destination: Destination
    index: int
    digest: int
    identity_file: bytes
    eventual: EventualPoint | None = None


class BackUp(_Message, frozen=True):
    """Takes a backup if one is due, and then applies retention."""

    destination: Destination
    interval_s: int
    keep: int
    groups: dict[int, str]
    """The name of each shard's group. An unsharded cluster is shard 0."""
    archive_prefix: bytes
    """The prefix of the shared archives to prune, if there is one."""
    keep_s: int = 0
    applied: int = 0
    """The leader's last applied entry."""
    can_complete: bool = True
    """False while the eventual databases are known to lack a member's writes or a quarantined key."""


# ------------------------------------------------------------------ questions and results
class Read(_Message, frozen=True):
    """Asks for bytes of the snapshot that becomes a base."""

    offset: int
    length: int


class Connect(_Message, frozen=True):
    """Asks for a socket that leads to a shard."""

    shard: int


class Succeeded(_Message, frozen=True):
    """Reports when the newest verified backup was finished, or 0. It gets no answer."""

    finished_ms: int


class Result(_Message, frozen=True):
    """Ends a request."""

    error: str = ""
    writer: WriterState | None = None
    written_bytes: int = 0
    taken: str = ""
    """The path of a new backup."""
    warning: str = ""
    due_in_s: float = 0.0
    fork: Fork | None = None
    """Makes ``error`` a ForkError."""
    is_deleted: bool = False
    """Makes ``error`` a DeletedError."""
    first_ms: int = 0
    last_ms: int = 0
    """The first and the last restorable time."""
    tested_ms: int = 0
    """When a restore test last passed."""

    def checked(self) -> Result:
        """Return this result, or raise its error."""
        if self.is_deleted:
            raise DeletedError(self.error)
        if self.error:
            raise RaftKVError(self.error) if self.fork is None else ForkError(self.error, self.fork)
        return self


Request: TypeAlias = (
    OpenArchive
    | BeginRun
    | AddBase
    | AddEntries
    | CopyEventual
    | Flush
    | Confirm
    | Check
    | Register
    | BackUp
    | Survey
    | SurveyDirectory
    | RestoreTest
)
Question: TypeAlias = Read | Connect | Succeeded


class Channel:
    """One end of the connection. Methods raise OSError, or EOFError once the other end has closed it."""

    def __init__(self, stream: socket.socket) -> None:
        self.stream = stream

    def send(self, message: _Message | bytes) -> None:
        data = encode_msgpack(message)
        self.stream.sendall(_LENGTH.pack(len(data)) + data)

    def receive(self, kind: Any) -> Any:
        return msgspec.msgpack.decode(self._read(*_LENGTH.unpack(self._read(_LENGTH.size))), type=kind)

    def send_socket(self, other: socket.socket) -> None:
        socket.send_fds(self.stream, [b"."], [other.fileno()])

    def receive_socket(self) -> socket.socket:
        if not (descriptors := socket.recv_fds(self.stream, 1, 1)[1]):
            raise EOFError
        return socket.socket(fileno=descriptors[0])

    def _read(self, length: int) -> bytearray:
        data = bytearray(length)
        missing = memoryview(data)
        while missing:
            if not (count := self.stream.recv_into(missing)):
                raise EOFError
            missing = missing[count:]
        return data


class Worker:
    """The child process. It ends with the thread that created this object, and only that thread may call it."""

    def __init__(self) -> None:
        """Start the process. Raises OSError."""
        ours, theirs = socket.socketpair()
        with theirs:
            try:
                self._process = subprocess.Popen(  # noqa: S603 -- this interpreter and this package
                    [sys.executable, "-P", "-m", f"{__package__}.worker", str(os.getpid())],
                    stdin=theirs.fileno(),
                    stdout=subprocess.DEVNULL,
                    env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
                    start_new_session=True,  # Ctrl-C is for the node, which still has entries to archive
                )
            except OSError:
                ours.close()
                raise
        self.channel = Channel(ours)

    def call(self, request: Request, answer: Callable[[Any], bytes | None]) -> Result:
        """Send a request, reply to each :data:`Question` with ``answer``, and return the result. Raises RaftKVError."""
        try:
            self.channel.send(request)
            while not isinstance(message := self.channel.receive(Question | Result), Result):
                if (reply := answer(message)) is not None:
                    self.channel.send(reply)
        except (EOFError, ConnectionError):
            status = self._process.wait()
            hint = ", perhaps for lack of memory" if status < 0 else ""
            raise RaftKVError(f"the process that writes to the storage ended with status {status}{hint}") from None
        return message.checked()

    def kill(self) -> None:
        """End the process and any call in progress. Any thread may call this."""
        self._process.kill()

    def close(self) -> None:
        self._process.kill()
        self._process.wait()
        self.channel.stream.close()
