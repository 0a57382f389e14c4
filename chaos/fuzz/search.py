"""Runs cases in worker processes, then shrinks and reports each distinct failure once."""

from __future__ import annotations

import gc
import logging
import os
import resource
import shlex
import signal
import time
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from typing import Final

from chaos.fuzz.cases import Step, describe, select, size_of
from chaos.fuzz.checks import CheckError
from chaos.fuzz.modes import Case, Failure
from chaos.fuzz.shrink import shrink
from chaos.sim.explore.plan import ranges_text

MEMORY_BYTES_MAX: Final = 2 << 30
CPU_S_PER_COMMAND: Final = 0.1
"""Several times that of the slowest mode. A case that exceeds both this and CPU_S_MIN is assumed to be in an endless loop."""
CPU_S_MIN: Final = 30.0
_SHOWN_ITEMS_MAX: Final = 60
_PROGRESS_S: Final = 30.0


def replay_command(case: Case, only: Sequence[int] = ()) -> str:
    """Return the command line that reruns the case, or only the given items of it."""
    args = ["raftkv", "fuzz", "--mode", case.mode, "--seeds", str(case.seed), "--length", str(case.length)]
    if case.release is not None:
        args += ["--release", str(case.release)]
    if case.python is not None:
        args += ["--python", str(case.python)]
    if only:
        args += ["--only", ranges_text(frozenset(only))]
    return shlex.join(args)


def _failure(case: Case, steps: Sequence[Step]) -> Failure | None:
    """Run the steps of a fuzz case and return the failure, or None if they pass. Exceeding the CPU time limit counts as
    a failure.
    """

    def interrupt(*_: object) -> None:
        raise CheckError("the case does not terminate")

    previous = signal.signal(signal.SIGVTALRM, interrupt)
    signal.setitimer(signal.ITIMER_VIRTUAL, max(case.length * CPU_S_PER_COMMAND, CPU_S_MIN))
    try:
        return case.failure(steps)
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, previous)


def report(case: Case, failure: Failure, shrink_runs: int, only: frozenset[int] | None = None) -> str:
    """Shrink a failing fuzz case. Return a report with the failure, the input that is left after shrinking, and the
    command that replays it.
    """
    steps = case.steps()
    numbers = sorted(only) if only is not None else range(1, size_of(steps) + 1)

    def fails(positions: list[int]) -> bool:
        nonlocal failure
        found = _failure(case, select(steps, {numbers[position - 1] for position in positions}))
        if found is None or found.kind != failure.kind:
            return False
        failure = found
        return True

    kept = [numbers[position - 1] for position in shrink(len(numbers), fails, shrink_runs)]
    shown = describe(select(steps, set(kept))) if len(kept) <= _SHOWN_ITEMS_MAX else [f"{len(kept)} items remain"]
    return "\n".join(
        [f"seed {case.seed}, {case.mode}: {failure.report}", *shown, f"replay: {replay_command(case, kept)}"]
    )


def _prepare_worker() -> None:
    # The limit is on growth, because AddressSanitizer has already mapped terabytes.
    limit = int(Path("/proc/self/statm").read_bytes().split()[5]) * resource.getpagesize() + MEMORY_BYTES_MAX
    resource.setrlimit(resource.RLIMIT_DATA, (limit, resource.getrlimit(resource.RLIMIT_DATA)[1]))
    logging.disable()  # silence redis.log in scripts
    gc.freeze()
    gc.set_threshold(200_000)  # each database allocates 16384 dicts, which would start a collection every time


def _cpu_seconds() -> float:
    """Return the CPU time used by this process and its children."""
    return time.process_time() + os.times().children_user + os.times().children_system


def _run(case: Case, only: frozenset[int] | None) -> tuple[Failure | None, float]:
    """Run a case and return its failure, if any, and the CPU seconds that it took."""
    started = _cpu_seconds()
    steps = case.steps()
    failure = _failure(case, steps if only is None else select(steps, only))
    gc.collect()
    return failure, _cpu_seconds() - started


def search(cases: Sequence[Case], *, jobs: int, shrink_runs: int, only: frozenset[int] | None = None) -> int:
    """Run the cases, print their failures, and return the number of failed cases."""
    kinds: Counter[str] = Counter()
    commands, cpu_s, printed_at = 0, 0.0, time.monotonic()
    reports = []
    with (
        ProcessPoolExecutor(jobs, get_context("fork"), initializer=_prepare_worker) as runners,
        ProcessPoolExecutor(1, get_context("fork"), initializer=_prepare_worker) as shrinker,
    ):
        for case, (failure, seconds) in zip(cases, runners.map(_run, cases, [only] * len(cases)), strict=True):
            commands, cpu_s = commands + case.length, cpu_s + seconds
            if failure is not None:
                kinds[failure.kind] += 1
                if kinds[failure.kind] == 1:
                    print(f"found {failure.kind}: {replay_command(case, sorted(only or ()))}", flush=True)
                    reports.append(shrinker.submit(report, case, failure, shrink_runs, only))
            if time.monotonic() - printed_at > _PROGRESS_S:
                printed_at = time.monotonic()
                print(f"seed {case.seed}: {commands:,} commands, {kinds.total()} failed cases", flush=True)
        for item in reports:
            print(f"\n{item.result()}\n", flush=True)
    for kind, count in kinds.most_common():
        print(f"{count:6} {kind}")
    rate = f"{commands / cpu_s:,.0f} commands per CPU second"
    print(f"{len(cases):,} cases, {commands:,} commands, {rate}: {kinds.total() or 'none'} failed")
    return kinds.total()
