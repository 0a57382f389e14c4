"""Measures the main table: raftkv beside the systems that it is meant to replace, with a target for each ratio.

For each load, all its systems start afresh and then take short turns. Every system but the measured one is suspended,
and a turn begins only when the system has no background work left from its previous turn.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Final, TypeAlias

import redis
import redis.asyncio

from benchmarks import clients, goals
from benchmarks.goals import Target
from benchmarks.lineup import Lineup
from benchmarks.processor import exact_cpu_s
from benchmarks.ratios import Ratio, Series
from benchmarks.run import Run
from benchmarks.systems import (
    Etcd,
    ExtraEtcd,
    LoadedSystem,
    RaftKV,
    RedisReplicated,
    RedisStandalone,
    ValkeyReplicated,
    ValkeyStandalone,
)
from benchmarks.tools import Sample
from benchmarks.turns import alternate, verified
from benchmarks.workloads import CJSON, KEYS, TOKEN_BUCKET, Commands, Workload, fill
from raftkv.admin.topology import LOOPBACK
from raftkv.client import AsyncRaftKV
from raftkv.client import RaftKV as Client

WARMUP_S: Final = 0.3
CLIENT_THREADS: Final = (1, 16)
CLIENT_TASKS: Final = {1: goals.CLIENT_TO_REDIS_PY, 50: goals.CLIENT_TASKS_TO_REDIS_PY}
IDLE_WINDOW_TURNS: Final = 2
"""The length of an idle measurement in turns. By default that is a second, which covers the timers of a node."""

Peers: TypeAlias = Mapping[type[LoadedSystem], Target]


def _plain(target: Target) -> Peers:
    return dict.fromkeys((RedisStandalone, ValkeyStandalone), target)


def _replicated(target: Target) -> Peers:
    return dict.fromkeys((RedisReplicated, ValkeyReplicated), target)


def _contenders(run: Run, lineup: Lineup, peers: Peers) -> list[LoadedSystem]:
    """Return raftkv, followed by the systems to compare it with. None is started yet."""
    return [*lineup.checkouts(run.directory), *(kind(run.directory) for kind in peers if kind.name in lineup.names)]


@contextmanager
def _prepared(run: Run, systems: Sequence[LoadedSystem], workload: Workload) -> Iterator[None]:
    """Start, fill and warm up the systems, and leave them suspended."""
    with ExitStack() as stack:
        for system in systems:
            stack.enter_context(system)
            run.results.versions[system.name] = system.describe()
            workload.prepare(system)
            system.wait_quiet()
            verified(system, workload.run(system, WARMUP_S))
            system.wait_quiet()
            system.suspend()
        yield


def _turn(system: LoadedSystem, measure: Callable[[], Sample]) -> Sample:
    with system.resumed():
        system.wait_quiet()
        return verified(system, system.metered(measure))


def _record(run: Run, system: LoadedSystem, title: str, samples: Sequence[Sample]) -> Series:
    for sample in samples:
        run.results.add(system.name, f"{title}, in turns", sample)
    return Series.of_throughput(samples)


def _throughput(title: str, workload: Workload, peers: Peers, run: Run, lineup: Lineup) -> None:
    systems = _contenders(run, lineup, peers)
    with _prepared(run, systems, workload):
        turns = {system: partial(_turn, system, partial(workload.run, system, run.extent.turn_s)) for system in systems}
        found = alternate(turns, run.extent.turns)
    ours, *others = (_record(run, system, title, found[system]) for system in systems)
    for system, series in zip(systems[1:], others, strict=True):
        run.ratio(Ratio(f"{title} : {system.title}", ours, series, peers.get(type(system))))


def _python_clients(run: Run, _lineup: Lineup) -> None:
    """Compare the two client libraries, with their default options, on one cluster."""
    with RaftKV(run.directory) as system:
        run.results.versions |= {system.name: system.describe(), "redis-py": redis.__version__}
        fill(system, KEYS)
        addresses = [f"{LOOPBACK}:{port}" for port in system.ports]
        with Client(addresses) as ours, redis.Redis(LOOPBACK, system.port) as theirs:
            for threads in CLIENT_THREADS:
                load = partial(clients.set_keys, threads=threads)
                _compare_clients(
                    run, system, f"SET {threads}x1", load, (ours.set, theirs.set), goals.CLIENT_TO_REDIS_PY
                )
        with asyncio.Runner() as runner, ExitStack() as stack:
            pair = AsyncRaftKV(addresses), redis.asyncio.Redis(host=LOOPBACK, port=system.port)
            stack.callback(lambda: [runner.run(client.aclose()) for client in pair])
            for tasks, target in CLIENT_TASKS.items():
                load = partial(clients.set_keys_in_tasks, runner, tasks=tasks)
                _compare_clients(run, system, f"asyncio SET {tasks}x1", load, (pair[0].set, pair[1].set), target)


def _compare_clients(
    run: Run, system: RaftKV, title: str, load: Callable[..., Sample], pair: Sequence[clients.Setter], target: Target
) -> None:
    def turn(setter: clients.Setter) -> Sample:
        system.wait_quiet()
        return system.metered(partial(load, setter, seconds=run.extent.turn_s, keys=KEYS))

    setters = dict(zip(("raftkv.client", "redis-py"), pair, strict=True))
    for setter in pair:
        load(setter, seconds=WARMUP_S, keys=KEYS)
    found = alternate({name: partial(turn, setter) for name, setter in setters.items()}, run.extent.turns)
    ours, theirs = (_record(run, system, f"{title} through {name}", samples) for name, samples in found.items())
    run.ratio(Ratio(f"{title} through raftkv.client : redis-py", ours, theirs, target))


def _idle(run: Run, lineup: Lineup) -> None:
    """Measure the CPU time of nodes that hold keys but have no clients."""
    systems = lineup.checkouts(run.directory)
    seconds = IDLE_WINDOW_TURNS * run.extent.turn_s
    with _prepared(run, systems, Commands(clients=1)):
        found = alternate({system: partial(_idle_shares, system, seconds) for system in systems}, run.extent.turns)
    for role in ("leader", "follower"):
        ours, *others = (Series([shares[role] for shares in found[system]], "{:.2%}") for system in systems)
        core = Series([1.0] * len(ours.values), "{:.0%}")
        run.ratio(Ratio(f"CPU of an idle {role} : one core", ours, core, goals.IDLE_TO_ONE_CORE))
        for system, series in zip(systems[1:], others, strict=True):
            run.ratio(Ratio(f"CPU of an idle {role} : {system.title}", ours, series, None))


def _idle_shares(system: RaftKV, seconds: float) -> dict[str, float]:
    """Return the share of a core that a node of each role uses."""
    with system.resumed():
        roles = system.roles()
        system.wait_quiet()
        began, before = time.monotonic(), {role: sum(map(exact_cpu_s, pids)) for role, pids in roles.items()}
        time.sleep(seconds)
        elapsed = time.monotonic() - began
        return {
            role: (sum(map(exact_cpu_s, pids)) - before[role]) / len(pids) / elapsed for role, pids in roles.items()
        }


ROWS: Final[dict[str, Callable[[Run, Lineup], None]]] = {
    "set-1x1": partial(_throughput, "SET 1x1", Commands(clients=1), _replicated(goals.ONE_SET_TO_WAIT)),
    "set-50x1": partial(
        _throughput,
        "SET 50x1",
        Commands(clients=50),
        {**_replicated(goals.SET_TO_WAIT), Etcd: goals.SET_TO_ETCD, ExtraEtcd: goals.SET_TO_ETCD},
    ),
    "get-50x1": partial(
        _throughput, "linearizable GET 50x1", Commands(clients=50, read=True), _plain(goals.GET_TO_REDIS)
    ),
    "set-50x16": partial(
        _throughput, "SET 50x16", Commands(clients=50, pipeline=16), _plain(goals.PIPELINED_SET_TO_REDIS)
    ),
    "token-bucket": partial(
        _throughput, "EVALSHA token bucket 50x1", TOKEN_BUCKET, _plain(goals.TOKEN_BUCKET_TO_REDIS)
    ),
    "cjson": partial(_throughput, "EVALSHA cjson 50x1", CJSON, _plain(goals.CJSON_TO_REDIS)),
    "client": _python_clients,
    "idle": _idle,
}
"""The measurements by their name in ``--rows``. Each adds a row to the table for every peer."""


def measure(run: Run, rows: Collection[str], lineup: Lineup) -> None:
    """Measure the given rows. One that fails, for example through an error reply, is reported and left out."""
    for name, row in ROWS.items():
        if name in rows:
            run.console.print(name)
            run.attempt(name, partial(row, run, lineup))
