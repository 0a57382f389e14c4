"""Write and read backups. Wraps :mod:`persistence.backup` with state statistics and RaftKVError."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from persistence.backup import (
    Backup,
    BackupHeader,
    BackupInfo,
    EventualPart,
    format_timestamp,
    save_backup,
    stream_backup,
)
from persistence.errors import PersistenceError
from persistence.files import Files, OsFiles
from raftkv.errors import RaftKVError
from raftkv.machine.summary import StateSummary

__all__ = [
    "BackupHeader",
    "BackupInfo",
    "EventualPart",
    "format_timestamp",
    "info",
    "open_backup",
    "save",
    "stream",
    "translate_errors",
    "verify",
]

Read = Callable[[int, int], bytes]
"""``read(offset, length)`` returns between 1 and ``length`` bytes of a snapshot."""


@contextmanager
def translate_errors(path: str) -> Iterator[None]:
    """Convert PersistenceError and OSError into a RaftKVError that names the file."""
    try:
        yield
    except PersistenceError as error:
        raise RaftKVError(str(error)) from error
    except OSError as error:
        raise RaftKVError(f"cannot use {error.filename or path}: {error.strerror or error}") from error


def save(path: str, origin: BackupHeader, read: Read, files: Files | None = None) -> BackupInfo:
    """Write a verified backup atomically to ``path``, which must not exist. Raises RaftKVError."""
    files = files or OsFiles()
    if files.exists(path):
        raise RaftKVError(f"{path} exists; nothing was written. Choose another name, or remove it")
    with translate_errors(path):
        return save_backup(files, str(Path(path).parent), path, origin, read, StateSummary())


def stream(write: Callable[[bytes], None], origin: BackupHeader, read: Read) -> BackupInfo:
    """Write a backup to a pipe. The receiver must check it with ``raftkv backup verify``. Raises RaftKVError."""
    with translate_errors("the output"):
        return stream_backup(write, origin, read, StateSummary())


def info(path: str, files: Files | None = None) -> BackupInfo:
    """Return a backup's header and trailer without reading its content. Raises RaftKVError."""
    with open_backup(path, files) as backup:
        return backup.info


def verify(path: str, files: Files | None = None) -> BackupInfo:
    """Read and decompress a whole backup. Raises a RaftKVError with the file and offset of any corruption."""
    summary = StateSummary()
    with open_backup(path, files) as backup:
        for piece in backup:
            summary.feed(piece)
        for _ in backup.eventual_content():
            pass
        found, facts = summary.finish(), backup.facts
        if found != (facts.stamp_ms, facts.keys):
            raise RaftKVError(f"{path} does not match its trailer: it has {found[1]} keys, expected {facts.keys}")
        return backup.info


@contextmanager
def open_backup(path: str, files: Files | None = None) -> Iterator[Backup]:
    """Open a backup. Errors while opening or reading it are raised as RaftKVError."""
    with translate_errors(path):
        file = (files or OsFiles()).open_read(path)
        try:
            yield Backup(file)
        finally:
            file.close()
