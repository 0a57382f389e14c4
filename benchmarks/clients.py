"""Loads a cluster with SETs through a Python client library."""

from __future__ import annotations

import asyncio
import random
import statistics
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import chain
from typing import Any, Final

import redis

from benchmarks.tools import VALUE_BYTES, BenchError, Sample
from raftkv.client import RaftKVError

VALUE: Final = b"x" * VALUE_BYTES

Setter = Callable[[str, bytes], Any]
"""A client's ``set`` method."""


def set_keys(setter: Setter, *, threads: int, seconds: float, keys: int) -> Sample:
    """Let ``threads`` threads that share a client set random keys. Raises BenchError unless every SET succeeds."""

    def set_keys_in_thread() -> list[float]:
        took_ms: list[float] = []
        while (sent := time.perf_counter()) < began + seconds or not took_ms:
            took_ms.append(_latency_ms(setter(_random_key(keys), VALUE), sent))
        return took_ms

    began = time.perf_counter()
    with _checked(), ThreadPoolExecutor(threads) as pool:
        futures = [pool.submit(set_keys_in_thread) for _ in range(threads)]
        return _sample([future.result() for future in futures], began)


def set_keys_in_tasks(runner: asyncio.Runner, setter: Setter, *, tasks: int, seconds: float, keys: int) -> Sample:
    """Like :func:`set_keys`, for an asyncio client that belongs to the event loop of ``runner``."""

    async def set_keys_in_task() -> list[float]:
        took_ms: list[float] = []
        while (sent := time.perf_counter()) < began + seconds or not took_ms:
            took_ms.append(_latency_ms(await setter(_random_key(keys), VALUE), sent))
        return took_ms

    async def run_tasks() -> list[list[float]]:
        return await asyncio.gather(*(set_keys_in_task() for _ in range(tasks)))

    began = time.perf_counter()
    with _checked():
        return _sample(runner.run(run_tasks()), began)


def _random_key(keys: int) -> str:
    return f"key:{random.randrange(keys):012d}"  # noqa: S311 -- not for security


def _latency_ms(reply: object, sent: float) -> float:
    if reply is not True:
        raise BenchError(f"SET returned {reply!r}")
    return 1000 * (time.perf_counter() - sent)


@contextmanager
def _checked() -> Iterator[None]:
    try:
        yield
    except (RaftKVError, redis.RedisError) as error:
        raise BenchError(f"SET failed: {error}") from None


def _sample(latencies_ms: list[list[float]], began: float) -> Sample:
    seconds, took_ms = time.perf_counter() - began, sorted(chain.from_iterable(latencies_ms))
    count = len(took_ms)
    return Sample(count / seconds, statistics.median(took_ms), took_ms[count * 99 // 100], 0, count)
