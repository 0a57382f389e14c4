"""``python -m benchmarks.costs``: what switching a feature on costs raftkv, and what it costs Redis.

Each system runs twice at once, with the feature and without, and redis-benchmark loads the two in turn. The cost is the
leader's processor time for a command, on divided by off: rates would mostly show the generator, which has TLS to do, too.
"""

from __future__ import annotations

import argparse
import re
import sys
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final

from rich.console import Console
from rich.table import Table

from benchmarks import tools
from benchmarks.default_tests import CLIENTS
from benchmarks.report import Results
from benchmarks.run import FULL, Run
from benchmarks.systems import READY_WITHIN_S, LoadedSystem, RaftKV, RedisAlone
from benchmarks.tools import BenchError, Sample
from raftkv.cli.connection import Connection, ReplyError
from raftkv.cli.topology import LOOPBACK, free_ports
from raftkv.tls.authority import for_this_machine

KEYS: Final = 100_000
CASES: Final = {
    "SET 50x1": ("set", 1, 30_000),
    "SET 50x16": ("set", 16, 200_000),
    "GET 50x1": ("get", 1, 50_000),
    "GET 50x16": ("get", 16, 400_000),
}
"""redis-benchmark's test, pipeline and requests."""
SYSTEMS: Final = (RaftKV.name, RedisAlone.name)


class RaftKVWithTls(RaftKV):
    """Between the members, too. Clients may come without, as those do that ask who leads."""

    options = ("--tls",)
    variables = (("RAFTKV_TLS_CLIENTS", "optional"),)


def _ask(port: int, *words: str | int) -> object:
    with Connection(LOOPBACK, port, timeout_s=READY_WITHIN_S) as connection:
        try:
            return connection.ask(*words)
        except ReplyError as error:
            raise BenchError(f"{words[0]} {words[1]}: {error}") from None


def _tls(system: LoadedSystem) -> list[str]:
    directory = system.directory / "data" / "tls"
    words = ["--tls", "--cacert", str(directory / "ca.crt")]
    if isinstance(system, RaftKV):
        return words
    (port,) = free_ports(1)
    settings = for_this_machine(directory, "bench") | {"tls_auth_clients": "no", "tls_port": str(port)}
    pairs = [word for name, value in settings.items() for word in (name.replace("_", "-"), value)]
    _ask(system.port, "CONFIG", "SET", *pairs)
    return [*words, "-p", str(port)]


def _acl(system: LoadedSystem) -> list[str]:
    _ask(system.port, "ACL", "SETUSER", "bench", "on", ">pw", "~key:*", "+@read", "+@write")
    return ["--user", "bench", "-a", "pw"]


def _eviction(system: LoadedSystem) -> list[str]:
    used = re.search(r"used_memory:(\d+)", repr(_ask(system.port, "INFO", "memory")))
    if used is None:
        raise BenchError("INFO memory has no used_memory")
    for port in system.ports:
        _ask(port, "CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
        _ask(port, "CONFIG", "SET", "maxmemory", int(used[1]) // 2)
    return []


@dataclass(frozen=True, slots=True)
class Feature:
    """Something that can be switched on."""

    name: str
    switch_on: Callable[[LoadedSystem], list[str]]
    """In a system that holds its keys. Gives the words with which redis-benchmark uses it."""
    raftkv: type[RaftKV] = RaftKV


FEATURES: Final = (Feature("TLS", _tls, RaftKVWithTls), Feature("ACL", _acl), Feature("eviction", _eviction))


def _load(system: LoadedSystem, words: list[str], test: str, pipeline: int, requests: int) -> Sample:
    load = partial(
        tools.redis_benchmark, system.port, [*words, "-t", test, "-d", str(tools.VALUE_BYTES)], clients=CLIENTS,
        pipeline=pipeline, requests=requests, random=KEYS,
    )  # fmt: skip
    return system.metered(load)


def _compare(run: Run, feature: Feature, *kinds: type[LoadedSystem]) -> None:
    """``kinds``: without the feature, and with it."""
    with ExitStack() as stack:
        off, on = (stack.enter_context(kind(run.directory / str(place))) for place, kind in enumerate(kinds))
        for system in (off, on):
            _load(system, [], "set", 100, 3 * KEYS)  # 95% of the keys
        sides: list[tuple[str, LoadedSystem, list[str]]] = [("off", off, []), ("on", on, feature.switch_on(on))]
        for _, system, words in sides:
            _load(system, words, "set", 16, KEYS // 4)  # what the switch costs once is not measured
        for _ in range(run.extent.rounds):
            for case, (test, pipeline, requests) in CASES.items():
                for side, system, words in sides:
                    load = partial(_load, system, words, test, pipeline, int(requests * run.extent.share))
                    run.sample(system.name, f"{feature.name} {case}, {side}", load)
            sides.reverse()


def measure(run: Run, features: tuple[Feature, ...] = FEATURES) -> None:
    """Samples of both sides, and their :func:`factors` as figures."""
    for feature in features:
        for kinds in ((RaftKV, feature.raftkv), (RedisAlone, RedisAlone)):
            what = f"{feature.name} in {kinds[0].name}"
            run.console.print(what)
            run.attempt(what, partial(_compare, run, feature, *kinds))
    run.results.figures |= factors(run.results)


def _spent_us(results: Results, name: str) -> tuple[float, float] | None:
    """Off and on; None where one is missing or had error replies."""
    sound = results.medians()
    off, on = (
        sum(results.processor_us(side)["leader"]) if side in sound else 0 for side in (f"{name}, off", f"{name}, on")
    )
    return (off, on) if off and on else None


def factors(results: Results) -> dict[str, list[float]]:
    """What the goals compare."""
    names = [f"{system}/{feature.name} {case}" for feature in FEATURES for case in CASES for system in SYSTEMS]
    return {f"{name}, on : off": [spent[1] / spent[0]] for name in names if (spent := _spent_us(results, name))}


def table(results: Results) -> Table:
    """A row for each feature and case that was measured in both systems."""
    made = Table(
        "switched on", "case", "raftkv off", "on", "factor", "Redis off", "on", "factor", "no more than Redis",
        title="Processor time of the leader for a command, microseconds",
    )  # fmt: skip
    for feature in FEATURES:
        for case in CASES:
            ours, theirs = (_spent_us(results, f"{system}/{feature.name} {case}") for system in SYSTEMS)
            if ours and theirs:
                cells = [f"{value:.2f}" for off, on in (ours, theirs) for value in (off, on, on / off)]
                made.add_row(feature.name, case, *cells, "yes" if ours[1] / ours[0] <= theirs[1] / theirs[0] else "NO")
    return made


def main() -> int:
    """1 when something could not be measured."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.costs", description=__doc__)
    parser.add_argument("--only", choices=[one.name for one in FEATURES], help="one feature")
    parser.add_argument("--rounds", type=int, default=FULL.rounds)
    arguments = parser.parse_args()
    tools.BUILD.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="data-", dir=tools.BUILD) as directory:
        run = Run(replace(FULL, rounds=arguments.rounds), Path(directory), Console(width=120, highlight=False))
        measure(run, tuple(one for one in FEATURES if arguments.only in (None, one.name)))
    run.console.print(table(run.results))
    return int(bool(run.results.problems))


if __name__ == "__main__":
    sys.exit(main())
