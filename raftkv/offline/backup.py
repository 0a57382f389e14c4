"""Write and read backups. Wraps :mod:`persistence.backup` with state statistics and RaftKVError."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path

from persistence.age import parse_identities
from persistence.backup import (
    Backup,
    BackupHeader,
    BackupInfo,
    EventualPart,
    format_timestamp,
    save_backup,
    stream_backup,
)
from persistence.errors import PersistenceError, StorageError
from persistence.files import Files, OsFiles
from persistence.pipe import CallbackSink
from persistence.s3 import is_url, split_url
from persistence.storage import Progress, Storage, is_directory, no_progress, parent_of, reject_secret
from raftkv.errors import RaftKVError
from raftkv.machine.summary import StateSummary
from raftkv.util.temporary import large_files_directory

__all__ = [
    "BackupHeader",
    "BackupInfo",
    "EventualPart",
    "Storage",
    "format_timestamp",
    "info",
    "is_directory",
    "open_backup",
    "open_storage",
    "require_new",
    "save",
    "stream",
    "translate_errors",
    "verify",
]

Read = Callable[[int, int], bytes]
"""``read(offset, length)`` returns between 1 and ``length`` bytes of a snapshot."""


@contextmanager
def translate_errors(path: str) -> Iterator[None]:
    """Convert PersistenceError, StorageError and OSError into a RaftKVError that names the file."""
    try:
        yield
    except (PersistenceError, StorageError) as error:
        raise RaftKVError(str(error)) from error
    except OSError as error:
        raise RaftKVError(f"cannot use {error.filename or path}: {error.strerror or error}") from error


def open_storage(
    identity: Path | None = None, *, recipients: Sequence[str] = (), progress: Progress = no_progress
) -> Storage:
    """Return the storage for one command, with the secret keys in the file ``identity``. Raises RaftKVError."""
    with translate_errors(str(identity)):
        reject_secret(str(identity))
        keys = [] if identity is None else parse_identities(identity.read_text("ascii", "replace"), str(identity))
        return Storage(
            recipients=recipients,
            identities=keys,
            temporary=large_files_directory(),
            progress=progress,
            lists_once=True,
        )


def require_new(path: str, files: Files) -> None:
    """Raise RaftKVError if ``path`` exists, or cannot be accessed."""
    with translate_errors(path):
        if is_url(path) and not split_url(path)[1]:
            raise RaftKVError(f"{path} is a bucket; add a name for the backup")
        if files.exists(path):
            raise RaftKVError(f"{path} exists; nothing was written. Choose another name, or remove it")


def save(path: str, origin: BackupHeader, read: Read, files: Files | None = None) -> BackupInfo:
    """Write a verified backup atomically to ``path``, which must not exist. Raises RaftKVError."""
    files = files or OsFiles()
    require_new(path, files)
    with translate_errors(path):
        return save_backup(files, parent_of(path), path, origin, read, StateSummary())


def stream(write: Callable[[bytes], None], origin: BackupHeader, read: Read, storage: Storage) -> BackupInfo:
    """Write a backup to a pipe. The receiver must check it with ``raftkv backup verify``. Raises RaftKVError."""
    sink = storage.encrypting(CallbackSink(write))
    with translate_errors("the output"):
        try:
            info = stream_backup(sink.write, origin, read, StateSummary())
            sink.finish()
        finally:
            sink.abort()
    return info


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
    with translate_errors(path), closing((files or OsFiles()).open_read(path)) as file:
        yield Backup(file)
