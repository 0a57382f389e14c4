"""A node's data directory: its identity, and the lock that limits it to one process.

::

    DIR/lock        flock'ed by the process that uses the directory; holds its process id
    DIR/identity    one line of JSON: format version, node id, cluster id, disk id, log id, checksum;
                    also the target cluster id while the directory moves to another cluster
    DIR/refused     the id of a member that knows this node with another disk; only in a directory that it refused
    DIR/diverged    the cluster id and disk id with which this node committed entries that its cluster has lost
    DIR/copied      the cluster id, the disk id, and the index of a peer's snapshot that no digest has confirmed, or 0
    DIR/replaced-shard  the shard whose data this node lacks; only where other shards have reported that
    DIR/log/        see persistence.wal
    DIR/snapshots/  see persistence.snapshots
    DIR/damaged-N/  a corrupt log and its snapshots that were moved aside, with their former identity

**Moving damaged data aside.** An empty log must never replace a corrupt one under the same disk id, or peers would
assume that the node still remembers its votes and entries. So the identity first gets a new disk id and the name of the
target directory. Then the data is moved, and then the target is cleared from the identity. After a crash, the directory
is either unchanged or the next :meth:`DataDirectory.open` completes the move before anything is read.

**Detecting a lost log.** A missing log could mean a new node, a deleted log, or an unmounted file system. A log from
one of the node's earlier disks could also reappear when a file system is mounted. To tell these cases apart, the
identity records the log's id before any Raft state is written to the log (:meth:`DataDirectory.begin_log`).
"""

from __future__ import annotations

import errno
import json
import os
import re
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import NamedTuple, Self

from crc32c import crc32c

from persistence.errors import CorruptLogError, DirectoryError, DirectoryLockedError, IdentityError
from persistence.files import FileLock, Files, LockHeldError, OsFiles, join, read_file
from persistence.segment import DATA_START, decode_segment_header, segment_name, segment_number

FORMAT_VERSION = 2
IDENTITY_BYTES_MAX = 64 << 10
_LOG_ID = re.compile("([0-9a-f]{16})?")
IDENTITY, LOCK, LOG, SNAPSHOTS = "identity", "lock", "log", "snapshots"
_NOT_DATA = (LOCK, ".DS_Store")
"""macOS writes the latter into any folder that a user has looked at."""
_IDENTITY_PART = IDENTITY + ".part"
REFUSED = "refused"
DISPUTED = "disputed"
COPIED = "copied"
DIVERGED = "diverged"
DAMAGED = "damaged-"
REPORT_FILE = "report.json"
REPAIRS_MAX = 16
"""The number of former disk ids that the identity file keeps.

A directory gets a new disk id when its corrupt data is moved aside. Peers know the node by a former id until they have
readmitted it.
"""
LOG_MISSING = "this node's log is missing: it was removed or its file system is not mounted"
LOG_REPLACED = (
    "the log does not belong to this disk: it was replaced, perhaps by the log of an earlier disk of this node"
)

_REMEDIES = {
    errno.EROFS: "the file system is read-only; remount it writable (check the kernel log for disk errors first)",
    errno.EACCES: "permission denied; give this user read and write access",
    errno.EPERM: "permission denied; give this user read and write access",
    errno.ENOSPC: "the disk is full; free some space",
    errno.EDQUOT: "the disk quota is used up; free some space",
    errno.EIO: "the disk reports an input/output error; replace it and let the node recover from its peers",
    errno.ENOTDIR: "a file is in the way; choose another directory",
    errno.EEXIST: "a file is in the way; choose another directory",
    errno.ENOENT: "its parent directory does not exist; create it",
}


def to_directory_error(error: OSError, path: str, what: str = "data directory") -> DirectoryError:
    """Convert an OSError into a DirectoryError whose message says how to fix the problem."""
    remedy = _REMEDIES.get(error.errno or 0, os.strerror(error.errno) if error.errno else str(error))
    if error.errno == errno.ENOENT and error.filename and Path(error.filename).is_symlink():
        remedy = f"{error.filename} is a dangling link; mount its target, or fix the link"
    return DirectoryError(f"cannot use {what} {path}: {remedy}")


