"""HyperLogLog sketches in the Redis string format, which estimate the number of distinct elements in at most 12 KiB.

An element's hash selects one of 16384 registers, which records the longest run of zero bits seen. The string has a
16-byte header (``HYLL``, the encoding, three unused bytes, the cached count), followed by the registers in one of two
encodings:

* dense: six bits per register, least significant bits first;
* sparse: runs of equal registers. ``00nnnnnn`` is n+1 zeros, ``01nnnnnn nnnnnnnn`` is a longer run of zeros, and
  ``1vvvvvnn`` is n+1 registers of value v+1. A new sketch is sparse. It becomes dense when the string gets too long or
  a value too large.

The run boundaries depend on the order of insertions, and match Redis byte for byte.

The cached count is valid if its highest bit is clear. Redis updates the cache in PFCOUNT; here a read changes nothing,
and each node remembers its recent estimates instead.

Estimator: O. Ertl, New cardinality estimation algorithms for HyperLogLog sketches (2017), arXiv:1702.01284.
"""

from __future__ import annotations

import math
import re
from binascii import a2b_base64
from collections.abc import Iterator
from functools import lru_cache
from typing import Final

from raftkv.errors import CommandError
from raftkv.fast import count_registers, locate, murmur, raise_registers
from raftkv.fast.containers.registers import BASE64, REGISTERS

HEADER_BYTES: Final = 16
SPARSE_BYTES_MAX: Final = 3000
"""The maximum size of the sparse encoding, equal to the default ``hll-sparse-max-bytes`` of Redis."""

_MAGIC: Final = b"HYLL"
_DENSE, _SPARSE = 0, 1
_FORM_AT: Final = 4
_COUNT_AT: Final = 8
_DENSE_BYTES: Final = HEADER_BYTES + REGISTERS * 6 // 8
_RUN_VALUE_MAX: Final = 32
_RUN_LENGTH_MAX: Final = 4
_ZEROS_MAX: Final = 64
_MERGES: Final = 5
"""The number of runs that are checked for merging with their successor after a change."""
_SEED: Final = 0xADC83B19
_HASH_BITS: Final = 50
"""The number of hash bits that remain after selecting a register."""
_ALPHA: Final = 0.721347520444481703680
_ESTIMATES_KEPT: Final = 128
"""Each remembered estimate keeps its sketch alive."""
_TO_BASE64: Final = BASE64.ljust(256, b"?")
_NONZERO: Final = re.compile(rb"[^\0]")


def is_valid(value: bytes) -> bool:
    """Return whether ``value`` has a valid header and size. Sparse registers are validated only when they are read."""
    if len(value) < HEADER_BYTES or not value.startswith(_MAGIC):
        return False
    return value[_FORM_AT] == _SPARSE or (value[_FORM_AT] == _DENSE and len(value) == _DENSE_BYTES)


def is_dense(value: bytes | bytearray) -> bool:
    """Return whether a sketch uses the dense encoding."""
    return value[_FORM_AT] == _DENSE


def corrupted() -> CommandError:
    """Return the error for a sketch whose registers cannot be decoded or do not number 16384."""
    return CommandError("Corrupted HLL object detected", code="INVALIDOBJ")


# ------------------------------------------------------------------ registers, one byte each
def _packed(registers: bytearray) -> bytes:
    """Pack registers into six bits each, with the Base64 decoder. That orders bits the other way, hence the reversals."""
    return a2b_base64(registers[::-1].translate(_TO_BASE64))[::-1]


def _run_at(value: bytes | bytearray, at: int) -> tuple[int, int, int]:
    """Decode the sparse run at ``at`` into (value, length, encoded size). Raises CommandError if it is truncated."""
    code = value[at]
    if code & 0x80:
        return (code >> 2 & 31) + 1, (code & 3) + 1, 1
    if not code & 0x40:
        return 0, code + 1, 1
    if at + 1 == len(value):
        raise corrupted()
    return 0, ((code & 63) << 8 | value[at + 1]) + 1, 2


def runs(value: bytes | bytearray) -> Iterator[tuple[int, int, int]]:
    """Yield (value, length, encoded size) for each run of a sparse sketch. Raises CommandError if a run is
    truncated.
    """
    at = HEADER_BYTES
    while at < len(value):
        found = _run_at(value, at)
        yield found
        at += found[2]


def merge_into(registers: bytearray, value: bytes | bytearray) -> bytearray:
    """Raise ``registers`` to those of a sketch, and return them. Raises CommandError if the sketch is corrupt."""
    if not raise_registers(registers, value[HEADER_BYTES:], is_dense(value)):
        raise corrupted()
    return registers


def registers_of(value: bytes | bytearray) -> bytearray:
    """Decode a sketch into one byte per register. Raises CommandError if the sketch is corrupt."""
    return merge_into(bytearray(REGISTERS), value)


# ------------------------------------------------------------------ counting
def _sigma(x: float) -> float:
    if x == 1:
        return math.inf
    y, z, before = 1.0, x, -1.0
    while before != z:
        x *= x
        before = z
        z += x * y
        y += y
    return z


def _tau(x: float) -> float:
    if x in (0, 1):
        return 0.0
    y, z, before = 1.0, 1 - x, -1.0
    while before != z:
        x = math.sqrt(x)
        before = z
        y *= 0.5
        z -= (1 - x) * (1 - x) * y
    return z / 3


