"""Errors of this package. Each says whether the operation certainly did not happen (``definite``)."""

from __future__ import annotations


class PersistenceError(Exception):
    """The base class of this package's errors.

    ``definite`` is True if the failed operation certainly has no effect, now or after a restart.
    """

    definite = True


class StorageError(Exception):
    """An object store or a key cannot be used; the message says why and what to do.

    It says nothing about the files, so it is no PersistenceError, which readers take for damage.
    """


class OutOfRangeError(PersistenceError, IndexError):
    """The caller used an index that is not in the log, or appended an entry that would leave a gap."""


class CorruptionError(PersistenceError):
    """Data that was durable is corrupt. The error names the file and the offset."""

    definite = False

    def __init__(self, path: str, offset: int, reason: str) -> None:
        self.path = path
        self.offset = offset
        self.reason = reason
        super().__init__(f"{path} is damaged at offset {offset}: {reason}")


class CorruptLogError(CorruptionError):
    """The log is corrupt and must not be used, because acknowledged records may be affected."""


class CorruptSnapshotError(CorruptionError):
    """A snapshot whose bytes do not match its checksums."""


class CorruptBackupError(CorruptionError):
    """A backup whose bytes do not match its checksums."""


class CorruptArchiveError(CorruptionError):
    """A file of an archive whose bytes do not match its checksums."""


class ArchiveError(PersistenceError):
    """The log archive cannot serve the request: it has a gap, holds another cluster's files, or does not cover the
    requested restore point.
    """


class UnknownVersionError(CorruptLogError, CorruptSnapshotError):
    """The file is intact, but its format version is not supported by this release."""


class LogFailedError(PersistenceError):
    """A write or sync has failed. The state on disk is unknown until the log is reopened."""

    definite = False


class LogClosedError(PersistenceError):
    """The log was closed by its owner."""


class SnapshotError(PersistenceError):
    """A snapshot could not be written or received. Existing snapshots are unaffected."""


class DirectoryError(PersistenceError):
    """A data directory that cannot be used; the message says why and what to do."""


class DirectoryLockedError(DirectoryError):
    """Another process uses the directory; ``holder_pid`` is its process id, or None if it cannot be read."""

    def __init__(self, path: str, holder_pid: int | None, what: str = "data directory") -> None:
        self.holder_pid = holder_pid
        holder = f"process {holder_pid}" if holder_pid is not None else "another process"
        super().__init__(f"{what} {path} is in use by {holder}; stop it first, or choose another directory")


class IdentityError(DirectoryError):
    """The directory belongs to another node or cluster, or to a newer version of the format."""
