"""The form in which a stream keeps its full blocks in memory (:mod:`raftkv.store.stream`). Only the C version makes them
smaller. Its form is also stored (:mod:`raftkv.fast.stored_blocks`), so it must not change.
"""

from __future__ import annotations

from typing import Any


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
