"""The workloads of :mod:`benchmarks.queues`: ``python queue_clients.py WORKLOAD PORT CLIENTS``.

For each number on standard input, the program runs that many jobs or checks, and prints the number when they are done.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from importlib import import_module
from typing import Final

Batch = Callable[[int], Awaitable[None]]
USERS: Final = 200
KEPT_JOBS: Final = 1000


async def _share(clients: int, count: int, operation: Callable[[int], Awaitable[object]]) -> None:
    async def client() -> None:
        for number in numbers:
            await operation(number)

    numbers = iter(range(count))
    await asyncio.gather(*(client() for _ in range(clients)))


def _bullmq(port: int, clients: int) -> Batch:
    """Producers add jobs, while a worker with the same concurrency completes them."""
    bullmq = import_module("bullmq")
    options = {"connection": f"redis://127.0.0.1:{port}"}
    completed = asyncio.Semaphore(0)

    async def process(_job: object, _token: str) -> dict[str, bool]:
        return {"sent": True}

    async def add(number: int) -> None:
        data = {"to": f"user{number}@example.com", "template": "welcome"}
        await queue.add("mail", data, {"removeOnComplete": KEPT_JOBS, "attempts": 3})

    async def batch(count: int) -> None:
        await _share(clients, count, add)
        for _ in range(count):
            await completed.acquire()

    queue = bullmq.Queue("mail", options)
    bullmq.Worker("mail", process, {**options, "concurrency": clients}).on("completed", lambda *_: completed.release())
    return batch


def _limits(strategy: str, port: int, clients: int) -> Batch:
    """Each request of a user is checked against a rate limit."""
    limits = import_module("limits")
    storage = limits.aio.storage.RedisStorage(f"async+redis://127.0.0.1:{port}", implementation="redispy")
    limiter, limit = getattr(limits.aio.strategies, strategy)(storage), limits.parse("100/minute")
    return lambda count: _share(clients, count, lambda number: limiter.hit(limit, strategy, f"user{number % USERS}"))


WORKLOADS: Final[dict[str, Callable[[int, int], Batch]]] = {
    "BullMQ": _bullmq,
    "limits, fixed window": partial(_limits, "FixedWindowRateLimiter"),
    "limits, moving window": partial(_limits, "MovingWindowRateLimiter"),
    "limits, sliding window": partial(_limits, "SlidingWindowCounterRateLimiter"),
}


async def _main(workload: str, port: str, clients: str) -> None:
    batch = WORKLOADS[workload](int(port), int(clients))
    while line := await asyncio.to_thread(sys.stdin.readline):
        await batch(int(line))
        print(line, end="", flush=True)


if __name__ == "__main__":
    asyncio.run(_main(*sys.argv[1:]))
