"""Hides keys of an RDB file from Redis, which refuses the whole file for one key of a module that it lacks.

Redis skips an AUX field that it does not know. So the record of such a key becomes the value of an AUX field, where
:mod:`raftkv.store.rdb.reader` still reads it as a key.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import IO, Final

from raftkv.store.rdb.joining import HEAD_BYTES, TAIL_BYTES, append_checksum
from raftkv.store.rdb.primitives import length, write_string
from raftkv.store.rdb.reader import HIDDEN_KEY, READ_BYTES, RdbReader, Source
from raftkv.store.rdb.rebuild import Piece
from raftkv.store.rdb.writer import AUX, EOF

_NOTICE: Final = b"%raftkv"
"""Redis logs the AUX fields whose names begin with a percent sign."""


def records(file: IO[bytes]) -> Iterator[tuple[Piece, range]]:
    """Yield the last piece of each key, and the offsets of its record. Raises ImportedFileError."""
    file.seek(0)
    reader = RdbReader(Source(file, "the export"))
    for event in reader:
        if isinstance(event, Piece) and event.last:
            yield event, range(reader.record_at, reader.source.at)


def hide(file: IO[bytes], hidden: Sequence[range]) -> None:
    """Hide some of the :func:`records` of a file, which are given in order.

    The file grows in place, from its end backwards, so that no space is needed for a second copy.
    """
    if not hidden:
        return
    notice = b"skipping %d keys that only raftkv import reads from this file" % len(hidden)
    insertions = [(HEAD_BYTES, _aux(_NOTICE, len(notice)) + notice)]
    insertions += [(record.start, _aux(HIDDEN_KEY, len(record))) for record in hidden]
    end, shift = file.seek(0, 2) - TAIL_BYTES, sum(len(text) for _, text in insertions)
    file.seek(end + shift)  # which lies beyond the old checksum
    file.write(bytes([EOF]))
    for at, text in reversed(insertions):
        while end > at:
            start = file.seek(max(at, end - READ_BYTES))
            chunk = file.read(end - start)
            file.seek(start + shift)
            file.write(chunk)
            end = start
        shift -= len(text)
        file.seek(at + shift)
        file.write(text)
    append_checksum(file)


def _aux(name: bytes, size: int) -> bytes:
    """Return an AUX field up to its value, which has ``size`` bytes."""
    return b"".join([bytes([AUX]), *write_string(name), length(size)])
