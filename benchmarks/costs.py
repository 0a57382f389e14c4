"""``python -m benchmarks.costs``: the CPU overhead of TLS and of evicting keys, in raftkv and in Redis.

Two instances of each system run at once, with and without the feature, and redis-benchmark loads them alternately. The
overhead is the ratio of the leader's CPU time per command, on to off. Throughput would mostly measure the load
generator, which also pays for TLS.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from itertools import product
from pathlib import Path
from typing import Final, cast

from rich.console import Console
from rich.table import Table

from benchmarks import tools
from benchmarks.default_tests import CLIENTS
from benchmarks.report import Results
from benchmarks.run import FULL, Run
from benchmarks.systems import LoadedSystem, RaftKV, RedisStandalone
from benchmarks.tools import BenchError
from benchmarks.turns import info_field, run_alternating, send_command, start_load
from raftkv.admin.topology import free_ports
from raftkv.config import Settings
from raftkv.tls.authority import issue_local_certificates

KEYS: Final = 100_000
TESTS: Final = ("GET", "SET")
"""Reads come first, while both instances hold all keys, because a miss is cheaper than a hit."""
PIPELINES: Final = (1, 16)
CASES: Final = tuple(f"{test} {CLIENTS}x{pipeline}" for test in TESTS for pipeline in PIPELINES)
LIMITS_TRIED: Final = 8
SYSTEMS: Final = (RaftKV.name, RedisStandalone.name)


class RaftKVWithTls(RaftKV):
    """raftkv with TLS between members. It is optional for clients, because the leader probes do not use it."""

    def configure(self) -> None:
        certificates = issue_local_certificates(self.directory / "tls", Settings().tls_peer_domain)
        self.settings = certificates | {"tls_peer_domain": Settings().tls_peer_domain, "tls_clients": "optional"}
        super().configure()


def _tls(system: LoadedSystem) -> list[str]:
    directory = system.directory / "tls"
    args = ["--tls", "--cacert", str(directory / "ca.crt")]
    if isinstance(system, RaftKV):
        return args
    (port,) = free_ports(1)
    settings = issue_local_certificates(directory, "bench") | {"tls_auth_clients": "no", "tls_port": str(port)}
    pairs = [word for name, value in settings.items() for word in (name.replace("_", "-"), value)]
    send_command(system.port, "CONFIG", "SET", *pairs)
    return [*args, "-p", str(port)]


def _eviction(system: LoadedSystem) -> list[str]:
    send_command(system.port, "CONFIG", "SET", "maxmemory-policy", "allkeys-lru", "maxmemory", "1gb")
    return []


def _fill_memory(system: LoadedSystem) -> None:
    """Find the memory limit that holds half of the keys, so that every second SET evicts a key in either system."""
    used = info_field(system, "memory", "used_memory")
    limit = used // 2
    for _ in range(LIMITS_TRIED):
        send_command(system.port, "CONFIG", "SET", "maxmemory", limit)
        system.load("set", clients=CLIENTS, pipeline=16, seconds=1, keys=KEYS)
        missing = KEYS // 2 - cast("int", send_command(system.port, "DBSIZE"))
        if abs(missing) < KEYS // 100:
            return
        limit += missing * used // KEYS
    raise BenchError("found no memory limit that holds half of the keys")


@dataclass(frozen=True, slots=True)
class Feature:
    """An optional feature whose overhead is measured."""

    name: str
    switch_on: Callable[[LoadedSystem], list[str]]
    """Enables the feature on a loaded system, and returns the redis-benchmark arguments that use it."""
    raftkv: type[RaftKV] = RaftKV
    before_writes: Callable[[LoadedSystem], None] = lambda _: None


FEATURES: Final = (
    Feature("TLS", _tls, RaftKVWithTls),
    Feature("eviction", _eviction, before_writes=_fill_memory),
)


def record_round(results: Results, name: str, off_us: float, on_us: float) -> None:
    """Record one round of ``system/feature case``. The goals compare the medians of the ratios."""
    for what, value in (("off us", off_us), ("on us", on_us), ("on : off", on_us / off_us)):
        results.figures.setdefault(f"{name}, {what}", []).append(value)


def _round(run: Run, feature: Feature, *kinds: type[LoadedSystem]) -> None:
    """Run one round on ``kinds`` (feature off, feature on), with new processes because their speeds vary."""
    with ExitStack() as stack:
        off, on = (stack.enter_context(kind(run.directory / str(index))) for index, kind in enumerate(kinds))
        for system in (off, on):
            system.prepare_reads(KEYS)
        using = feature.switch_on(on)
        for test in TESTS:
            if test == "SET":
                feature.before_writes(on)
            for pipeline in PIPELINES:
                args = f"-t {test} -c {CLIENTS} -P {pipeline} -r {KEYS} -d {tools.VALUE_BYTES}".split()
                with start_load(off, args) as without, start_load(on, args + using) as with_feature:
                    off_us, on_us = (
                        item["leader"] for item in run_alternating((without, with_feature), run.extent.seconds)
                    )
                case = f"{test} {CLIENTS}x{pipeline}"
                run.console.print(f"  {case:<12}{off_us:6.2f} to {on_us:6.2f} microseconds")
                record_round(run.results, f"{on.name}/{feature.name} {case}", off_us, on_us)


def measure(run: Run, features: tuple[Feature, ...] = FEATURES) -> None:
    """Run all rounds."""
    for feature in features * run.extent.rounds:
        for kinds in ((RaftKV, feature.raftkv), (RedisStandalone, RedisStandalone)):
            what = f"{feature.name} in {kinds[0].name}"
            run.console.print(what)
            run.attempt(what, partial(_round, run, feature, *kinds))


def table(results: Results) -> Table:
    """Build a table with a row for each feature and case that was measured in both systems."""
    result = Table(
        "feature",
        "case",
        "raftkv",
        "factor (range)",
        "Redis",
        "factor (range)",
        "within Redis'",
        title="Leader CPU time per command, microseconds",
    )
    medians = results.medians()
    for feature, case in product(FEATURES, CASES):
        cells, factors = [], []
        for name in (f"{system}/{feature.name} {case}" for system in SYSTEMS):
            if rounds := results.figures.get(f"{name}, on : off"):
                factors.append(medians[f"{name}, on : off"])
                cells.append(f"{medians[f'{name}, off us']:.2f} to {medians[f'{name}, on us']:.2f}")
                cells.append(f"{factors[-1]:.2f} ({min(rounds):.2f}-{max(rounds):.2f})")
        if len(factors) == len(SYSTEMS):
            result.add_row(feature.name, case, *cells, "yes" if factors[0] <= factors[1] else "NO")
    return result


def main() -> int:
    """Return 1 if any measurement failed."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.costs", description=__doc__)
    parser.add_argument("--only", choices=[feature.name for feature in FEATURES], help="one feature")
    parser.add_argument("--rounds", type=int, default=FULL.rounds)
    arguments = parser.parse_args()
    tools.build()
    with tempfile.TemporaryDirectory(prefix="data-", dir=tools.BUILD) as directory:
        run = Run(replace(FULL, rounds=arguments.rounds), Path(directory), Console(width=120, highlight=False))
        measure(run, tuple(feature for feature in FEATURES if arguments.only in (None, feature.name)))
    run.console.print(table(run.results))
    return int(bool(run.results.problems))


if __name__ == "__main__":
    sys.exit(main())
