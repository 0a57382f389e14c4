"""Encrypts and decrypts whole files in the age format (age-encryption.org/v1). It wraps the optional pyrage."""

from __future__ import annotations

import io
from collections.abc import Callable, Iterator, Sequence
from itertools import chain
from typing import Any, Final

from persistence.errors import CorruptionError, StorageError
from persistence.files import Readable
from persistence.pipe import Pipe, Sink

MAGIC: Final = b"age-encryption.org/"
CHUNK_BYTES: Final = 1 << 20


def _library() -> Any:
    try:
        import pyrage
    except ImportError:
        raise StorageError("encryption needs pyrage: pip install pyrage") from None
    return pyrage


def parse_recipients(keys: Sequence[str]) -> list[Any]:
    """Parse public keys. Raises StorageError, which does not show the key: it may be a secret one."""
    if not keys:
        return []
    pyrage = _library()
    try:
        return [pyrage.x25519.Recipient.from_str(key) for key in keys]
    except pyrage.RecipientError:
        raise StorageError("a recipient is not an age public key (age1...); age-keygen -y FILE prints one") from None


def parse_identities(text: str, name: str) -> list[Any]:
    """Parse the file ``name`` as age-keygen writes it: one secret key a line, and comments. Raises StorageError."""
    pyrage = _library()
    lines = [line for line in map(str.strip, text.splitlines()) if line and not line.startswith("#")]
    try:
        return [pyrage.x25519.Identity.from_str(line) for line in lines or [""]]
    except pyrage.IdentityError:
        raise StorageError(f"{name} is not an age identity file, whose lines begin with AGE-SECRET-KEY-1") from None


class _Stream:
    """Both files of one call of pyrage. It keeps their first error, which pyrage would hide or even ignore."""

    def __init__(self, pieces: Iterator[bytes], write: Callable[[bytes], object]) -> None:
        self._pieces = chain(filter(None, pieces), [b""])
        self._piece = io.BytesIO()
        self._write = write
        self._error: BaseException | None = None

    def read(self, size: int) -> bytes:
        if not (data := self._piece.read(size)):
            self._piece = io.BytesIO(self._guarded(next, self._pieces, b""))
            data = self._piece.read(size)
        return data

    def write(self, data: bytes) -> int:
        self._guarded(self._write, data)
        return len(data)

    def flush(self) -> None:
        """Do nothing, because nothing is buffered."""

    def _guarded(self, function: Callable[..., Any], *args: object) -> Any:
        try:
            return function(*args)
        except BaseException as error:
            self._error = self._error or error
            raise

    def run(self, function: Callable[[object, object, list[Any]], None], keys: list[Any]) -> None:
        try:
            function(self, self, keys)
        finally:
            if self._error is not None:
                raise self._error from None


class Encrypting:
    """A :class:`Sink` that encrypts into another."""

    def __init__(self, sink: Sink, recipients: list[Any]) -> None:
        self._sink = sink
        self._pipe = Pipe(lambda pieces: _Stream(pieces, sink.write).run(_library().encrypt_io, recipients))

    def write(self, data: bytes) -> None:
        self._pipe.write(data)

    def finish(self) -> None:
        self._pipe.finish()
        self._sink.finish()

    def abort(self) -> None:
        self._pipe.abort()
        self._sink.abort()


def is_encrypted(file: Readable) -> bool:
    return file.pread(len(MAGIC), 0) == MAGIC


def decrypt(file: Readable, write: Callable[[bytes], object], identities: list[Any]) -> None:
    """Pass the plaintext to ``write``. Raises StorageError if no identity fits, and CorruptionError."""
    if not identities:
        raise StorageError(f"{file.path} is encrypted; pass the file with its secret key as --identity")
    pyrage, reached = _library(), 0

    def pieces() -> Iterator[bytes]:
        nonlocal reached
        for reached in range(0, file.size(), CHUNK_BYTES):
            yield file.pread(CHUNK_BYTES, reached)

    try:
        _Stream(pieces(), write).run(pyrage.decrypt_io, identities)
    except (pyrage.DecryptError, OSError) as error:
        if isinstance(error, OSError) and error.errno:  # from the files, not from the library
            raise
        if "No matching keys" in str(error):
            raise StorageError(f"{file.path} is encrypted for another key than --identity holds") from None
        raise CorruptionError(file.path, reached, f"it cannot be decrypted ({error})") from None
