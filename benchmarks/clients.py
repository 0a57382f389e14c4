"""Loads a cluster with SETs through a Python client library."""

from __future__ import annotations

import random
import statistics
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final

import redis

from benchmarks.tools import VALUE_BYTES, BenchError, Sample
from raftkv.client import RaftKVError

VALUE: Final = b"x" * VALUE_BYTES

Setter = Callable[[str, bytes], object]
"""A client's ``set`` method."""


def set_keys(setter: Setter, *, threads: int, seconds: float, keys: int) -> Sample:
    """Let ``threads`` threads that share a client set random keys. Raises BenchError unless every SET succeeds."""
    began = time.perf_counter()
    with ThreadPoolExecutor(threads) as pool:
        futures = [pool.submit(_set_until, setter, began + seconds, keys) for _ in range(threads)]
        took_ms = sorted(value for future in futures for value in future.result())
    count = len(took_ms)
    return Sample(
        count / (time.perf_counter() - began), statistics.median(took_ms), took_ms[count * 99 // 100], 0, count
    )


def _set_until(setter: Setter, deadline: float, keys: int) -> list[float]:
    """Return the latency of each SET in milliseconds."""
    took_ms: list[float] = []
    while (sent := time.perf_counter()) < deadline or not took_ms:
        try:
            reply = setter(f"key:{random.randrange(keys):012d}", VALUE)  # noqa: S311 -- not for security
        except (RaftKVError, redis.RedisError) as error:
            raise BenchError(f"SET failed: {error}") from None
        if reply is not True:
            raise BenchError(f"SET returned {reply!r}")
        took_ms.append(1000 * (time.perf_counter() - sent))
    return took_ms
