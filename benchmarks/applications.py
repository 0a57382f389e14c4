"""Measures the CPU time of application workloads on whole clusters: Redis 8.8 with two replicas, one shard and three.

All servers sync every write, but Redis does not wait for its replicas. The clients of raftkv use the proxy ports of all
nodes. The busiest node is what would limit a cluster that has a core for each node.
"""

from __future__ import annotations

import asyncio
import statistics
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final

import uvloop

from benchmarks import tools
from benchmarks.goals import BUSIEST, TO_ONE_SHARD, TO_REDIS
from benchmarks.processor import exact_cpu_s
from benchmarks.run import Run
from benchmarks.shards import one_and_three
from benchmarks.systems import LoadedSystem, Redis8, RedisReplicated
from benchmarks.traffic import WORKLOADS, Workload, connected, drive, fill
from benchmarks.turns import alternate
from benchmarks.workloads import CLIENTS

NAME: Final = "applications"
SETTLE_S: Final = 0.1
"""How long replicas get to catch up, so that their work counts."""


class _Redis(RedisReplicated):
    program = Redis8.program


async def _turn(system: LoadedSystem, ports: Sequence[int], workload: Workload, seconds: float) -> list[float]:
    """Return each server's CPU microseconds per operation. Each group of three servers gets the same number of clients."""
    pids = system.pids()
    system.wait_quiet()  # earlier turns may have caused a snapshot or a new log segment
    async with connected(workload, ports, CLIENTS * len(pids) // 3) as clients:
        await drive(clients, seconds / 5)  # opens the proxies' connections and sessions
        before = [*map(exact_cpu_s, pids)]
        count = len((await drive(clients, seconds)).checked().succeeded)
        await asyncio.sleep(SETTLE_S)
        return [1e6 * (exact_cpu_s(pid) - was) / count for pid, was in zip(pids, before, strict=True)]


def comparison(
    redis: Sequence[list[float]], one: Sequence[list[float]], three: Sequence[list[float]]
) -> dict[str, list[float]]:
    """Return the figures of a workload, given each server's CPU time per operation in each round."""
    return {
        "CPU µs, three nodes": [*map(sum, one)],
        TO_REDIS: [sum(ours) / sum(theirs) for ours, theirs in zip(one, redis, strict=True)],
        TO_ONE_SHARD: [sum(ours) / sum(theirs) for ours, theirs in zip(three, one, strict=True)],
        BUSIEST: [max(ours) / max(theirs) for ours, theirs in zip(three, one, strict=True)],
    }


def summary(figures: Mapping[str, Sequence[float]]) -> dict[str, float]:
    """Return the mean and the worst of each ratio. Nothing is returned unless ``figures`` has every workload."""
    found: dict[str, float] = {}
    for ratio in (TO_REDIS, TO_ONE_SHARD, BUSIEST):
        names = [f"{NAME}/{workload}: {ratio}" for workload in WORKLOADS]
        if all(name in figures for name in names):
            medians = [statistics.median(figures[name]) for name in names]
            found |= {f"geometric mean: {ratio}": statistics.geometric_mean(medians), f"worst: {ratio}": max(medians)}
    return found


def _compare(run: Run, name: str, ports: Mapping[LoadedSystem, list[int]]) -> None:
    def turn(system: LoadedSystem) -> list[float]:
        return uvloop.run(_turn(system, ports[system], WORKLOADS[name], run.extent.turn_s))

    costs = alternate({system: partial(turn, system) for system in ports}, run.extent.rounds)
    for figure, values in comparison(*costs.values()).items():
        run.figures(f"{NAME}/{name}: {figure}", values)


def _measure(run: Run) -> None:
    tools.install_extra_peer("redis-server", "8.8")
    with _Redis(run.directory) as redis, one_and_three(run.directory) as (one, three):
        ports = {redis: [redis.port], one: one.proxy_ports, three: three.proxy_ports}
        for system in ports:
            fill(system, "cluster" if system is three else "none")
        for name in filter(run.extent.includes, WORKLOADS):
            run.attempt(name, partial(_compare, run, name, ports))
    for figure, value in summary(run.results.figures).items():
        run.figures(f"{NAME}/{figure}", [value])


def measure(run: Run) -> None:
    """Run the selected workloads on the three systems in turns."""
    run.attempt(NAME, partial(_measure, run))
