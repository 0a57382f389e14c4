"""The compact form of a stream's block in the pieces of a large value. It is the sealed form of ``sealed_blocks.c``.

After the block's header and its oldest ID, each entry is a series of varints (LEB128): the milliseconds since the previous
ID; the sequence number, or its increase within one millisecond; twice the number of strings, plus 1 for own field names;
and the length of each string, followed by its bytes. Only C writes this form.
"""

from __future__ import annotations

from io import BytesIO
from struct import Struct
from typing import Any, Final

from raftkv.fast.sealed_blocks import seal_entries

_START: Final = Struct(">24xIQQ")
"""The header, which ends with the number of trimmed bytes, and the oldest ID."""
_ROW: Final = Struct(">QQI")
_HEAD_BYTES: Final = 28
_OWN_FIELDS: Final = 1 << 31
_MASK: Final = (1 << 64) - 1
_DAMAGED: Final = "a stored block of a stream is damaged"


def store_entries(_block: tuple[Any, ...], /) -> bytes | None:
    """Return the compact form, if there is one, given a tuple that ends with the result of ``seal_entries``.

    C copies that result without changing its reference count, so a forked child does not copy its pages.
    """
    return None


def load_entries(stored: bytes, /) -> tuple[int, int, Any]:
    """Return the number of entries, the size of the open block, and its sealed form. Raises ValueError."""
    if not stored.startswith(bytes(2), _START.size):  # the first entry has the oldest ID
        raise ValueError(_DAMAGED)
    source, rows, data = BytesIO(stored), bytearray(stored[:_HEAD_BYTES]), bytearray()
    trimmed, ms, sequence = _START.unpack(source.read(_START.size))
    while source.tell() < len(stored):
        elapsed, number, strings = _varint(source), _varint(source), _varint(source)
        data += b"*%d\r\n" % (strings // 2)
        for _ in range(strings // 2):
            if (size := _varint(source)) > len(stored) - source.tell():
                raise ValueError(_DAMAGED)
            data += b"$%d\r\n%b\r\n" % (size, source.read(size))
        if trimmed + len(data) >= _OWN_FIELDS:
            raise ValueError(_DAMAGED)
        ms, sequence = (ms + elapsed) & _MASK, number if elapsed else (sequence + number) & _MASK
        rows += _ROW.pack(ms, sequence, trimmed + len(data) + strings % 2 * _OWN_FIELDS)
    return (len(rows) - _HEAD_BYTES) // _ROW.size, len(rows) + len(data), seal_entries(rows, data)


def _varint(source: BytesIO) -> int:
    number = 0
    for shift in range(0, 64, 7):
        for byte in source.read(1):
            number |= (byte & 0x7F) << shift
            if not byte & 0x80:
                return number & _MASK
    raise ValueError(_DAMAGED)
