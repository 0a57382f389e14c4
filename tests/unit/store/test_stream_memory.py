"""The sampled size of a stream is close to its exact size."""

import pytest

from raftkv.store.stream import Stream, id_of


@pytest.mark.parametrize("blocks", [0, 1, 2, 3, 7, 40])
def test_the_open_blocks_at_the_ends_do_not_distort_the_estimate(blocks):
    stream = Stream()
    for number in range(100 * blocks):
        stream.append(id_of(number, 1), [b"a", b"b"])
    stream.delete(id_of(0, 1))
    assert stream.measure(4) == pytest.approx(stream.measure(0), rel=0.02)
