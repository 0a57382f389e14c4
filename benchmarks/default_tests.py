"""Runs redis-benchmark's default tests one by one. They are the first load that people try on a Redis-compatible
server.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from benchmarks import tools

CLIENTS: Final = 50
PIPELINE: Final = 16
PREFIX: Final = "redis-benchmark "
"""The prefix of these tests' case names."""
REQUESTS: Final = 200_000
PREPARING_REQUESTS: Final = 100_000
KEYS: Final = 100_000
MEMBERS: Final = 1_000_000
"""Distinct members of the set, hash and sorted set: enough that most pops find one."""


class Test(NamedTuple):
    """One test and its redis-benchmark arguments."""

    name: str
    args: tuple[str, ...]
    requests: int = REQUESTS
    random: int = KEYS
    """The range of redis-benchmark's random values (``-r``)."""
    before: tuple[str, ...] = ()
    """The arguments of an unmeasured setup run."""


def _tests() -> Iterator[Test]:
    for name in ("PING_INLINE", "PING_MBULK", "SET", "GET", "INCR", "LPUSH", "RPUSH", "LPOP", "RPOP"):
        yield Test(name, ("-t", name.lower()))
    for name in ("SADD", "HSET", "SPOP", "ZADD", "ZPOPMIN"):
        yield Test(name, ("-t", name.lower()), random=MEMBERS)
    # Run as explicit commands: with -t, each test would fill its list during the measured time.
    for count in (100, 300, 500, 600):
        args = ("lrange", "mylist", "0", str(count - 1))
        yield Test(f"LRANGE_{count}", args, requests=5_000_000 // count, before=("-t", "lpush") if count == 100 else ())
    yield Test("MSET", ("-t", "mset"), requests=REQUESTS // 4)


TESTS: Final = tuple(_tests())
"""The tests in redis-benchmark's own order, because the pops consume what the pushes leave."""


def prepare(port: int, test: Test) -> None:
    """Run the test's setup step, if it has one."""
    if test.before:
        tools.redis_benchmark(
            port, test.before, clients=CLIENTS, pipeline=PIPELINE, requests=PREPARING_REQUESTS, random=KEYS
        )


def run(port: int, test: Test, share: float) -> tools.Sample:
    """Run the fraction ``share`` of the test's requests. An error reply stops the run and is reported in the sample."""
    return tools.redis_benchmark(
        port, test.args, clients=CLIENTS, pipeline=PIPELINE, requests=int(test.requests * share), random=test.random
    )
