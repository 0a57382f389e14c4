"""Loops over all registers of a HyperLogLog. :mod:`raftkv.store.hyperloglog` describes its two encodings."""

from __future__ import annotations

from binascii import b2a_base64
from typing import Final

REGISTERS: Final = 1 << 14
BASE64: Final = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/"
_FROM_BASE64: Final = bytes(max(BASE64.find(letter), 0) for letter in range(256))
_HIGH_BITS: Final = int.from_bytes(b"\x80" * REGISTERS, "little")


def _unpack_dense(encoded: bytes | bytearray) -> bytes:
    """The Base64 encoder also splits bytes into 6-bit groups. It reads bits in the opposite order, so its input and
    output are reversed.
    """
    return b2a_base64(encoded[::-1], newline=False)[::-1].translate(_FROM_BASE64)


def _unpack_sparse(encoded: bytes | bytearray) -> bytes:
    found, codes = bytearray(), iter(encoded)
    for code in codes:
        if code & 0x80:
            found += bytes([(code >> 2 & 31) + 1]) * ((code & 3) + 1)
        elif not code & 0x40:
            found += bytes(code + 1)
        elif (low := next(codes, None)) is not None:
            found += bytes(((code & 63) << 8 | low) + 1)
        else:
            return b""
        if len(found) > REGISTERS:
            break
    return bytes(found)


def raise_registers(registers: bytearray, encoded: bytes | bytearray, is_dense: bool, /) -> bool:
    """Raise each of the REGISTERS bytes, which are below 64, to its value in the encoded registers of a sketch.

    Return False if those are corrupt, which leaves ``registers`` undefined.
    """
    if is_dense and len(encoded) != REGISTERS * 6 // 8:
        return False
    other = _unpack_dense(encoded) if is_dense else _unpack_sparse(encoded)
    if len(other) != REGISTERS:
        return False
    # All maxima are computed at once, on the byte lanes of a big integer.
    left, right = int.from_bytes(registers, "little"), int.from_bytes(other, "little")
    not_less = (left | _HIGH_BITS) - right & _HIGH_BITS
    kept = not_less - (not_less >> 7)
    registers[:] = (right ^ (left ^ right) & kept).to_bytes(REGISTERS, "little")
    return True


def count_registers(registers: bytearray, /) -> list[int]:
    """Return how many of the REGISTERS bytes have each value from 0 to 63."""
    return [registers.count(value) if value in registers else 0 for value in range(64)]