@contextmanager
def directory_errors(
    path: str, what: str = "data directory", undo: Callable[[], None] = lambda: None
) -> Iterator[None]:
    """Convert an OSError or a held lock into a DirectoryError. After any exception, call ``undo`` first."""
    try:
        yield
    except BaseException as error:
        undo()
        if isinstance(error, LockHeldError):
            raise DirectoryLockedError(path, int(error.note) if error.note.isdigit() else None, what) from None
        if isinstance(error, OSError):
            raise to_directory_error(error, path, what) from error
        raise


class Identity(NamedTuple):
    """The contents of the identity file: the node, cluster and disk that a directory belongs to."""

    node_id: str
    cluster_id: str
    disk_id: str
    """A random id, assigned at creation, that distinguishes this directory from others of the same node."""
    next_cluster_id: str = ""
    """The target cluster of an unfinished :meth:`DataDirectory.begin_move`. No node may start while it is set."""
    repairs: tuple[str, ...] = ()
    """The former disk ids, newest last, whose data was lost, or corrupt and moved aside. This disk replaces them."""
    aside: str = ""
    """The directory that the log and snapshots are being moved to. Empty unless that move is in progress."""
    log_id: str = ""
    """The id of this directory's log: the random salt in its segment headers, in hexadecimal. If no log with this salt
    is present, the log was lost.
    """


