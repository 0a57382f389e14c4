"""The form in which a stream keeps its full blocks in memory (:mod:`raftkv.store.stream`). Only the C version makes them
smaller. The form is never stored or sent.
"""

from __future__ import annotations


def seal_entries(rows: bytearray, data: bytearray, /) -> bytes | None:
    """Return a block's ``rows`` and ``data`` as one string, which starts like ``rows`` up to the end of the oldest ID.
    In C, a block that is empty or damaged gives None.
    """
    return b"".join((rows, data))


def unseal_entries(sealed: bytes, rows_bytes: int, data_bytes: int, /) -> tuple[bytearray, bytearray]:
    """Return the arguments of :func:`seal_entries`, given its result and their sizes."""
    return bytearray(sealed[:rows_bytes]), bytearray(sealed[rows_bytes : rows_bytes + data_bytes])
