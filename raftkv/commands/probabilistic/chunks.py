"""The chunks in which SCANDUMP and LOADCHUNK transfer the tables of a filter.

An iterator is 1 plus the number of table bytes up to the end of its chunk. A chunk never spans two tables.
"""

from __future__ import annotations

from typing import Final

from raftkv.commands.registry import Context
from raftkv.store.probabilistic.pages import Pages
from raftkv.store.probabilistic.sketch import Sketch
from raftkv.work import SKETCH

_CHUNK_BYTES: Final = 4 * 1024 * 1024
_BYTES_PER_STEP: Final = 256


def find_table(value: Sketch, iterator: int) -> tuple[Pages, int] | None:
    """Return the table and the offset of the byte that follows an iterator, or None if there is none."""
    offset = iterator - 1
    for table in value.tables:
        if 0 <= offset < table.size:
            return table, offset
        offset -= table.size
    return None


def read_chunk(ctx: Context, value: Sketch, iterator: int) -> tuple[int, bytes] | None:
    """Return the next iterator and its chunk, or None at the end. The first chunk is the header."""
    ctx.charge(10 * len(value.tables), SKETCH)
    if not iterator:
        return 1, value.header()
    if (found := find_table(value, iterator)) is None:
        return None
    chunk = bytes(found[0].read(found[1], _CHUNK_BYTES))
    ctx.charge(len(chunk) // _BYTES_PER_STEP, SKETCH)
    return iterator + len(chunk), chunk


def write_chunk(ctx: Context, key: bytes, table: Pages, offset: int, chunk: bytes) -> None:
    """Overwrite a part of a table of the filter at ``key``."""
    ctx.charge(100 + len(chunk) // _BYTES_PER_STEP, SKETCH)
    table.write(offset, chunk)
    ctx.db.touch(key)
