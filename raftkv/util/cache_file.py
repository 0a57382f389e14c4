"""A checksummed file of MessagePack frames, for state that can be rebuilt.

::

    prefix   any bytes, such as a library's own file
    frames   each a u64 length and a MessagePack value; the first names the writer
    footer   the u64 length of the prefix, and the XXH3-64 of everything before that checksum

Only the release that wrote a file reads it. A file is never synced, because the checksum reveals a torn one.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from pathlib import Path
from struct import Struct
from typing import Any, BinaryIO, Final

from msgspec import msgpack
from xxhash import xxh3_64

import raftkv
from raftkv.serialization import encode_msgpack

FORMAT: Final = 1
"""Raise this when the frames of any cache change their meaning."""
PART_SUFFIX: Final = ".part"
_NUMBER: Final = Struct("<Q")
_BLOCK_BYTES: Final = 1024 * 1024


def _writer() -> str:
    return f"raftkv cache {FORMAT} {raftkv.__version__} {sys.implementation.cache_tag} {sys.byteorder}"


def write(path: Path, frames: Iterable[object], write_prefix: Callable[[Path], object] | None = None) -> None:
    """Replace a file atomically. Like the data that it is derived from, it is readable only by its owner."""
    part = path.with_suffix(PART_SUFFIX)
    path.parent.mkdir(mode=0o700, exist_ok=True)
    part.unlink(missing_ok=True)
    part.touch(mode=0o600, exist_ok=False)
    if write_prefix is not None:
        write_prefix(part)
    with part.open("r+b") as file:
        prefix_bytes, checksum = file.seek(0, os.SEEK_END), xxh3_64()
        for frame in map(encode_msgpack, chain([_writer()], frames)):
            file.writelines((_NUMBER.pack(len(frame)), frame))
        file.write(_NUMBER.pack(prefix_bytes))
        file.seek(0)
        while block := file.read(_BLOCK_BYTES):
            checksum.update(block)
        file.write(_NUMBER.pack(checksum.intdigest()))
    part.replace(path)


class Reader:
    """Reads an open file. Every method raises ValueError if it is damaged or from another release, and OSError."""

    def __init__(self, file: BinaryIO) -> None:
        self._descriptor = file.fileno()
        self._end = os.fstat(self._descriptor).st_size - 2 * _NUMBER.size
        self._at = self._number(self._end)
        if (writer := self.read(str)) != _writer():
            raise ValueError(f"it was written by {writer!r}")

    def _number(self, offset: int) -> int:
        if not 0 <= offset <= self._end + _NUMBER.size:
            raise ValueError("it is cut short")
        return int.from_bytes(os.pread(self._descriptor, _NUMBER.size, offset), "little")

    def verify(self) -> Iterator[None]:
        """Check the whole file, in short steps. Until that has ended, frames are only hints."""
        checksum, end = xxh3_64(), self._end + _NUMBER.size
        for offset in range(0, end, _BLOCK_BYTES):
            checksum.update(os.pread(self._descriptor, min(_BLOCK_BYTES, end - offset), offset))
            yield
        if checksum.intdigest() != self._number(end):
            raise ValueError("its checksum does not match")

    def read(self, kind: Any = Any) -> Any:
        """Return the next frame, which must have the given type."""
        size, start = self._number(self._at), self._at + _NUMBER.size
        self._at = start + size
        if self._at > self._end:
            raise ValueError("it is cut short")
        return msgpack.decode(os.pread(self._descriptor, size, start), type=kind)
