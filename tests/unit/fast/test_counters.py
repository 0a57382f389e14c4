"""Count-min sketches merge alike in C and in Python."""

import struct

import pytest

from raftkv import fast
from raftkv.fast import plain_numbers

pytestmark = pytest.mark.parametrize("add", [fast.sum_counters, plain_numbers.sum_counters])
pack = struct.Struct("<3I").pack


def test_only_the_final_sum_must_be_in_range(add):
    sources = [(pack(0, 5, 2**32 - 1), -2), (bytearray(pack(1, 4, 2**32 - 1)), 3)]
    assert add(3, sources) == pack(3, 2, 2**32 - 1)


@pytest.mark.parametrize("weight", [-1, 2, 2**31 - 1, 1 - 2**31])
def test_a_sum_out_of_range_is_refused(add, weight):
    with pytest.raises(OverflowError):
        add(3, [(pack(0, 0, 2**31), weight)])