class DataDirectory:
    """An open, locked data directory. ``created`` is True if :meth:`open` just created it, so the node is new."""

    def __init__(self, path: str, identity: Identity, lock: FileLock, files: Files, *, created: bool) -> None:
        """Use :meth:`open` or :meth:`open_stopped`."""
        self.path = path
        self.identity = identity
        self.created = created
        self.log_path = join(path, LOG)
        self.snapshot_path = join(path, SNAPSHOTS)
        self._lock = lock
        self._files = files

    @property
    def node_id(self) -> str:
        return self.identity.node_id

    @property
    def disk_id(self) -> str:
        return self.identity.disk_id

    @property
    def repairs(self) -> tuple[str, ...]:
        return self.identity.repairs

    @property
    def log_salt(self) -> int:
        """The random salt that identifies this directory's log, as recorded in the identity file; 0 if none was
        recorded.
        """
        return int(self.identity.log_id or "0", 16)

    @property
    def lost_log(self) -> str:
        """A message saying that this node's write-ahead log is missing, or is not the log that the identity file
        records. Empty if the right log seems to be present.

        Corruption is not reported here; it is detected when the log is opened. Raises OSError.
        """
        if not self.identity.log_id:
            return ""
        numbers = [number for name in self._log_names() if (number := segment_number(name)) is not None]
        if not numbers:
            return LOG_MISSING
        path = join(self.log_path, segment_name(max(numbers)))
        try:
            header = decode_segment_header(read_file(path, self._files, DATA_START), path, max(numbers))
        except CorruptLogError:
            return ""
        return LOG_REPLACED if header.salt != self.log_salt else ""

    def _log_names(self) -> list[str]:
        try:
            return self._files.listdir(self.log_path)
        except FileNotFoundError:  # missing, or a link into an unmounted file system
            return []

    @classmethod
    def open(
        cls, path: str, *, node_id: str, cluster_id: str, new_disk_id: str = "", files: Files | None = None
    ) -> DataDirectory:
        """Create or validate the directory and lock it for this process.

        ``new_disk_id`` (random) becomes the disk id if the directory has none yet. Raises DirectoryLockedError,
        IdentityError (wrong node, wrong cluster, newer format, or corrupt identity), or DirectoryError for OS errors.
        """
        files = files or OsFiles()
        with directory_errors(path):
            files.make_dir(path)
        expected = Identity(node_id, cluster_id, new_disk_id)
        directory = cls._lock_and_identify(path, files, lambda: _check_or_create(path, expected, files))
        with directory_errors(path, undo=directory.close):
            directory.finish_setting_aside()
        return directory

    @classmethod
    def create(cls, path: str, identity: Identity, files: Files | None = None) -> DataDirectory:
        """Create and lock the directory. An existing directory is accepted only if it is empty.

        If ``identity`` has a ``next_cluster_id``, no node can start on it until :meth:`finish_move`. Raises
        DirectoryLockedError, IdentityError if the directory is not empty, or DirectoryError.
        """
        files = files or OsFiles()
        with directory_errors(path):
            files.make_dir(path)

        def begin() -> tuple[Identity, bool]:
            require_empty(path, files)
            _write_identity(path, identity, files)
            return identity, True

        return cls._lock_and_identify(path, files, begin)

    @classmethod
    def open_stopped(cls, path: str, files: Files | None = None) -> DataDirectory:
        """Lock the directory of any stopped node without modifying its data.

        Raises DirectoryLockedError, IdentityError if the identity is missing or corrupt, or DirectoryError.
        """
        files = files or OsFiles()
        if not files.exists(join(path, IDENTITY)):
            raise IdentityError(f"{path} has no identity file: it is not the data directory of a node")
        return cls._lock_and_identify(path, files, lambda: (_read_identity(path, files), False))

    @classmethod
    def _lock_and_identify(
        cls, path: str, files: Files, identify: Callable[[], tuple[Identity, bool]]
    ) -> DataDirectory:
        with directory_errors(path):
            lock = files.lock(join(path, LOCK), str(os.getpid()).encode())
        with directory_errors(path, undo=lock.release):
            identity, created = identify()
        return cls(path, identity, lock, files, created=created)

    def begin_move(self, cluster_id: str, disk_id: str) -> None:
        """Begin moving the directory to the cluster ``cluster_id``. This is recorded durably, and no node can start on
        the directory until :meth:`finish_move`.

        ``disk_id`` becomes the directory's new disk id. The call is atomic and may be repeated. Raises OSError, or
        IdentityError if an earlier :meth:`set_aside` was interrupted.
        """
        if self.identity.aside:
            raise IdentityError(
                f"the data in {self.path} is being moved aside to {self.identity.aside}; finish that first"
            )
        self._set_identity(self.identity._replace(disk_id=disk_id, next_cluster_id=cluster_id))

    def finish_move(self) -> None:
        """Finish moving this data directory to another cluster. The cluster id that was given to :meth:`begin_move`
        replaces the old cluster id in the identity file.
        """
        target = self.identity.next_cluster_id
        self._set_identity(self.identity._replace(cluster_id=target, next_cluster_id="", repairs=()))

    def begin_log(self, salt: int) -> None:
        """Record the log's salt (a random number that identifies the log) in the identity file, so that a missing or
        replaced log can be detected later.

        Call this after opening the log and before writing a term, vote or entry. ``salt`` comes from the newest
        segment. A log without a salt (0) cannot be tracked. The identity file is written only once per log. Raises
        OSError.
        """
        if salt != self.log_salt:
            self._set_identity(self.identity._replace(log_id=f"{salt:016x}" if salt else ""))

    @property
    def refused_by(self) -> str:
        """The member that :meth:`record_refusal` recorded, or an empty string. Raises OSError."""
        path = join(self.path, REFUSED)
        return read_file(path, self._files).decode(errors="replace") if self._files.exists(path) else ""

    def record_refusal(self, peer: str) -> None:
        """Durably record the first member that knows this node with another disk. Raises OSError."""
        if not self.refused_by:
            write_file(self.path, REFUSED, peer.encode(), self._files)

    @property
    def has_diverged(self) -> bool:
        """Whether :meth:`record_divergence` was called, and neither a repair nor a forced recovery followed. Raises
        OSError.
        """
        path = join(self.path, DIVERGED)
        return self._files.exists(path) and read_file(path, self._files) == self._owner()

    def record_divergence(self) -> None:
        """Durably record that the log holds committed entries that conflict with the leader's. Raises OSError."""
        write_file(self.path, DIVERGED, self._owner(), self._files)

    @property
    def dispute(self) -> str:
        """The last text given to :meth:`record_dispute`, unless a repair or a forced recovery followed. Raises OSError."""
        return self._read_owned(DISPUTED)

    def _read_owned(self, name: str) -> str:
        path, owner = join(self.path, name), self._owner()
        content = read_file(path, self._files) if self._files.exists(path) else b""
        return content.removeprefix(owner).decode(errors="replace") if content.startswith(owner) else ""

    def record_dispute(self, text: str) -> None:
        """Durably record why the state must not be served, or an empty string once it may. Raises OSError."""
        write_file(self.path, DISPUTED, self._owner() + text.encode(), self._files)

    @property
    def copied_at(self) -> int:
        """The last index given to :meth:`record_copy`, unless a repair or a forced recovery followed. Raises OSError."""
        text = self._read_owned(COPIED) or "0"
        return int(text) if text.isdecimal() else 1  # a damaged file may have recorded a copy

    def record_copy(self, index: int) -> None:
        """Durably record the index at which the state is copied from a peer, or 0 once it is confirmed. Raises OSError."""
        write_file(self.path, COPIED, self._owner() + b"%d" % index, self._files)

    def _owner(self) -> bytes:
        return f"{self.identity.cluster_id} {self.disk_id}\n".encode()

    def record_former_disk(self, disk_id: str) -> tuple[str, ...]:
        """Durably record that this empty directory replaces the lost ``disk_id``. Return all former disk ids.

        Raises OSError.
        """
        self._set_identity(self.identity._replace(repairs=(*self.repairs, disk_id)[-REPAIRS_MAX:]))
        return self.repairs

    def set_aside(self, new_disk_id: str, notes: bytes) -> str:
        """Move the log and snapshots to a ``damaged-N`` directory, and return that directory's path. The data directory
        continues empty, with the random ``new_disk_id`` as its id.

        ``notes`` is saved with the moved files as :data:`REPORT_FILE`. The log and snapshots must be closed. Raises
        OSError; then either nothing changed, or the next :meth:`open` or :meth:`finish_setting_aside` completes the
        move.
        """
        old = self.identity
        if old.next_cluster_id:
            raise IdentityError(
                f"{self.path} is being moved to cluster {old.next_cluster_id!r}; finish that recovery first"
            )
        name = self._next_damaged_dir()
        target = join(self.path, name)
        self._files.make_dir(target)
        write_file(target, REPORT_FILE, notes, self._files)
        _write_identity(target, old, self._files)
        former = dict.fromkeys((*old.repairs, old.disk_id))
        repairs = tuple(former)[-REPAIRS_MAX:]
        self._set_identity(old._replace(disk_id=new_disk_id, repairs=repairs, aside=name, log_id=""))
        self.finish_setting_aside()
        return target

    def finish_setting_aside(self) -> None:
        """Finish moving a corrupt log and its snapshots to ``damaged-N``, if :meth:`set_aside` left that incomplete.
        Raises OSError.
        """
        if not self.identity.aside:
            return
        target = join(self.path, self.identity.aside)
        for source in (self.log_path, self.snapshot_path):
            if self._files.exists(source):
                self._files.rename(source, join(target, LOG if source == self.log_path else SNAPSHOTS))
        self._files.fsync_dir(target)
        self._files.fsync_dir(self.path)
        self._set_identity(self.identity._replace(aside=""))

    def damaged_dirs(self) -> list[str]:
        """Return the paths of the ``damaged-N`` directories, oldest first."""
        numbers = [name.removeprefix(DAMAGED) for name in self._files.listdir(self.path) if name.startswith(DAMAGED)]
        return [join(self.path, DAMAGED + number) for number in sorted(filter(str.isdecimal, numbers), key=int)]

    def damage_report(self) -> bytes:
        """Return the report that :meth:`set_aside` saved when it last moved corrupt data to a ``damaged-N`` directory,
        or empty bytes if there is no report.
        """
        for path in reversed(self.damaged_dirs()):
            if self._files.exists(join(path, REPORT_FILE)):
                return read_file(join(path, REPORT_FILE), self._files)
        return b""

    def _next_damaged_dir(self) -> str:
        """Return a new ``damaged-N`` name, or reuse a directory that a crash left before any data was moved into it."""
        newest = self.damaged_dirs()[-1:]
        for path in newest:
            if not any(self._files.exists(join(path, name)) for name in (LOG, SNAPSHOTS)):
                return path.rpartition("/")[2]
        return f"{DAMAGED}{int(newest[0].rpartition(DAMAGED)[2]) + 1 if newest else 1}"

    def _set_identity(self, identity: Identity) -> None:
        _write_identity(self.path, identity, self._files)
        self.identity = identity

    def close(self) -> None:
        """Release the lock. Idempotent."""
        self._lock.release()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def require_empty(path: str, files: Files) -> None:
    """Raise IdentityError unless the directory ``path`` is empty."""
    names = [name for name in files.listdir(path) if name not in _NOT_DATA]
    if names:
        raise IdentityError(f"{path} holds {', '.join(names[:3])}; choose a new directory, or empty this one")


