"""Where backups and archives are kept: directories and ``s3://`` prefixes behind one :class:`Files` interface.

Backups and archives write each file once, from start to end, as ``NAME.part``, and then rename it. On S3 that part is an
upload in progress, and the rename completes it. So an interrupted write is never visible under its name in either.

A storage with recipients encrypts what it writes, and one with identities decrypts what it reads. Readers need random
access, so a file is decrypted whole, into memory or an unnamed temporary file.
"""

from __future__ import annotations

import errno
import os
import posixpath
import re
import tempfile
import threading
from collections import OrderedDict
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from copy import copy
from hashlib import blake2b
from itertools import pairwise
from pathlib import Path
from typing import IO, Any, Final, cast

from persistence import age
from persistence.backup import PART_SUFFIX
from persistence.errors import CorruptionError, StorageError
from persistence.files import Buffer, DiskSpace, File, FileLock, Files, OsFiles, Readable, join
from persistence.pipe import Sink
from persistence.s3 import BLOCK_BYTES, READ_AHEAD, S3, SCHEME, Download, Upload, is_url

IN_MEMORY_BYTES_MAX: Final = 16 << 20
DECRYPTED_FILES_KEPT: Final = 2
"""A restore opens a backup several times, so the last large ones stay decrypted."""
_URL_WITH_SECRET: Final = re.compile(
    r"^\w+:/+[^/]*(@|:.*@)|[?&](X-Amz-(Credential|Security-Token|Signature)|AWSAccessKeyId)=", re.IGNORECASE
)

Progress = Callable[[str, int, int], None]
"""Receives a path, the bytes transferred, and their total."""


def no_progress(_path: str, _done: int, _total: int) -> None:
    """Ignore progress."""


def reject_secret(path: str) -> None:
    """Raise StorageError if a secret was given in place of a path, because any later error would repeat it."""
    if "AGE-SECRET-KEY-1" in path:
        raise StorageError("an age secret key was given in place of a path; put it in a file, and pass --identity FILE")
    if _URL_WITH_SECRET.search(path):
        raise StorageError("an address has credentials; use s3://BUCKET/PREFIX, and put the keys in AWS_* variables")


def parent_of(path: str) -> str:
    """Return the directory or prefix that holds ``path``."""
    return (
        path.rstrip("/").rpartition("/")[0]
        if is_url(path)
        else str(Path(path).parent if Path(path).name else Path(path).absolute().parent)
    )


def resolve(folder: str, path: str) -> str:
    """Return the location of ``path``, which is absolute or relative to ``folder``."""
    if is_url(path) or path.startswith("/"):
        return path
    if is_url(folder):
        return SCHEME + posixpath.normpath(join(folder.removeprefix(SCHEME), path))
    return join(folder, path)


def relative(path: str, folder: str) -> str:
    """Return what :func:`resolve` turns into ``path``. It is relative if the two can be moved together."""
    if not is_url(path):
        return str(Path(path).resolve()) if is_url(folder) else os.path.relpath(*map(os.path.realpath, (path, folder)))
    if is_url(folder) and path.split("/")[2] == folder.split("/")[2]:
        return posixpath.relpath(*("/" + url.removeprefix(SCHEME) for url in (path, folder)))
    return path.rstrip("/")


def is_directory(path: str, files: Files) -> bool:
    """Return whether ``path`` is a directory, or a prefix of objects. Raises OSError if that cannot be determined."""
    try:
        files.listdir(path)
    except (NotADirectoryError, FileNotFoundError):
        return False
    return True


class _LocalSink:
    """A :class:`Sink` for a local file."""

    def __init__(self, file: File) -> None:
        self._file = file
        self._bytes = 0

    def write(self, data: bytes) -> None:
        self._file.append(data)
        self._bytes += len(data)

    def finish(self) -> None:
        with closing(self._file):
            if self._file.size() != self._bytes:
                raise OSError(errno.EBUSY, "another process is also writing it; choose a unique name", self._file.path)
            self._file.fdatasync()

    def abort(self) -> None:
        self._file.close()


class _Hashing:
    """A :class:`Sink` that hashes what it passes to another."""

    def __init__(self, sink: Sink) -> None:
        self.hash = blake2b()
        self._sink = sink
        self.finish, self.abort = sink.finish, sink.abort

    def write(self, data: bytes) -> None:
        self.hash.update(data)
        self._sink.write(data)


