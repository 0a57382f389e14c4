"""``python -m benchmarks.compare`` (= ``make bench``): the same load on raftkv, etcd and Redis, in turn, in one run.

Everything runs on loopback and on one disk. The medians of the rounds are compared.
"""

from __future__ import annotations

import argparse
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import FrameType
from typing import Final

from rich.console import Console

from benchmarks import costs, failover, handover, members, persistence, report, rounds, tools
from benchmarks.goals import DEFAULT_TEST_GOALS, GOALS
from benchmarks.run import FULL, QUICK, Run
from benchmarks.systems import FILL_WITHIN_S, Etcd, Eventual, LoadedSystem, RaftKV, RedisStandalone, resident_mib
from benchmarks.tools import BenchError

SYSTEM_NAMES: Final = tuple(rounds.SYSTEMS)


# --------------------------------------------------------------------- memory
def memory(run: Run) -> None:
    """Measure each process's resident memory after every key has been written once."""
    for kind in (RaftKV, RedisStandalone, Eventual):
        run.attempt(f"memory of {kind.name}", lambda kind=kind: _memory(run, kind))  # type: ignore[misc]  # bound now


def _memory(run: Run, kind: type[LoadedSystem]) -> None:
    keys = run.extent.memory_keys
    with kind(run.directory) as system:
        sample = system.load("fill", clients=50, pipeline=100, seconds=FILL_WITHIN_S, keys=keys)
        if sample.errors:
            raise BenchError(f"{sample.errors} of {keys} writes were refused: {sample.error}")
        if isinstance(system, RaftKV):
            system.settle()
        pids = [pid for processes in system.roles().values() for pid in processes]
        run.figures_of_keys(f"{system.name}/memory MiB", [resident_mib(pid) for pid in pids])


# ------------------------------------------------------------------- failover
def failovers(run: Run) -> None:
    """Measure downtime after repeated leader kills under load, and for raftkv also after graceful leader stops."""
    run.attempt("failover of raftkv", lambda: _failover_raftkv(run))
    run.attempt("failover of etcd", lambda: _failover_etcd(run))


def _failover_raftkv(run: Run) -> None:
    with RaftKV(run.directory) as system:
        run.figures("raftkv/failover s", failover.measure(system, system.heal, run.extent.kills, run.console.print))
        gaps = handover.measure(system, "stop", run.extent.kills)
        run.figures("raftkv/leader told to stop s", [gap.all for gap in gaps])


def _failover_etcd(run: Run) -> None:
    """Measure etcd's failover with its default timeouts."""
    with Etcd(run.directory) as system:
        run.figures(
            "etcd/failover s", failover.measure(system, system.start_nodes, run.extent.kills, run.console.print)
        )


# ---------------------------------------------------------------- persistence
def disk(run: Run) -> None:
    """Measure group commit, recovery, snapshots and compression, once each."""
    keys, directory = run.extent.memory_keys, run.directory

    def record(figure: str, value: float) -> None:
        run.figures_of_keys(figure, [value])

    run.attempt("group commit", lambda: persistence.group_commit(directory, run.extent.seconds, record))
    run.attempt("recovery", lambda: persistence.recovery(directory, keys, record))
    run.attempt("snapshot pause", lambda: persistence.snapshot_pause(directory, keys, record))
    run.attempt("compression", lambda: persistence.compression(directory, keys, record))


# ------------------------------------------------------------------- eventual
def eventual_members(run: Run) -> None:
    """Measure three members of an eventual database: concurrent writes on all, then a full sync to one."""

    def record(figure: str, values: list[float]) -> None:
        run.figures_of_keys(f"raftkv-eventual/{figure}", values)

    run.attempt(
        "members of eventual databases",
        lambda: members.measure(run.directory, run.extent.seconds, run.extent.memory_keys, record),
    )


SINGLE: Final[dict[str, Callable[[Run], None]]] = {
    "memory": memory,
    "failover": failovers,
    "persistence": disk,
    "members": eventual_members,
    "costs": costs.measure,
}
"""Parts that are measured once, after the rounds."""
PARTS: Final = (*rounds.CASES, *SINGLE)


def run_all(run: Run, parts: list[str], systems: list[str]) -> None:
    """Run the rounds, then the parts that are measured once."""
    rounds.measure(run, [part for part in parts if part in rounds.CASES], systems)
    for part, measure in SINGLE.items():
        if part in parts:
            run.console.print(part)
            measure(run)


def _subset_of(known: tuple[str, ...]) -> Callable[[str], list[str]]:
    def some(text: str) -> list[str]:
        if unknown := set(text.split(",")) - set(known):
            raise argparse.ArgumentTypeError(f"unknown: {', '.join(sorted(unknown))}; known: {', '.join(known)}")
        return text.split(",")

    return some


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.compare", description=__doc__)
    parser.add_argument("--quick", action="store_true", help="one short round, fewer keys, fewer kills")
    parser.add_argument(
        "--only", type=_subset_of(PARTS), default=list(PARTS), metavar="PARTS", help=f"a subset of {','.join(PARTS)}"
    )
    parser.add_argument(
        "--systems",
        type=_subset_of(SYSTEM_NAMES),
        default=list(SYSTEM_NAMES),
        metavar="SYSTEMS",
        help=f"run the rounds with a subset of {','.join(SYSTEM_NAMES)}",
    )
    parser.add_argument("--rounds", type=int, help=f"default {FULL.rounds}")
    parser.add_argument("--seconds", type=float, help=f"duration of each case, default {FULL.seconds:g}")
    parser.add_argument("--directory", type=Path, default=tools.BUILD, help="where all systems keep their data")
    parser.add_argument("--check", action="store_true", help="exit code 1 when a goal is not reached")
    return parser.parse_args()


def _interrupt(_number: int, _frame: FrameType | None) -> None:
    raise KeyboardInterrupt


def main() -> int:
    """Run the comparison. Return 0 unless it was interrupted, or ``--check`` was given and a goal was missed."""
    arguments = _arguments()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, _interrupt)
    console = Console(width=None if sys.stdout.isatty() else 140, highlight=False)
    base = QUICK if arguments.quick else FULL
    extent = replace(base, rounds=arguments.rounds or base.rounds, seconds=arguments.seconds or base.seconds)
    began = time.monotonic()
    tools.build()
    arguments.directory.mkdir(parents=True, exist_ok=True)
    directory = Path(tempfile.mkdtemp(prefix="data-", dir=arguments.directory))
    run = Run(extent, directory, console)
    interrupted = False
    try:
        run_all(run, arguments.only, arguments.systems)
    except KeyboardInterrupt:
        interrupted = True
        console.print("interrupted; what was measured so far:")
    finally:
        shutil.rmtree(directory, ignore_errors=True)
    report.show(run.results, console)
    if "costs" in arguments.only:
        console.print(costs.table(run.results))
    for path in report.save(run.results):
        console.print(f"written: {path}", soft_wrap=True)
    console.print(f"took {time.monotonic() - began:.0f} s")
    medians = run.results.medians()
    ratios = [(goal, goal.ratio(medians)) for goal in (*GOALS, *DEFAULT_TEST_GOALS)]
    missed = any(ratio is None or not goal.reached(ratio) for goal, ratio in ratios)
    return 130 if interrupted else int(arguments.check and missed)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except BenchError as error:
        sys.exit(f"benchmarks: {error}")
