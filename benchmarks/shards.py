"""Measures what sharding costs: CPU time per command, the proxy port, and rebalancing under load.

Shards that share a few cores cannot show how throughput scales. Loading them all at once also changes the size of their
batches, and with it the cost of a command. So CPU time is compared with one shard loaded at a time, by the same
clients and with as many keys as the unsharded cluster.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from itertools import cycle
from pathlib import Path
from typing import Final, NamedTuple

from benchmarks import tools
from benchmarks.goals import SHARD_CASES
from benchmarks.processor import exact_cpu_s
from benchmarks.run import Run
from benchmarks.systems import FILL_WITHIN_S, LoadedSystem, RaftKV, wait_until
from benchmarks.tools import BenchError, Routing, Sample
from benchmarks.turns import alternate, send_command, verified
from benchmarks.workloads import CLIENTS
from chaos.shards import ShardedCluster
from raftkv.admin.topology import free_ports

SHARDS: Final = 3
NODES: Final = 3
REBALANCE_WITHIN_S: Final = 90.0
POLL_S: Final = 0.1


class Cost(NamedTuple):
    """CPU microseconds per command."""

    leader: float
    follower: float

    @property
    def total(self) -> float:
        return self.leader + (NODES - 1) * self.follower


class Shards(LoadedSystem):
    """Raft groups with default settings and proxy ports. Only the first owns slots until the others are added."""

    name = "shards"

    def __init__(self, directory: Path, groups: int) -> None:
        super().__init__(directory / f"{groups}-groups")
        self._groups = groups
        unused = iter(free_ports(4 * NODES * groups))
        self.cluster = ShardedCluster(
            self.directory, NODES, ports=lambda count: [next(unused) for _ in range(count)], proxy=True
        )

    def start(self) -> None:
        for _ in range(self._groups):
            self.cluster.prepare().env.clear()  # the relaxed timeouts of tests
        self.cluster.start(1, self._groups - 1)

    def pids(self) -> list[int]:
        return [pid for shard in self.cluster.shards for pid in shard.pids if pid is not None]

    def stop_all(self) -> None:
        self.cluster.close()

    def leader_port(self, shard: int) -> int:
        return self.cluster[shard].ports[self.cluster[shard].leader()]

    @property
    def port(self) -> int:
        return self.leader_port(0)

    @property
    def proxy_port(self) -> int:
        """The proxy port of the first shard's leader."""
        return self.cluster.proxy_ports[0][self.cluster[0].leader()]

    def fill(self, keys: int) -> None:
        """Write each key once, and wait for the background work that this causes."""
        sample = tools.resp(
            self.port, "fill", clients=CLIENTS, pipeline=100, seconds=FILL_WITHIN_S, keys=keys, routing="cluster"
        )
        verified(self, sample)
        self.wait_quiet()

    def turn(self, port: int, routing: Routing, case: str, seconds: float, keys: int) -> Sample:
        """Run one of :data:`SHARD_CASES`. Raises BenchError if any reply is wrong."""
        op, pipeline = SHARD_CASES[case]
        sample = tools.resp(port, op, clients=CLIENTS, pipeline=pipeline, seconds=seconds, keys=keys, routing=routing)
        return verified(self, sample)

    def cost(self, shard: int, case: str, seconds: float, keys: int) -> Cost:
        """Load one shard with its own keys, and return the CPU time of its nodes."""
        group = self.cluster[shard]
        leader, pids = group.leader(), [pid for pid in group.pids if pid is not None]
        before = [exact_cpu_s(pid) for pid in pids]
        commands = self.turn(group.ports[leader], "shard", case, seconds, keys).commands
        used = [(exact_cpu_s(pid) - was) * 1e6 / commands for pid, was in zip(pids, before, strict=True)]
        if group.leader() != leader:
            raise BenchError("the leader changed, so the measurement is invalid")
        return Cost(used.pop(leader), statistics.mean(used))

    def rebalance(self, shard: int) -> float:
        """Add a shard, and return the keys that it received per second, including the time for planning."""
        began = time.monotonic()
        self.cluster.add(shard, wait=False)
        port = self.port

        def is_finished() -> bool:
            time.sleep(POLL_S)
            return "rebalancing:0" in repr(send_command(port, "INFO", "sharding"))

        wait_until(is_finished, "the rebalance is finished", REBALANCE_WITHIN_S)
        status = self.cluster.wait_idle(REBALANCE_WITHIN_S)
        if status["last_error"]:
            raise BenchError(f"the rebalance failed: {status['last_error']}")
        return int(status["shards"][shard]["keys"]) / (time.monotonic() - began)