class _Part:
    """The methods of :class:`File` that writing a part needs. Only the rename completes it."""

    def __init__(self, path: str, stored: _Hashing, sink: Sink) -> None:
        self.path = path
        self.stored = stored
        self.sink = sink
        self._bytes = 0
        self._is_whole = False

    def append(self, data: Buffer) -> None:
        self.sink.write(bytes(data))
        self._bytes += len(data)

    def pwrite(self, buffers: Sequence[Buffer], offset: int) -> None:
        if offset != self._bytes:
            raise ValueError("a part is written from start to end")
        for data in buffers:
            self.append(data)

    def size(self) -> int:
        return self._bytes

    def fdatasync(self) -> None:
        self._is_whole = True

    def close(self) -> None:
        if not self._is_whole:
            self.sink.abort()


class _Plaintext:
    """A decrypted file, which several readers may share. Its space is freed with the last reference."""

    def __init__(self, path: str, file: IO[bytes]) -> None:
        self.path = path
        self._file = file

    def __del__(self) -> None:
        with suppress(OSError):  # a full disk, which a write has reported
            self._file.close()

    def size(self) -> int:
        return self._file.seek(0, os.SEEK_END)

    def pread(self, length: int, offset: int) -> bytes:
        self._file.seek(offset)
        return self._file.read(length)

    def close(self) -> None:
        """Do nothing, because the storage may hand the file out again."""


