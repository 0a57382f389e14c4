"""Runs many seeded simulations, prints the results table as it grows, and reports every violation at the end."""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Generator, Iterable, Iterator
from concurrent.futures import Future, ProcessPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass
from multiprocessing import get_context
from typing import Final

from chaos.sim.explore.coverage import matrix
from chaos.sim.explore.plan import ALL_GUARDS, EVENTUAL, MISTAKES, ROLLBACKS, STOCK, TRANSACTIONS, Plan, PlanSet
from chaos.sim.explore.report import (
    PlanResult,
    Totals,
    counts,
    format_events,
    format_shrunk,
    heading,
    row,
    violation_table,
    violations,
)
from chaos.sim.explore.shrink import Shrinker, size
from chaos.sim.faults.guards import switched_off
from chaos.sim.profiles import PROFILES
from chaos.sim.shards.simulation import simulate_shards
from chaos.sim.shards.transactions.matrix import simulate_steps
from chaos.sim.simulation import Result, simulate
from chaos.sim.variants.eventual import simulate_eventual
from chaos.sim.variants.mistakes import simulate_mistakes
from chaos.sim.variants.rollbacks import simulate_rollbacks
from chaos.sim.variants.stock import simulate_stock

AHEAD: Final = 4
"""Runs queued per worker process, so that workers stay busy while results are collected in order."""


@dataclass(frozen=True, slots=True)
class OutputOptions:
    """The optional output to print in addition to the table."""

    trace: int = 0
    """If nonzero, print each run's events with this many of its last messages."""
    hashes: bool = False
    guards: bool = False
    coverage: bool = False


def run(plan: Plan, lines: int = 0) -> Result:
    """Run the simulation that ``plan`` describes. The result is the same in any process. ``lines`` is passed on to
    :func:`simulate`.
    """
    if plan.engine == STOCK:
        return simulate_stock(plan.seed, plan.effective_profile(), plan.nodes, plan.faults, lines=lines)
    if plan.engine == EVENTUAL:
        return simulate_eventual(plan.seed, plan.effective_profile(), plan.nodes, plan.faults)
    with switched_off(plan.off, ALL_GUARDS):
        if plan.engine == ROLLBACKS:
            return simulate_rollbacks(plan.seed, plan.effective_profile(), plan.nodes, plan.faults, lines=lines)
        if plan.engine == MISTAKES:
            return simulate_mistakes(plan.seed, plan.effective_profile(), plan.nodes, plan.faults, lines=lines)
        if plan.engine == TRANSACTIONS:
            return simulate_steps(plan.seed, plan.effective_profile(), plan.nodes, plan.faults, lines=lines)
        if plan.shards > 1:
            return simulate_shards(
                plan.seed, plan.effective_profile(), plan.nodes, plan.shards, plan.faults, lines=lines
            )
        return simulate(plan.seed, plan.effective_profile(), plan.nodes, plan.faults, lines=lines)


class Runner:
    """Runs simulations, each described by a :class:`Plan`, in this process or in a pool of ``jobs`` processes."""

    def __init__(self, jobs: int, pool: ProcessPoolExecutor | None) -> None:
        self._jobs = jobs
        self._pool = pool

    def results(self, plans: Iterable[Plan], lines: int) -> Generator[PlanResult, None, None]:
        """Yield each plan with its result, in the order of ``plans``."""
        if self._pool is None:
            for plan in plans:
                yield plan, run(plan, lines)
            return
        in_flight: deque[tuple[Plan, Future[Result]]] = deque()
        try:
            for plan in plans:
                in_flight.append((plan, self._pool.submit(run, plan, lines)))
                if len(in_flight) >= AHEAD * self._jobs:
                    done, result = in_flight.popleft()
                    yield done, result.result()
            while in_flight:
                done, result = in_flight.popleft()
                yield done, result.result()
        finally:
            for _, result in in_flight:
                result.cancel()


@contextmanager
def runner(jobs: int) -> Iterator[Runner]:
    """Provide a Runner, and shut down its worker processes afterwards."""
    if jobs == 1:
        yield Runner(1, None)
        return
    with ProcessPoolExecutor(jobs, get_context("fork"), initializer=_silence_engine) as pool:
        yield Runner(jobs, pool)


def _silence_engine() -> None:
    """Silence pysyncobj's critical log messages, which the simulation provokes on purpose."""
    logging.getLogger("pysyncobj").addHandler(logging.NullHandler())


def search(choice: PlanSet, show: OutputOptions, *, first: bool, shrink_runs: int, jobs: int = 1) -> list[PlanResult]:
    """Run the simulations in ``choice`` in ``jobs`` processes, and return the runs that found a violation.

    Each run uses a profile: a named environment, workload and fault mix. With ``first``, at most one failing run is
    returned per profile.

    The first violation of each kind in each profile is shrunk, using up to ``shrink_runs`` runs. Shrinking is skipped
    if the faults are listed explicitly, as they are in the replay command of a shrunk run.
    """
    _silence_engine()
    with runner(jobs) as workers:
        failed = _table(choice, show, workers, first=first)
    if failed:
        print(violation_table(failed, choice.profiles))
        print(violations(failed))
    kinds: set[tuple[str, str]] = set()
    for plan, result in failed:
        if shrink_runs and choice.faults is None and (plan.profile, result.kind) not in kinds:
            kinds.add((plan.profile, result.kind))
            shrinker = Shrinker(plan, result, shrink_runs, run)
            shrinker.shrink()
            print(format_shrunk(size(plan, result), shrinker), flush=True)
    return failed


def _table(choice: PlanSet, show: OutputOptions, workers: Runner, *, first: bool) -> list[PlanResult]:
    failed: list[PlanResult] = []
    total = Totals()
    print(heading())
    for name in choice.profiles:
        part, begun = Totals(), time.perf_counter()
        with closing(workers.results(choice.plans(name), show.trace)) as results:
            for plan, result in results:
                part.add(result)
                total.add(result)
                if show.hashes:
                    print(f"{name} {result.seed} {result.trace_hash}")
                if show.trace:
                    print(format_events(result, show.trace))
                if result.violation:
                    failed.append((plan, result))
                    if first:
                        break
        part.seconds = time.perf_counter() - begun
        total.seconds += part.seconds
        print(row(name, part), flush=True)
    if len(choice.profiles) > 1:
        print(row("total", total))
    if show.guards:
        print("guards that acted: " + counts(total.guards))
    if show.coverage:
        print("\n" + matrix(total.coverage, (kind for name in choice.profiles for kind in PROFILES[name].faults)))
    return failed
