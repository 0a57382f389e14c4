"""Measures what one shard and three serve at saturation, and how much of that they keep under overload.

Every node gets the same small CPU quota, so that a few cores can stand for nine machines and still have time for the
clients. The timeouts stay at their defaults.
"""

from __future__ import annotations

import asyncio
import os
import resource
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Final

import uvloop

from benchmarks.arrivals import poisson
from benchmarks.cgroup import CpuGroup
from benchmarks.run import Run
from benchmarks.shards import Shards, one_and_three
from benchmarks.tools import BenchError
from benchmarks.traffic import CACHE, WORKLOADS, Operation, Workload, cache_command, connected, drive, fill
from benchmarks.turns import alternate
from benchmarks.workloads import CLIENTS
from raftkv.client import AsyncRaftKV

CORE_SHARE: Final = min(0.1, 0.08 * len(os.sched_getaffinity(0)))
"""The quota of each node. It must be well above what heartbeats and housekeeping take. With more, the one process of the
Python client would limit three shards.
"""
SATURATING: Final = 4 * CLIENTS
"""The clients per shard. Fewer would also use up the quota, but in smaller batches, and so get less done."""
WARM_UP_S: Final = 1.5
"""How long the saturating clients run without the quota, to open their connections and sessions."""
FILLING_S: Final = 1.0
"""How long all clients then run before their operations count, so that the queues have filled."""
OVERLOAD: Final = 10
OVERLOAD_TURNS: Final = 30
"""Under overload, replies and refusals come in bursts, one request timeout apart. This covers three of them."""
COUNT: Final = "local n = redis.call('INCR', KEYS[1]) redis.call('HSET', KEYS[2], n % 100, ARGV[1]) return n"
OVERLOADS: Final[dict[str, Workload]] = {
    CACHE: WORKLOADS[CACHE],
    "Script on hot keys": lambda client: [[("EVAL", COUNT, 2, "{hot}count", "{hot}recent", client)]],
    "Script on hot keys of two shards": lambda client: [[("EVAL", COUNT, 2, "{a}count", "{b}recent", client)]],
    "Script on scattered keys": lambda client: [[("EVAL", COUNT, 2, f"count:{client}", f"recent:{client}", client)]],
    "MSET of 5": lambda client: WORKLOADS["MSET of 5, DEL of 2"](client)[:1],
    "WATCH of scattered keys": lambda client: [
        [("WATCH", f"from:{client}", f"to:{client}")],
        [("MULTI",), ("DECR", f"from:{client}"), ("INCR", f"to:{client}"), ("EXEC",)],
    ],
    "Job on a shared queue": WORKLOADS["Job on a shared queue"],
}


async def _goodput(system: Shards, clients: Sequence[Operation], seconds: float, rate: float = 0.0) -> float:
    """Return the operations per second that succeed. With a ``rate``, they arrive at random."""
    await drive(clients[: SATURATING * len(system.cluster.shards)], WARM_UP_S)
    end_s = FILLING_S + seconds
    with ExitStack() as stack:
        for pid in system.pids():
            stack.enter_context(stack.enter_context(CpuGroup(str(pid))).limited(pid, CORE_SHARE))
        asyncio.get_running_loop().call_later(end_s, stack.close)  # so that the queues drain quickly
        outcome = await drive(clients, end_s, iter(poisson(rate, end_s, seed=0)) if rate else None)
    return sum(FILLING_S <= ended < end_s for ended in outcome.succeeded) / seconds


def _through_proxy(system: Shards, seconds: float, workload: Workload, count: int, rate: float = 0.0) -> float:
    async def load() -> float:
        async with connected(workload, system.proxy_ports, count * len(system.cluster.shards)) as clients:
            return await _goodput(system, clients, seconds, rate)

    return uvloop.run(load())


def _through_client(system: Shards, seconds: float) -> float:
    async def load() -> float:
        async with AsyncRaftKV(system.cluster.addresses) as client:
            tasks = [lambda: client.execute(*cache_command())] * SATURATING * len(system.cluster.shards)
            return await _goodput(system, tasks, seconds)

    return uvloop.run(load())


def _capacity(run: Run, systems: Sequence[Shards]) -> None:
    proxied = partial(_through_proxy, workload=WORKLOADS[CACHE], count=SATURATING)
    loads: dict[str, Callable[[Shards, float], float]] = {"Python client": _through_client, "proxy port": proxied}
    for name in filter(run.extent.includes, loads):
        turns = {system: partial(loads[name], system, 3 * run.extent.turn_s) for system in systems}
        one, three = alternate(turns, run.extent.rounds).values()
        if not all(one):
            raise BenchError(f"no operation through the {name} succeeded on one shard")
        run.figures(f"capacity/{name} /s, one shard", one)
        run.figures(f"capacity/{name} /s, three shards", three)
        run.figures(f"capacity/{name}, three shards : one", [b / a for a, b in zip(one, three, strict=True)])


def _terms(systems: Sequence[Shards]) -> int:
    statuses = (shard.status(shard.leader()) for system in systems for shard in system.cluster.shards)
    return sum(int(status["term"]) for status in statuses if status)


def _overload(run: Run, systems: Sequence[Shards]) -> None:
    terms, kept = _terms(systems), []
    for name in filter(run.extent.includes, OVERLOADS):
        for size, system in zip(("one shard", "three shards"), systems, strict=True):
            load = partial(_through_proxy, system, OVERLOAD_TURNS * run.extent.turn_s, OVERLOADS[name])
            if not (saturated := load(SATURATING)):
                raise BenchError(f"no operation of {name} succeeded on {size}")
            run.figures(f"overload/{name}, {size}: /s at saturation", [saturated])
            for kind, rate in (("more clients", 0.0), ("more arrivals", OVERLOAD * saturated)):
                kept.append(load(OVERLOAD * SATURATING, rate) / saturated)
                run.figures(f"overload/{name}, {size}: goodput kept, {kind}", kept[-1:])
    if kept:
        run.figures("overload/goodput kept, worst", [min(kept)])
        run.figures("overload/elections", [_terms(systems) - terms])


def _measure(run: Run) -> None:
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))  # for the clients' sockets
    with one_and_three(run.directory) as (one, three):
        fill(one, "none")
        fill(three, "cluster")
        for name, part in (("capacity", _capacity), ("overload", _overload)):
            run.attempt(name, partial(part, run, (one, three)))


def measure(run: Run) -> None:
    """Compare three shards with one, and then each at ten times its saturating load."""
    run.attempt("clusters with a CPU quota", partial(_measure, run))
