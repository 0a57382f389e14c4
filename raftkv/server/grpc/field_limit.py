"""Bounds the number of fields in a request before it is parsed. A field of two bytes takes dozens once it is parsed."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Any, Final

from google.protobuf.message import DecodeError

from raftkv.server.http_api import ProblemError

FIELDS_MAX: Final = 128_000
"""More than any request has that is within the limits of its method."""
_VARINT, _LENGTH_DELIMITED = 0, 2
_FIXED_BYTES: Final = {1: 8, 5: 4}
_VARINT_BYTES_MAX: Final = 10


def check_field_count(data: bytes, descriptor: Any) -> None:
    """Raise ProblemError if the message has too many fields at all levels, or DecodeError if it is malformed."""
    if len(data) > 2 * FIELDS_MAX and any(islice(_tags(memoryview(data), descriptor), FIELDS_MAX, FIELDS_MAX + 1)):
        raise ProblemError("INVALID", f"the message has more than {FIELDS_MAX} fields; send fewer keys or arguments")


def _tags(data: memoryview, descriptor: Any) -> Iterator[int]:
    nested = {field.number: field.message_type for field in descriptor.fields if field.message_type}
    at = 0
    while at < len(data):
        tag, at = _varint(data, at)
        yield tag
        number, wire_type = divmod(tag, 8)
        if wire_type == _VARINT:
            _, at = _varint(data, at)
        elif wire_type == _LENGTH_DELIMITED:
            size, at = _varint(data, at)
            if size and number in nested:
                yield from _tags(data[at : at + size], nested[number])
            at += size
        else:
            at += _FIXED_BYTES.get(wire_type, 0)


def _varint(data: memoryview, at: int) -> tuple[int, int]:
    """Return the number at ``at``, and the offset after it."""
    value = 0
    for count, byte in enumerate(data[at : at + _VARINT_BYTES_MAX]):
        value |= (byte & 0x7F) << 7 * count
        if byte < 0x80:
            return value, at + count + 1
    raise DecodeError
