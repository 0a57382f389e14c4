"""The form in which a stream keeps its full blocks in memory (:mod:`raftkv.store.stream`). Only the C version makes them
smaller. Its form is also stored (:mod:`raftkv.fast.stored_blocks`), so it must not change.
"""

from __future__ import annotations

from typing import Any, Final

AS_ENTRIES: Final = 0
AS_REPLIES: Final = 1
AS_IDS: Final = 2
"""The forms in which entries are read: ``(id, pairs)``, ``[id as text, pairs]``, or the ID alone."""


def seal_entries(rows: bytearray, data: bytearray, /) -> bytes | None:
    """Return a block's ``rows`` and ``data`` as one string, which starts like ``rows`` up to the end of the oldest ID.
    In C, a block that is empty or damaged gives None.
    """
    return b"".join((rows, data))


def unseal_entries(block: tuple[Any, ...], rows_bytes: int, data_bytes: int, /) -> tuple[bytearray, bytearray]:
    """Return the arguments of :func:`seal_entries`, given a tuple that ends with its result, and their sizes.

    C reads that result without changing its reference count, so a forked child does not copy its pages.
    """
    sealed = block[-1]
    return bytearray(sealed[:rows_bytes]), bytearray(sealed[rows_bytes : rows_bytes + data_bytes])


def read_short_stream(_raw: bytes, /) -> tuple[bytes, bytes, bytes, bytes, int, int, bytes] | None:
    """Return a packed stream's counters, its highest deleted ID and the members of its sealed block, with the field names
    still packed. None leaves the work to ``Stream.unpack``, as this version always does, and the C version unless the
    stream has one intact block and no groups. Raises ValueError as ``unpack_parts`` does.
    """
    return None


def read_stream_range(
    _blocks: list[Any], _low: bytes, _high: bytes, _count: int, _reverse: int, _form: int, _gap: int = 0, /
) -> list[Any] | None:
    """Do the work of ``Stream.between`` without unsealing a block. None leaves it to that method, as this version always
    does, and the C version if a block is damaged.
    """
    return None