def estimate(registers: bytearray) -> int:
    """Estimate the number of distinct elements from the registers."""
    histogram = count_registers(registers)[: _HASH_BITS + 2]
    z = REGISTERS * _tau((REGISTERS - histogram[-1]) / REGISTERS)
    for number in histogram[-2:0:-1]:
        z = (z + number) * 0.5
    z += REGISTERS * _sigma(histogram[0] / REGISTERS)
    if not z:
        return -(1 << 63)  # all registers are saturated: this is infinity cast to a C integer
    found = _ALPHA * REGISTERS * REGISTERS / z
    return math.floor(found) + (found - math.floor(found) >= 0.5)


@lru_cache(maxsize=_ESTIMATES_KEPT)
def _estimate_of(value: bytes) -> int:
    return estimate(registers_of(value))


def count(value: bytes) -> int:
    """Return the cached count if it is valid, or else a new estimate. Raises CommandError if the registers
    are corrupt.
    """
    if value[_COUNT_AT + 7] & 0x80:
        return _estimate_of(value)
    return int.from_bytes(value[_COUNT_AT:HEADER_BYTES], "little")


# ------------------------------------------------------------------ changing
def _run(value: int, length: int) -> bytes:
    """Encode a run of equal registers in the sparse format."""
    if not length:
        return b""
    if value:
        return bytes([0x80 | value - 1 << 2 | length - 1])
    return bytes([length - 1]) if length <= _ZEROS_MAX else (0x4000 | length - 1).to_bytes(2, "big")


_EMPTY: Final = (_MAGIC + bytes([_SPARSE])).ljust(HEADER_BYTES, b"\0") + _run(0, REGISTERS)


class Sketch:
    """A mutable HyperLogLog, initialized from ``value`` or empty if that is None."""

    def __init__(self, value: bytes | None) -> None:
        self._bytes = bytearray(value or _EMPTY)
        self._visited = HEADER_BYTES, 0
        """The offset and first register of a sparse run near the last change. A merge searches on from there."""

    @property
    def value(self) -> bytes:
        """The encoded string, with its cached count unchanged."""
        return bytes(self._bytes)

    def finish(self) -> bytes:
        """Invalidate the cached count and return the encoded string."""
        self._bytes[_COUNT_AT + 7] |= 0x80
        return self.value

    def add(self, element: bytes) -> bool:
        """Add an element and return whether a register changed. Raises CommandError if the registers are corrupt."""
        hashed = murmur(element, _SEED)
        zeros = hashed >> 14 | 1 << _HASH_BITS
        return self._raise(hashed & REGISTERS - 1, (zeros & -zeros).bit_length())

    def merge_registers(self, registers: bytearray) -> None:
        """Raise each register to at least its value in ``registers``."""
        for found in _NONZERO.finditer(registers):
            if is_dense(self._bytes):
                break
            self._raise(found.start(), registers[found.start()])
        if is_dense(self._bytes):
            self._bytes[HEADER_BYTES:] = _packed(merge_into(registers.copy(), self._bytes))

    def convert_to_dense(self) -> None:
        """Convert to the dense encoding. Raises CommandError if the registers are corrupt."""
        if not is_dense(self._bytes):
            self._bytes[HEADER_BYTES:] = _packed(registers_of(self._bytes))
            self._bytes[_FORM_AT] = _DENSE

    def _raise(self, register: int, length: int) -> bool:
        """Set a HyperLogLog register to ``length`` if its current value is lower. Return whether the register
        changed.
        """
        if not is_dense(self._bytes):
            changed = self._raise_sparse(register, length)
            if changed is not None:
                return changed
            self.convert_to_dense()
        at, shift = HEADER_BYTES + 6 * register // 8, 6 * register % 8
        pair = int.from_bytes(self._bytes[at : at + 2], "little")
        if pair >> shift & 63 >= length:
            return False
        pair = pair & ~(63 << shift) | length << shift
        self._bytes[at : at + 2] = pair.to_bytes(2, "little")[: len(self._bytes) - at]
        return True

    def _raise_sparse(self, register: int, length: int) -> bool | None:
        """Set a register of a sparse HyperLogLog to ``length`` if its current value is lower. Return whether the
        register changed.

        Return None, changing nothing, if the sketch must be converted to the dense encoding first.
        """
        if length > _RUN_VALUE_MAX:
            return None
        data = self._bytes
        before, at, first = self._locate(register)
        value, width, size = _run_at(data, at)
        if value >= length:
            return False
        replacement = _run(value, register - first) + _run(length, 1) + _run(value, first + width - register - 1)
        if len(replacement) > size and len(data) + len(replacement) - size > SPARSE_BYTES_MAX:
            return None
        data[at : at + size] = replacement
        self._join(before)
        return True

    def _locate(self, register: int) -> tuple[int, int, int]:
        """Like :func:`raftkv.fast.locate`. Raises CommandError if no run holds the register."""
        data, (start, base) = self._bytes, self._visited
        before, at, first = locate(data, start, register - base) if register > base else (start, start, 0)
        if at == start:  # the run before it is needed too
            (before, at, first), base = locate(data, HEADER_BYTES, register), 0
        if at < 0:
            raise corrupted()
        first += base
        self._visited = before, first - (_run_at(data, before)[1] if before < at else 0)  # no change moves that run
        return before, at, first

    def _join(self, at: int) -> None:
        """Merge adjacent runs of equal value from offset ``at`` on, where the combined length fits in one run."""
        data = self._bytes
        for _ in range(_MERGES):
            if at >= len(data):
                break
            code = data[at]
            following = data[at + 1] if at + 1 < len(data) else 0
            length = (code & 3) + (following & 3) + 2
            if code & 0x80 and code >> 2 == following >> 2 and length <= _RUN_LENGTH_MAX:
                data[at : at + 2] = bytes([code & ~3 | length - 1])
            else:
                at += 2 if code >> 6 == 1 else 1
