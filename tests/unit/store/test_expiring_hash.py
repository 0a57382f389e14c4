"""A hash keeps the deadlines of its fields without an object for each."""

import tracemalloc

import pytest

from raftkv.fast import HashValue
from raftkv.store.expiring_hash import DEADLINE_MAX_MS, ExpiringHash


def test_deadlines_read_like_a_dict_of_integers():
    expected = {b"b": DEADLINE_MAX_MS, b"a": 1}
    deadlines = ExpiringHash(HashValue(dict.fromkeys([b"a", b"b", b"c"], b"")), expected).deadlines
    assert repr(dict(deadlines)) == repr(expected)
    assert (deadlines.get(b"c", 0), b"c" in deadlines, len(deadlines)) == (0, False, 2)
    with pytest.raises(KeyError):
        deadlines[b"c"]


def test_deadlines_take_the_memory_that_is_reported():
    value = ExpiringHash(HashValue((b"f%d" % number, b"") for number in range(2000)), {})
    before = value.memory(0)
    tracemalloc.start()
    try:
        value.set_deadline(value.fields, DEADLINE_MAX_MS)
        assert tracemalloc.get_traced_memory()[0] < 1.3 * (value.memory(0) - before)
    finally:
        tracemalloc.stop()
