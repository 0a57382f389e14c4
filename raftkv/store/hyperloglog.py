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
from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import Final

from raftkv.errors import CommandError
from raftkv.fast import count_registers, raise_registers, raise_sketch, register_of
from raftkv.fast.containers.registers import BASE64, REGISTERS
from raftkv.fast.plain_sketches import DENSE_BYTES, FORM_AT, HASH_BITS, HEADER_BYTES, STALE_AT, encode_run, run_at

_MAGIC: Final = b"HYLL"
_DENSE, _SPARSE = 0, 1
_COUNT_AT: Final = 8
_ALPHA: Final = 0.721347520444481703680
_ESTIMATES_KEPT: Final = 128
"""Each remembered estimate keeps its sketch alive."""
_TO_BASE64: Final = BASE64.ljust(256, b"?")
_NONZERO: Final = re.compile(rb"[^\0]")


def is_valid(value: bytes) -> bool:
    """Return whether ``value`` has a valid header and size. Sparse registers are validated only when they are read."""
    if len(value) < HEADER_BYTES or not value.startswith(_MAGIC):
        return False
    return value[FORM_AT] == _SPARSE or (value[FORM_AT] == _DENSE and len(value) == DENSE_BYTES)


def is_dense(value: bytes | bytearray) -> bool:
    """Return whether a sketch uses the dense encoding."""
    return value[FORM_AT] == _DENSE


def corrupted() -> CommandError:
    """Return the error for a sketch whose registers cannot be decoded or do not number 16384."""
    return CommandError("Corrupted HLL object detected", code="INVALIDOBJ")


# ------------------------------------------------------------------ registers, one byte each
def _packed(registers: bytearray) -> bytes:
    """Pack registers into six bits each, with the Base64 decoder. That orders bits the other way, hence the reversals."""
    return a2b_base64(registers[::-1].translate(_TO_BASE64))[::-1]


def runs(value: bytes | bytearray) -> Iterator[tuple[int, int, int]]:
    """Yield (value, length, encoded size) for each run of a sparse sketch. Raises CommandError if a run is
    truncated.
    """
    at = HEADER_BYTES
    while at < len(value):
        try:
            found = run_at(value, at)
        except IndexError:
            raise corrupted() from None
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
    histogram = count_registers(registers)[: HASH_BITS + 2]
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
    if value[STALE_AT] & 0x80:
        return _estimate_of(value)
    return int.from_bytes(value[_COUNT_AT:HEADER_BYTES], "little")


# ------------------------------------------------------------------ changing
EMPTY: Final = (_MAGIC + bytes([_SPARSE])).ljust(HEADER_BYTES, b"\0") + encode_run(0, REGISTERS)


def stale(value: bytes) -> bytes:
    """Return a sketch with its cached count marked as invalid."""
    return value[:STALE_AT] + bytes([value[STALE_AT] | 0x80]) + value[HEADER_BYTES:]


def to_dense(value: bytes) -> bytes:
    """Return a sketch in the dense encoding. Raises CommandError if the registers are corrupt."""
    if is_dense(value):
        return value
    return _MAGIC + bytes([_DENSE]) + value[FORM_AT + 1 : HEADER_BYTES] + _packed(registers_of(value))


def add(value: bytes, elements: Iterable[bytes]) -> bytes:
    """Return a sketch with elements added: ``value`` itself if no register changes, or else one whose cached count is
    invalid. Raises CommandError if the registers are corrupt.
    """
    return _raised(value, [*map(register_of, elements)])


def merge(value: bytes, registers: bytearray) -> bytes:
    """Return a sketch with each register raised to at least its value in ``registers``, and an invalid cached count."""
    if is_dense(value):
        return stale(value[:HEADER_BYTES]) + _packed(merge_into(registers.copy(), value))
    return stale(_raised(value, [found.start() << 6 | found[0][0] for found in _NONZERO.finditer(registers)]))


def _raised(value: bytes, updates: list[int]) -> bytes:
    if (found := raise_sketch(value, updates)) is None:
        raise corrupted()
    value, done = found
    return value if done == len(updates) else _raised(to_dense(value), updates[done:])
