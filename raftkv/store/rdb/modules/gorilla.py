"""Decodes the compressed chunks of RedisTimeSeries, a variant of Gorilla (Pelkonen et al., VLDB 2015).

The first sample is stored apart. Each later one is the change in the distance between timestamps, and then the XOR of
its value with the one before. Bits are read from the lowest of each byte upwards.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterator
from typing import Final

from raftkv.store.rdb.encodings import PackedError
from raftkv.store.timeseries.samples import TIMESTAMP_MAX, Columns

SAMPLE_BITS_MIN: Final = 2
_BATCH_SAMPLES: Final = 4096
_WINDOW_BYTES: Final = 20
"""Enough for the longest sample, at any offset within a byte."""
_WIDTHS: Final = (0, 5, 8, 11, 15, 32, 64)
"""The bits of a timestamp, by the number of ones before it. A zero ends those, unless there are six."""
_PREFIXES: Final = tuple(
    (min(ones + 1, 6), _WIDTHS[ones]) for ones in ((bits ^ (bits + 1)).bit_length() - 1 for bits in range(64))
)
"""The lengths of the prefix and of the number after it, by the next six bits."""


def decode(data: bytes, bit_count: int, count: int, timestamp: int, value: int) -> Iterator[Columns]:
    """Yield ``count`` samples in batches, given the first one's timestamp and the bits of its value. Raises PackedError."""
    at = step = 0
    shift, width = 32, 0
    for start in range(0, count, _BATCH_SAMPLES):
        times, values = ([], []) if start else ([timestamp], [value])
        for _ in range(min(_BATCH_SAMPLES, count - start) - len(times)):
            bits = int.from_bytes(data[at >> 3 : (at >> 3) + _WINDOW_BYTES], "little") >> (at & 7)
            prefix, size = _PREFIXES[bits & 63]
            if size:
                change = bits >> prefix & (1 << size) - 1
                step += change - (change >> size - 1 << size)
            timestamp += step
            bits >>= prefix + size
            at += prefix + size + 1
            if bits & 1:
                if bits & 2:
                    width = (bits >> 7 & 63) + 1
                    shift = 64 - (bits >> 2 & 31) - width
                    if shift < 0:
                        raise PackedError("a chunk of a time series holds a value of more than 64 bits")
                    bits >>= 11
                    at += 11
                value ^= (bits >> 2 & (1 << width) - 1) << shift
                at += 1 + width
            times.append(timestamp)
            values.append(value)
        if at > bit_count or min(times) < 0 or max(times) > TIMESTAMP_MAX:
            raise PackedError("a chunk of a time series ends too early, or holds an invalid timestamp")
        yield array("q", times), array("d", array("Q", values).tobytes())
