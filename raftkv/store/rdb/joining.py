"""Joins RDB files that hold different keys into one, without decoding the keys."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import IO, Final

from raftkv.store.rdb.reader import READ_BYTES, RdbReader, Source
from raftkv.store.rdb.writer import AUX, CRC64, EOF, FUNCTION, MAGIC

_HEAD_BYTES: Final = len(MAGIC) + 4
_TAIL_BYTES: Final = 1 + 8
"""The end marker and the checksum."""


def join(files: Iterable[IO[bytes]]) -> Iterator[bytes]:
    """Yield one RDB file with the keys of all ``files``, and the metadata and functions of the first.

    The files must come from :func:`raftkv.store.rdb.writer.dump`. Raises ImportedFileError.
    """
    checksum = 0
    for number, file in enumerate(files):
        end = file.seek(0, 2) - _TAIL_BYTES
        at = file.seek(_start_of_keys(file) if number else 0)
        while at < end and (chunk := file.read(min(READ_BYTES, end - at))):
            at += len(chunk)
            checksum = int(CRC64.calc(chunk, checksum))
            yield chunk
    yield bytes([EOF]) + int(CRC64.calc(bytes([EOF]), checksum)).to_bytes(8, "little")


def _start_of_keys(file: IO[bytes]) -> int:
    file.seek(0)
    source = Source(file, "the copy of a shard")
    reader = RdbReader(source, False)
    source.take(_HEAD_BYTES)
    while source.peek(1) in (bytes([AUX]), bytes([FUNCTION])):
        for _ in range(2 if source.take(1)[0] == AUX else 1):
            reader.string()
    return source.at