def cost_figures(case: str, one: Sequence[Cost], three: Sequence[Cost]) -> dict[str, list[float]]:
    """Return the figures of a case from its costs in each round."""
    figures = {f"{case} CPU, three shards : one": [b.total / a.total for a, b in zip(one, three, strict=True)]}
    for name, costs in (("one shard", one), ("three shards", three)):
        figures[f"{case} leader us, {name}"] = [cost.leader for cost in costs]
        figures[f"{case} follower us, {name}"] = [cost.follower for cost in costs]
    figures[f"{case} /s, extrapolated to a core per node"] = [SHARDS * 1e6 / max(cost) for cost in three]
    return figures


def rebalance_figures(rates: Sequence[float], samples: Sequence[Sample]) -> dict[str, float]:
    """Return the worst figures of several rebalances, so that a good one cannot hide a miss."""
    return {
        "rebalance errors": sum(sample.errors for sample in samples),
        "rebalance worst p99 ms": max(sample.p99_ms for sample in samples),
        "rebalance longest request ms": max(sample.max_ms or 0.0 for sample in samples),
        "rebalance lowest keys /s": min(rates),
    }


def _record(run: Run, figures: Mapping[str, list[float]]) -> None:
    for name, values in figures.items():
        run.figures(f"{Shards.name}/{name}", values)


def compare_costs(run: Run, one: Shards, three: Shards, keys: int) -> None:
    """Compare an unsharded cluster of ``keys`` keys with each shard in turn."""
    seconds, shards = run.extent.turn_s, cycle(range(SHARDS))
    for case in SHARD_CASES:
        turns = {
            "one": partial(one.cost, 0, case, seconds, keys),
            "three": partial(lambda case: three.cost(next(shards), case, seconds, SHARDS * keys), case),
        }
        _record(run, cost_figures(case, **alternate(turns, 2 * run.extent.turns)))


def compare_proxy(run: Run, system: Shards, keys: int) -> None:
    """Compare plain clients on one proxy port with as many cluster clients."""
    seconds = run.extent.turn_s
    for case in SHARD_CASES:
        turns = {
            "cluster client": partial(system.turn, system.port, "cluster", case, seconds, keys),
            "proxy": partial(system.turn, system.proxy_port, "none", case, seconds, keys),
        }
        found = alternate(turns, run.extent.turns)
        rates = {f"{case} /s, {name}": [sample.per_second for sample in samples] for name, samples in found.items()}
        ratios = [proxy / direct for direct, proxy in zip(*rates.values(), strict=True)]
        _record(run, rates | {f"{case}, proxy : cluster client": ratios})


def steady_state(run: Run) -> None:
    """Measure three shards between which nothing moves."""
    keys = run.extent.memory_keys // 10
    with Shards(run.directory, SHARDS) as three:
        for shard in range(1, SHARDS):
            three.cluster.add(shard)
        three.fill(SHARDS * keys)
        with Shards(run.directory, 1) as one:
            one.fill(keys)
            compare_costs(run, one, three, keys)
        compare_proxy(run, three, SHARDS * keys)


def rebalancing(run: Run) -> None:
    """Grow from one shard to three while cluster clients write and read as fast as they can."""
    keys = run.extent.memory_keys
    rates, samples = [], []
    with Shards(run.directory, SHARDS) as system:
        system.fill(keys)
        for shard in range(1, SHARDS):
            with _load(run, system, f"to {shard + 1} shards") as found:
                rates.append(system.rebalance(shard))
            samples += found
        run.figures(f"{system.name}/rebalance keys /s", rates)
        with _load(run, system, "after rebalancing"):
            time.sleep(run.extent.seconds)
        if (held := sum(shard["keys"] for shard in system.cluster.status()["shards"])) != keys:
            raise BenchError(f"the shards hold {held} keys instead of {keys}")
    for name, value in rebalance_figures(rates, samples).items():
        run.figures_of_keys(f"{Shards.name}/{name}", [value])


@contextmanager
def _load(run: Run, system: Shards, title: str) -> Iterator[list[Sample]]:
    """Write and read during a ``with`` block. Afterwards, the yielded list holds the samples, which are recorded."""
    clients, samples = CLIENTS // 2, list[Sample]()
    load = partial(
        tools.background_resp,
        system.port,
        clients=clients,
        seconds=2 * REBALANCE_WITHIN_S,
        keys=run.extent.memory_keys,
        routing="cluster",
    )
    with load("set") as finish_writes, load("get") as finish_reads:
        yield samples
        samples += finish_writes(), finish_reads()
    for op, sample in zip(("set", "get"), samples, strict=True):
        run.sample(RaftKV.name, f"{op} {clients}x1, {title}", partial(replace, sample))


def measure(run: Run) -> None:
    """Run both measurements, each on new clusters."""
    run.attempt("three shards against one", partial(steady_state, run))
    run.attempt("rebalancing", partial(rebalancing, run))
