"""Joins RDB files that hold different keys into one, without decoding the keys."""

from __future__ import annotations

from collections.abc import Iterable
from typing import IO, Final

from raftkv.store.rdb.footer import CRC64
from raftkv.store.rdb.reader import READ_BYTES, RdbReader, Source
from raftkv.store.rdb.writer import AUX, EOF, FUNCTION, MAGIC

HEAD_BYTES: Final = len(MAGIC) + 4
TAIL_BYTES: Final = 1 + 8
"""The end marker and the checksum."""


def join(files: Iterable[IO[bytes]], into: IO[bytes]) -> int:
    """Write one RDB file with the keys of all ``files``, the metadata and functions of the first, and the highest
    version of any. Return its size.

    The files must come from :func:`raftkv.store.rdb.writer.dump`, and ``into`` must be empty and readable. Raises
    ImportedFileError.
    """
    head = b""
    for file in files:
        end = file.seek(0, 2) - TAIL_BYTES
        at = file.seek(_start_of_keys(file) if head else 0)
        while at < end and (chunk := file.read(min(READ_BYTES, end - at))):
            at += into.write(chunk)
        file.seek(0)
        head = max(head, file.read(HEAD_BYTES))
    into.write(bytes([EOF]))
    into.seek(0)
    into.write(head)
    append_checksum(into)
    return into.tell()


def append_checksum(file: IO[bytes]) -> None:
    """Complete an RDB file that ends with its end marker."""
    file.seek(0)
    checksum = 0
    while chunk := file.read(READ_BYTES):
        checksum = int(CRC64.calc(chunk, checksum))
    file.write(checksum.to_bytes(8, "little"))


def _start_of_keys(file: IO[bytes]) -> int:
    file.seek(0)
    source = Source(file, "the copy of a shard")
    reader = RdbReader(source, False)
    source.take(HEAD_BYTES)
    while source.peek(1) in (bytes([AUX]), bytes([FUNCTION])):
        for _ in range(2 if source.take(1)[0] == AUX else 1):
            reader.string()
    return source.at
