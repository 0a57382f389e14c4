"""Encodes values with msgspec, and raises MemoryError if the result does not fit.

msgspec's own ``encode`` ends the process with a segmentation fault when it cannot grow its output (seen in 0.23).
``encode_into`` does not, and gives the same bytes.
"""

from __future__ import annotations

from typing import Final

import msgspec

encode_msgpack_into: Final = msgspec.msgpack.Encoder().encode_into  # noqa: TID251 -- the safe method
_json_into: Final = msgspec.json.Encoder().encode_into  # noqa: TID251 -- likewise


def encode_msgpack(value: object) -> bytes:
    encode_msgpack_into(value, buffer := bytearray())
    return bytes(buffer)


def encode_json(value: object) -> bytes:
    _json_into(value, buffer := bytearray())
    return bytes(buffer)
