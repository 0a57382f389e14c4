"""An import reports the limits that XCFGSET has set on a stream, because raftkv has no idempotent producers."""

import io

import pytest

from raftkv.store.rdb.payloads import decode_payload, with_own_version
from raftkv.store.rdb.reader import RdbReader, Skipped, Source
from raftkv.store.value_types.streams.commands import PRODUCER_LIMITS, REDIS_8_6


@pytest.mark.parametrize(("seconds", "most"), [(100, 100), (200, 100), (100, 200)])
def test_limits_are_reported_without_refusing_the_stream(seconds, most):
    empty_stream, no_producers = bytes(10), bytes(3)
    value = bytes([REDIS_8_6]) + empty_stream + bytes([0x40, seconds, 0x40, most]) + no_producers
    piece, *skipped = RdbReader(Source(io.BytesIO(value), "a payload"), version=13).read_payload(b"s")
    assert piece.key == b"s"
    assert skipped == ([] if seconds == most else [Skipped(PRODUCER_LIMITS, "s")])
    decode_payload(with_own_version(value + bytes(10)), newer=True)  # logged RESTOREs have accepted it