class Storage:
    """Implements :class:`Files` for local paths and S3 addresses. Besides OSError, methods raise StorageError."""

    def __init__(
        self,
        *,
        recipients: Sequence[str] = (),
        identities: Sequence[Any] = (),
        temporary: str | None = None,
        progress: Progress = no_progress,
        lists_once: bool = False,
        local: Files | None = None,
    ) -> None:
        """``temporary`` is the directory for decrypted files. With ``lists_once``, each prefix is listed only once,
        which saves requests and gives a reader one view of an archive that is growing.
        """
        self._recipients = age.parse_recipients(recipients)
        self._identities = list(identities)
        self._temporary = temporary
        self.progress = progress
        self._local = local or OsFiles()
        self._s3 = S3()
        self._parts: dict[str, _Part] = {}
        self._written = threading.local()
        """The ``hash`` of the stored bytes of each thread's last file."""
        self._lists_once = lists_once
        self._listings: dict[str, dict[str, int | None]] = {}
        self._next_small: dict[str, str] = {}
        """For each listed object, the one after it, if that is worth fetching early."""
        self._decrypted: OrderedDict[str, _Plaintext] = OrderedDict()

    # ------------------------------------------------------------ reading
    def open_read(self, path: str) -> File:
        if path in self._decrypted:
            return cast("File", self._decrypted[path])
        file = self._open_stored(path)
        try:
            if not age.is_encrypted(file):
                return file
            plaintext = self._decrypt(file)
        except BaseException:
            file.close()
            raise
        file.close()
        return cast("File", plaintext)

    def _open_stored(self, path: str) -> File:
        if not _is_remote(path):
            return self._local.open_read(path)
        file, following = Download(self._s3, path, lambda done, total: self.progress(path, done, total)), path
        for _ in range(READ_AHEAD):  # an archive has thousands of small files, which are read in order
            if not (following := self._next_small.get(following, "")):
                break
            self._s3.block(following, 0)
        return cast("File", file)

    def _decrypt(self, file: Readable) -> _Plaintext:
        output = tempfile.SpooledTemporaryFile(IN_MEMORY_BYTES_MAX, dir=self._temporary)  # noqa: SIM115 -- _Plaintext closes it
        plaintext = _Plaintext(file.path, output)
        try:
            age.decrypt(file, output.write, self._identities)
            output.flush()
        except OSError as error:
            reason = f"{error.strerror}, while decrypting it into {self._temporary}; TMPDIR selects another directory"
            raise OSError(error.errno, reason, file.path) from error
        if plaintext.size() > IN_MEMORY_BYTES_MAX:
            self._decrypted[file.path] = plaintext
            if len(self._decrypted) > DECRYPTED_FILES_KEPT:
                self._decrypted.popitem(last=False)
        return plaintext

    def is_encrypted(self, path: str) -> bool:
        """Return whether a file is stored encrypted, which needs no identity."""
        with closing(self._open_stored(path)) as file:
            return age.is_encrypted(file)

    def forget(self, path: str) -> None:
        """Make the next read of a file come from the store, because another writer may have replaced it."""
        self._s3.forget(path)
        self._decrypted.pop(path, None)

    def exists(self, path: str) -> bool:
        if not _is_remote(path):
            return self._local.exists(path)
        if path in self._parts or path.rstrip("/") in self._listings:
            return True
        return self._s3.size(path) is not None or self._s3.has_children(path)

    def listdir(self, path: str) -> list[str]:
        if not _is_remote(path):
            return self._local.listdir(path)
        if (known := self._listings.get(path.rstrip("/"))) is not None:
            return sorted(known)
        sizes = self._s3.children(path)
        if not sizes and self._s3.size(path) is None:
            raise FileNotFoundError(errno.ENOENT, "No such object or prefix", path)
        if not sizes:
            raise NotADirectoryError(errno.ENOTDIR, "It is an object, not a prefix", path)
        names = sorted(sizes)
        if self._lists_once:
            self._listings[path.rstrip("/")] = sizes
            small = [join(path, name) for name in names if 0 < (sizes[name] or 0) <= BLOCK_BYTES]
            self._next_small.update(pairwise(small))
        return names

    def stored_bytes(self, path: str) -> int:
        """Return the size of a file as it is stored, without reading it."""
        if not _is_remote(path):
            return Path(path).stat().st_size
        return self._listings.get(parent_of(path), {}).get(path.rpartition("/")[2]) or self._s3.size(path) or 0

    def names(self, path: str) -> list[str]:
        """Like :meth:`listdir`, but a missing directory is empty, since S3 has no empty ones."""
        try:
            return self.listdir(path)
        except FileNotFoundError:
            return []

    def confirm(self, path: str) -> None:
        """Read back the file that this thread has just written, which needs no identity. If the bytes differ, delete
        it and raise CorruptionError.
        """
        found = blake2b()
        with closing(self._open_stored(path)) as file:
            for offset in range(0, file.size(), age.CHUNK_BYTES):
                found.update(file.pread(age.CHUNK_BYTES, offset))
        self._s3.forget(path)
        if found.digest() != self._written.hash:
            self.remove(path)
            raise CorruptionError(path, 0, "it read back differently from how it was written, and was deleted")

    # ------------------------------------------------------------ writing
    def unencrypted(self) -> Storage:
        """Return this storage without its recipients, for manifests and other files that hold no data."""
        plain = copy(self)
        plain._recipients = []
        return plain

    def open(self, path: str, *, create: bool = False) -> File:
        if not (create and path.endswith(PART_SUFFIX)):
            return self._local.open(_local(path), create=create)
        target = path.removesuffix(PART_SUFFIX)
        stored = _Hashing(
            Upload(self._s3, target) if _is_remote(path) else _LocalSink(self._local.open(path, create=True))
        )
        self._parts[path] = _Part(path, stored, self.encrypting(stored))
        return cast("File", self._parts[path])

    def encrypting(self, sink: Sink) -> Sink:
        """Return a sink that encrypts into ``sink``, or that sink if there are no recipients."""
        return age.Encrypting(sink, self._recipients) if self._recipients else sink

    def rename(self, old: str, new: str) -> None:
        if old != new + PART_SUFFIX or old not in self._parts:
            self._local.rename(_local(old), _local(new))
            return
        part = self._parts[old]
        try:
            part.sink.finish()
        except BaseException:
            part.sink.abort()
            raise
        del self._parts[old]
        self._listings.clear()
        if not is_url(old):
            self._local.rename(old, new)
        self._written.hash = part.stored.hash.digest()

    def unlink(self, path: str) -> None:
        self._listings.clear()
        part = self._parts.pop(path, None)
        if part is not None:
            part.sink.abort()
        if not _is_remote(path):
            self._local.unlink(path)
        elif part is None:
            self._s3.delete(path)

    def remove(self, path: str) -> None:
        """Durably delete a file or an empty directory, if it exists. A directory with files stays."""
        with suppress(FileNotFoundError):
            if _is_remote(path) or not is_directory(path, self._local):
                self.unlink(path)
            elif not self.listdir(path):
                Path(path).rmdir()
            self.fsync_dir(parent_of(path))

    def make_dir(self, path: str) -> None:
        if not _is_remote(path):
            self._local.make_dir(path)

    def fsync_dir(self, path: str) -> None:
        if not _is_remote(path):
            self._local.fsync_dir(path)

    def space(self, path: str) -> DiskSpace:
        return self._local.space(_local(path))

    def lock(self, path: str, note: bytes) -> FileLock:
        return self._local.lock(_local(path), note)


def _is_remote(path: str) -> bool:
    reject_secret(path)
    return is_url(path)


def _local(path: str) -> str:
    if _is_remote(path):
        raise OSError(errno.EOPNOTSUPP, "S3 holds only backups and archives", path)
    return path
