"""The fixed cost of the values that are Python objects, including their keys and index entries."""

import pytest

from benchmarks.value_sizes import Case, allocated_here
from raftkv.fast import FORM

pytestmark = pytest.mark.skipif(FORM != "c", reason="only the C containers are packed")


def test_a_hash_with_one_field_ttl():
    assert allocated_here(Case("hash with field TTLs", "at once", "numbers", 1), 512) < 270


def test_a_restored_stream_with_one_entry():
    assert allocated_here(Case("stream", "restored", "numbers", 1), 128) < 525
