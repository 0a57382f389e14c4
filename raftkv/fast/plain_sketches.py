"""Changes single registers of a HyperLogLog in its encoded form, which :mod:`raftkv.store.hyperloglog` describes.

An *update* is the number of a register times 64, plus the value to which it is to be raised.
"""

from __future__ import annotations

from typing import Final

from raftkv.fast.containers.registers import REGISTERS
from raftkv.fast.plain import murmur

HEADER_BYTES: Final = 16
FORM_AT: Final = 4
STALE_AT: Final = 15
"""The byte whose highest bit marks the cached count as invalid."""
DENSE_BYTES: Final = HEADER_BYTES + REGISTERS * 6 // 8
SPARSE_BYTES_MAX: Final = 3000
"""The maximum size of the sparse encoding, equal to the default ``hll-sparse-max-bytes`` of Redis."""
HASH_BITS: Final = 50
"""The number of hash bits that remain after selecting a register."""
_SEED: Final = 0xADC83B19
_RUN_VALUE_MAX: Final = 32
_RUN_LENGTH_MAX: Final = 4
_ZEROS_MAX: Final = 64
_MERGES: Final = 5
"""The number of runs that are checked for merging with their successor after a change."""


def register_of(element: bytes, /) -> int:
    """Return the update that adds an element."""
    hashed = murmur(element, _SEED)
    zeros = hashed >> 14 | 1 << HASH_BITS
    return hashed % REGISTERS << 6 | (zeros & -zeros).bit_length()


def raise_sketch(value: bytes, updates: list[int], /) -> tuple[bytes, int] | None:
    """Apply updates, up to the first that does not fit into a sparse sketch. Return None if the sketch is corrupt.

    Otherwise return the new sketch and the number of updates applied. It is ``value`` itself if no register has changed,
    and else has an invalid cached count.
    """
    sketch, is_dense = _Sketch(value), not value[FORM_AT]
    if is_dense and len(value) != DENSE_BYTES:
        return None
    done, apply = 0, sketch.raise_dense if is_dense else sketch.raise_sparse
    try:
        while done < len(updates) and apply(updates[done] >> 6, updates[done] & 63):
            done += 1
    except LookupError:
        return None
    if sketch.data == value:
        return value, done
    sketch.data[STALE_AT] |= 0x80
    return bytes(sketch.data), done


def encode_run(value: int, length: int) -> bytes:
    """Encode a run of equal registers in the sparse format."""
    if not length:
        return b""
    if value:
        return bytes([0x80 | value - 1 << 2 | length - 1])
    return bytes([length - 1]) if length <= _ZEROS_MAX else (0x4000 | length - 1).to_bytes(2, "big")


def run_at(value: bytes | bytearray, at: int) -> tuple[int, int, int]:
    """Decode the sparse run at ``at`` into (value, length, encoded size). Raises IndexError if it is truncated."""
    code = value[at]
    if code & 0x80:
        return (code >> 2 & 31) + 1, (code & 3) + 1, 1
    return (0, ((code & 63) << 8 | value[at + 1]) + 1, 2) if code & 0x40 else (0, code + 1, 1)


def locate(data: bytearray, start: int, register: int) -> tuple[int, int, int]:
    """Find the run that holds a register, counting from the run at ``start``. Raises IndexError if there is none.

    Return the offset of the preceding run (``start`` if there is none), that of the run found, and its first register.
    """
    before, at, first = start, start, 0
    while True:
        code = data[at]
        size = 2 if code >> 6 == 1 else 1
        length = 1 + (code & 3 if code & 0x80 else code if size == 1 else (code & 63) << 8 | data[at + 1])
        if register < first + length:
            return before, at, first
        before, at, first = at, at + size, first + length


class _Sketch:
    """A sketch that is being changed. The methods that raise a register return whether the encoding can hold it."""

    def __init__(self, value: bytes) -> None:
        self.data = bytearray(value)
        self._visited = HEADER_BYTES, 0
        """The offset and first register of a sparse run near the last change. A merge searches on from there."""

    def raise_dense(self, register: int, wanted: int) -> bool:
        at, shift = HEADER_BYTES + 6 * register // 8, 6 * register % 8
        pair = int.from_bytes(self.data[at : at + 2], "little")
        if pair >> shift & 63 < wanted:
            pair = pair & ~(63 << shift) | wanted << shift
            self.data[at : at + 2] = pair.to_bytes(2, "little")[: len(self.data) - at]
        return True

    def raise_sparse(self, register: int, wanted: int) -> bool:
        if wanted > _RUN_VALUE_MAX:
            return False
        data = self.data
        before, at, first = self._locate(register)
        value, length, size = run_at(data, at)
        if value >= wanted:
            return True
        left, right = encode_run(value, register - first), encode_run(value, first + length - register - 1)
        split = left + encode_run(wanted, 1) + right
        if len(split) > size and len(data) + len(split) - size > SPARSE_BYTES_MAX:
            return False
        data[at : at + size] = split
        self._join(before)
        return True

    def _locate(self, register: int) -> tuple[int, int, int]:
        data, (start, base) = self.data, self._visited
        before, at, first = locate(data, start, register - base) if register > base else (start, start, 0)
        if at == start:  # the run before it is needed too
            (before, at, first), base = locate(data, HEADER_BYTES, register), 0
        first += base
        self._visited = before, first - (run_at(data, before)[1] if before < at else 0)  # no change moves that run
        return before, at, first

    def _join(self, at: int) -> None:
        """Merge adjacent runs of equal value from offset ``at`` on, where the combined length fits in one run."""
        data = self.data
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
