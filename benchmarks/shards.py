"""Sharded clusters for the benchmarks, and the measurement of rebalancing under load."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from benchmarks import tools
from benchmarks.run import Run
from benchmarks.systems import FILL_WITHIN_S, LoadedSystem, RaftKV, wait_until
from benchmarks.tools import BenchError, Sample
from benchmarks.turns import send_command, verified
from benchmarks.workloads import CLIENTS
from chaos.shards import ShardedCluster
from raftkv.admin.topology import free_ports

SHARDS: Final = 3
NODES: Final = 3
REBALANCE_WITHIN_S: Final = 90.0
POLL_S: Final = 0.1


class Shards(LoadedSystem):
    """Raft groups with default settings and proxy ports. Only the first owns slots until the others are added."""

    name = "shards"

    def __init__(self, directory: Path, groups: int) -> None:
        super().__init__(directory / f"{groups}-groups")
        self._groups = groups
        self.cluster = ShardedCluster(self.directory, NODES, ports=free_ports, proxy=True)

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
    def proxy_ports(self) -> list[int]:
        """The proxy ports of all nodes."""
        return [port for ports in self.cluster.proxy_ports for port in ports]

    def spread(self) -> None:
        """Add all other groups as shards."""
        for shard in range(1, self._groups):
            self.cluster.add(shard)

    def fill(self, keys: int) -> None:
        """Write each key once, and wait for the background work that this causes."""
        sample = tools.resp(
            self.port, "fill", clients=CLIENTS, pipeline=100, seconds=FILL_WITHIN_S, keys=keys, routing="cluster"
        )
        verified(self, sample)
        self.wait_quiet()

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


@contextmanager
def one_and_three(directory: Path) -> Iterator[tuple[Shards, Shards]]:
    """Run an unsharded cluster and one of three shards."""
    with Shards(directory, 1) as one, Shards(directory, SHARDS) as three:
        three.spread()
        yield one, three


def rebalance_figures(rates: Sequence[float], samples: Sequence[Sample]) -> dict[str, float]:
    """Return the worst figures of several rebalances, so that a good one cannot hide a miss."""
    return {
        "rebalance errors": sum(sample.errors for sample in samples),
        "rebalance worst p99 ms": max(sample.p99_ms for sample in samples),
        "rebalance longest request ms": max(sample.max_ms or 0.0 for sample in samples),
        "rebalance lowest keys /s": min(rates),
    }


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
    """Measure rebalancing on a new cluster."""
    run.attempt("rebalancing", partial(rebalancing, run))