def _check_or_create(path: str, expected: Identity, files: Files) -> tuple[Identity, bool]:
    """Validate or create the identity file, and return (identity, whether it was created)."""
    names = files.listdir(path)
    if IDENTITY in names:
        found = _check_identity(path, expected, files)
        part = join(path, _IDENTITY_PART)
        if files.exists(part):  # left by a process that died while writing it
            files.unlink(part)
        return found, False
    others = [name for name in names if name not in (*_NOT_DATA, _IDENTITY_PART)]
    if others:
        raise IdentityError(
            f"{path} holds {', '.join(others[:3])} but no identity file, so the owner of the data is unknown; "
            "choose an empty directory, or restore the identity file from a backup"
        )
    _write_identity(path, expected, files)
    return expected, True


def _write_identity(path: str, identity: Identity, files: Files) -> None:
    write_file(path, IDENTITY, _encode_identity(identity), files)


def write_file(path: str, name: str, content: bytes, files: Files) -> None:
    """Write a file atomically and durably, through a temporary file and a rename."""
    part = join(path, name + ".part")
    with closing(files.open(part, create=True)) as file:
        file.pwrite([content], 0)
        file.fdatasync()
    files.rename(part, join(path, name))
    files.fsync_dir(path)


def _encode_identity(identity: Identity) -> bytes:
    fields: dict[str, object] = {"format": 1, **identity._asdict()}
    for name in ("next_cluster_id", "repairs", "aside", "log_id"):
        if not fields[name]:
            del fields[name]
    if identity.repairs:
        fields["format"] = FORMAT_VERSION  # older releases must not open a directory whose data was moved aside
    return json.dumps({**fields, "crc32c": _checksum(fields)}).encode() + b"\n"


