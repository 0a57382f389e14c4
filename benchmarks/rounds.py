"""Runs the benchmark rounds. In each round, every system in turn is started afresh, loaded case by case and stopped.

No two systems compete for the machine, and slow drift in its speed affects all of them. Every other round runs in
reverse order.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from functools import partial
from typing import Final, NamedTuple

from benchmarks import default_tests, messages
from benchmarks.run import Run
from benchmarks.systems import (
    Etcd,
    Eventual,
    LoadedSystem,
    RaftKV,
    RedisEverySecond,
    RedisReplicated,
    RedisStandalone,
    RedisSynced,
)

KEYS: Final = 100_000
SYSTEMS: Final[dict[str, type[LoadedSystem]]] = {
    system.name: system
    for system in (RaftKV, RedisStandalone, RedisReplicated, RedisSynced, Etcd, Eventual, RedisEverySecond)
}
DEFAULT_TESTS: Final = "default-tests"
MESSAGES: Final = "messages"


class Case(NamedTuple):
    """One workload: operation, number of clients and pipeline depth."""

    op: str
    clients: int
    pipeline: int

    @property
    def name(self) -> str:
        return f"{self.op} {self.clients}x{self.pipeline}"


def _cases(ops: str, shapes: str) -> tuple[Case, ...]:
    return tuple(Case(op, *map(int, shape.split("x"))) for op in ops.split() for shape in shapes.split())


CASES: Final[dict[str, dict[str, tuple[Case, ...]]]] = {
    "load": {
        "raftkv": _cases("set get", "50x1 200x1 50x16 50x100"),
        "redis": _cases("set get", "50x1 200x1 50x16 50x100"),
        "redis-wait": _cases("setwait", "50x1 200x1 50x16 50x100") + _cases("setwaitb", "50x16 50x100"),
        "etcd": _cases("put", "50x1 200x1 1000x1") + _cases("get", "50x1 200x1"),
    },
    "one-client": {
        "raftkv": _cases("set get", "1x1"),
        "redis-always": _cases("set get", "1x1"),
        "etcd": _cases("put get", "1x1"),
    },
    "eventual": {
        "raftkv-eventual": _cases("set get", "50x1 50x16 50x100"),
        "redis-everysec": _cases("set get", "50x1 50x16 50x100"),
    },
    MESSAGES: {"raftkv": (), "redis": ()},
    DEFAULT_TESTS: {"raftkv": (), "redis": ()},
}
"""The cases of each system, by part of the comparison. The last two parts generate their own load."""


def names() -> Iterator[str]:
    """Yield the ``system/case`` name of everything that the rounds measure."""
    for systems in CASES.values():
        yield from (f"{system}/{case.name}" for system, cases in systems.items() for case in cases)
    for system in CASES[MESSAGES]:
        yield from (f"{system}/{name}" for name in messages.MEASURES)
    for system in CASES[DEFAULT_TESTS]:
        yield from (f"{system}/{default_tests.PREFIX}{test.name}" for test in default_tests.TESTS)


def measure(run: Run, parts: Collection[str], systems: Collection[str]) -> None:
    """Run all rounds of the given parts on the given systems."""
    wanted = [name for name in SYSTEMS if name in systems and any(name in CASES[part] for part in parts)]
    for number in range(1, run.extent.rounds + 1):
        for name in wanted if number % 2 else reversed(wanted):
            run.console.print(f"round {number} of {run.extent.rounds}: {name}")
            run.attempt(name, lambda name=name: _run_system(run, name, parts))  # type: ignore[misc]  # bound now


def _run_system(run: Run, name: str, parts: Collection[str]) -> None:
    """Run one system's share of a round."""
    cases = [case for part in parts for case in CASES[part].get(name, ())]
    reads = [case for case in cases if case.op == "get"]
    with SYSTEMS[name](run.directory) as system:
        run.results.versions[name] = system.describe()
        for case in cases:
            if case not in reads:
                _sample(run, system, case)
        if reads:
            system.prepare_reads(KEYS)
        for case in reads:
            _sample(run, system, case)
        if DEFAULT_TESTS in parts and name in CASES[DEFAULT_TESTS]:
            _default_tests(run, system)
        if MESSAGES in parts and name in CASES[MESSAGES]:
            for title, measure in messages.MEASURES.items():
                run.sample(name, title, partial(system.metered, partial(measure, system, run.extent.share)))


def _sample(run: Run, system: LoadedSystem, case: Case) -> None:
    run.sample(
        system.name,
        case.name,
        lambda: system.metered(
            lambda: system.load(
                case.op, clients=case.clients, pipeline=case.pipeline, seconds=run.extent.seconds, keys=KEYS
            )
        ),
    )


def _default_tests(run: Run, system: LoadedSystem) -> None:
    for test in default_tests.TESTS:
        default_tests.prepare(system.port, test)
        run.sample(
            system.name,
            default_tests.PREFIX + test.name,
            lambda test=test: system.metered(  # type: ignore[misc]  # bound now
                lambda: default_tests.run(system.port, test, run.extent.share)
            ),
        )
