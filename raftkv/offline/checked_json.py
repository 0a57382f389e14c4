"""JSON objects whose last field is the SHA-256 of all bytes before that field's comma."""

from __future__ import annotations

from hashlib import sha256
from typing import Final

import msgspec

from raftkv.serialization import encode_json

CHECKSUM_FIELD: Final = b',\n "checksum": '


def encode_indented(value: msgspec.Struct) -> bytes:
    """Encode ``value`` without a checksum."""
    return msgspec.json.format(encode_json(value), indent=1)


def encode_checked(value: msgspec.Struct) -> bytes:
    return _sealed(encode_indented(value).removesuffix(b"\n}"))


def has_valid_checksum(data: bytes) -> bool:
    return data == _sealed(data.rpartition(CHECKSUM_FIELD)[0])


def _sealed(content: bytes) -> bytes:
    return b'%b%b"%b"\n}\n' % (content, CHECKSUM_FIELD, sha256(content).hexdigest().encode())