def _checksum(fields: dict[str, object]) -> int:
    return crc32c(json.dumps(fields, sort_keys=True).encode())


def _check_identity(path: str, expected: Identity, files: Files) -> Identity:
    """Return the stored identity, or raise IdentityError unless its node and cluster match ``expected``.

    An identity file from before disk ids existed is rewritten with the disk id of ``expected``.
    """
    found = _read_identity(path, files)
    if found.node_id != expected.node_id:
        raise IdentityError(
            f"{path} belongs to node {found.node_id!r}, this is node {expected.node_id!r}; "
            "start it with its own node id, or choose another directory"
        )
    if found.next_cluster_id:
        raise IdentityError(
            f"{path} is being moved from cluster {found.cluster_id!r} to {found.next_cluster_id!r}, and the move was "
            "interrupted; run the same recovery again before starting the node (if it was a restore, empty the directory "
            "and restore again)"
        )
    if found.cluster_id != expected.cluster_id:
        raise IdentityError(
            f"{path} belongs to cluster {found.cluster_id!r}, this is cluster {expected.cluster_id!r}; start it with its own "
            f"cluster id (the setting cluster_id = {found.cluster_id}; if omitted, it is derived from the members in peers), or "
            "choose another directory"
        )
    if not found.disk_id:
        _write_identity(path, expected, files)
        return expected
    return found


def _read_identity(path: str, files: Files) -> Identity:
    files.fsync_dir(path)  # the writer may have been killed before it synced the rename
    text = read_file(join(path, IDENTITY), files, IDENTITY_BYTES_MAX)
    try:
        fields = json.loads(text)
        checksum = fields.pop("crc32c")
        intact = {"format", "node_id", "cluster_id"} <= set(fields) and checksum == _checksum(fields)
        intact = intact and _LOG_ID.fullmatch(fields.get("log_id", "")) is not None
    except (ValueError, TypeError, AttributeError, KeyError, RecursionError):
        intact = False
    if not intact:
        raise IdentityError(
            f"{join(path, IDENTITY)} is damaged; restore it from a backup, or empty the directory and let the node "
            "recover from its peers under a new id"
        )
    if fields["format"] not in range(1, FORMAT_VERSION + 1):
        raise IdentityError(
            f"{path} was written in format {fields['format']}, but this release supports formats up to "
            f"{FORMAT_VERSION}; start it with the version that wrote it, or a newer one"
        )
    known = {name: str(fields[name]) for name in Identity._fields if name in fields}
    former = tuple(map(str, fields.get("repairs", ())))
    return Identity(**{"disk_id": "", **known, "repairs": former})  # type: ignore[arg-type]  # by name
