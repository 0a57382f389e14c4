"""How a vector set stores its vectors.

Each vector is one immutable *record*: the components of its unit vector, quantized as in Redis, and then two float32
numbers. These are the norm of the original vector and, for Q8, the component that 127 stands for.
"""

from __future__ import annotations

import struct
from enum import IntEnum
from typing import Final, NamedTuple

DIMENSIONS_MAX: Final = 65_536
LINKS_MIN: Final = 4
LINKS_MAX: Final = 4096
TRAILER: Final = struct.Struct("<ff")


class Quantization(IntEnum):
    """The names are the options of VADD. The numbers are those of Redis' RDB files, and are stored in snapshots."""

    NOQUANT = 0
    Q8 = 1
    BIN = 2

    @property
    def label(self) -> str:
        """The name that VINFO and VEMB report."""
        return ("f32", "int8", "bin")[self]


class Space(NamedTuple):
    """How a search graph stores and compares vectors. The metric and the scalar type have their names in usearch."""

    metric: str
    scalar: str
    dimensions: int
    links: int

    @property
    def row_bytes(self) -> int:
        return self.dimensions * int(self.scalar.lstrip("bfi")) // 8


class Layout(NamedTuple):
    """What the first VADD fixes for a set."""

    quantization: Quantization
    dimensions: int
    links: int
    """The option M: how many neighbours an element has in the search graph."""

    @classmethod
    def checked(cls, quantization: int, dimensions: int, links: int) -> Layout:
        """Return a layout that was read from outside. Raises ValueError if VADD could not have created it."""
        if not (0 < dimensions <= DIMENSIONS_MAX and LINKS_MIN <= links <= LINKS_MAX):
            raise ValueError(f"a vector set cannot have {dimensions} dimensions and {links} links")
        return cls(Quantization(quantization), dimensions, links)

    @property
    def component_bytes(self) -> int:
        """The size of a record without its trailer. Bits are padded to whole 64-bit words."""
        return (4 * self.dimensions, self.dimensions, (self.dimensions + 63) // 64 * 8)[self.quantization]

    @property
    def space(self) -> Space:
        if self.quantization is Quantization.BIN:
            return Space("hamming", "b1", 8 * self.component_bytes, self.links)
        return Space("cos", "i8" if self.quantization is Quantization.Q8 else "f32", self.dimensions, self.links)

    @property
    def record_bytes(self) -> int:
        return self.component_bytes + TRAILER.size
