"""The inner loops of BITCOUNT and BITOP give the same results in C and in Python."""

from __future__ import annotations

from random import Random

import pytest

from raftkv.fast import plain_bitmaps

compiled = pytest.importorskip("raftkv.fast._fast", reason="no compiler was there when this was installed")

SIZES = (0, 1, 7, 2047, 2048, 2049, 5000)


@pytest.mark.parametrize("size", [*SIZES, 2**20 + 9])
def test_bits_are_counted_alike(size):
    rng = Random(size)
    for value in rng.randbytes(size), b"\xff" * size:
        for span in (0, size), sorted(rng.choices(range(size + 1), k=2)):
            assert compiled.count_bits(value, *span) == plain_bitmaps.count_bits(value, *span)


@pytest.mark.parametrize("name", [b"AND", b"OR", b"XOR", b"NOT", b"ONE", b"DIFF", b"DIFF1", b"ANDOR"])
def test_strings_are_combined_alike(name):
    rng = Random(name)
    for sizes in [2**20 + 9, 5], *(rng.choices(SIZES, k=rng.randint(2, 5)) for _ in range(60)):
        values = [*map(rng.randbytes, sizes[:1] if name == b"NOT" else sizes)]
        assert compiled.combine_bits(name, values) == plain_bitmaps.combine_bits(name, values)


def test_wrong_arguments_raise():
    with pytest.raises(ValueError, match="not within"):
        compiled.count_bits(b"a", 0, 2)
    with pytest.raises(ValueError, match="no operator"):
        compiled.combine_bits(b"NAND", [b"a"])
    with pytest.raises(TypeError):
        compiled.combine_bits(b"OR", [b"a", None])
