"""``python -m benchmarks.compare`` (= ``make bench``): the same load on raftkv, etcd and Redis, in turn, in one run.

Everything runs on loopback and on one disk. By default it measures the main table, how the cost of a write scales
with the number of keys, latency across a network, the memory of values, the CPU time of commands and of
application workloads, snapshots and restarts, the capacity of shards, and overload.
"""

from __future__ import annotations

import argparse
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from types import FrameType
from typing import Final

from rich.console import Console

from benchmarks import (
    applications,
    branches,
    capacity,
    commands,
    complexity,
    costs,
    eventual_values,
    failover,
    handover,
    large_collections,
    large_database,
    latency,
    members,
    persistence,
    recovery,
    report,
    rounds,
    scaling,
    shards,
    stalls,
    table,
    tiering,
    timeseries,
    tools,
    transactions,
    value_sizes,
    values,
    vectors,
)
from benchmarks.lineup import EXTRA, Lineup, prepare
from benchmarks.run import FULL, QUICK, Extent, Run
from benchmarks.systems import Etcd, Eventual, LoadedSystem, OtherRaftKV, RaftKV, RedisStandalone, resident_mib
from benchmarks.tools import BenchError
from benchmarks.workloads import fill
from raftkv.vectors.indexing import ELEMENTS_MIN

SYSTEM_NAMES: Final = (*rounds.SYSTEMS, *(kind.name for kind in EXTRA))


# --------------------------------------------------------------------- memory
def memory(run: Run) -> None:
    """Measure each process's resident memory after every key has been written once."""
    for kind in (RaftKV, RedisStandalone, Eventual):
        run.attempt(f"memory of {kind.name}", lambda kind=kind: _memory(run, kind))  # type: ignore[misc]  # bound now


def _memory(run: Run, kind: type[LoadedSystem]) -> None:
    with kind(run.directory) as system:
        fill(system, run.extent.memory_keys)
        if isinstance(system, RaftKV):
            system.settle()
        system.wait_quiet()
        run.figures_of_keys(f"{system.name}/memory MiB", [resident_mib(pid) for pid in system.pids()])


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
    """Measure group commit, log replay, snapshots and compression, once each."""
    keys, directory = run.extent.memory_keys, run.directory

    def record(figure: str, value: float) -> None:
        run.figures_of_keys(figure, [value])

    run.attempt("group commit", lambda: persistence.group_commit(directory, run.extent.seconds, record))
    run.attempt("log replay", lambda: persistence.replay(directory, keys, record))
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
    "recovery": recovery.measure,
    "members": eventual_members,
    "eventual-values": eventual_values.measure,
    "applications": applications.measure,
    "capacity": capacity.measure,
    "branches": branches.measure,
    "commands": commands.measure,
    "complexity": complexity.measure,
    "stalls": stalls.measure,
    "costs": costs.measure,
    "large-database": large_database.measure,
    "shards": shards.measure,
    "tiering": tiering.measure,
    "large-collections": large_collections.measure,
    "timeseries": timeseries.measure,
    "transactions": transactions.measure,
    "value-sizes": value_sizes.measure,
    "values": values.measure,
    "vectors": vectors.measure,
}
"""Parts that are measured once, after the rounds."""
DEFAULT_PARTS: Final = (
    "table",
    "scaling",
    "latency",
    "values",
    "recovery",
    "commands",
    "stalls",
    "applications",
    "capacity",
)
PARTS: Final = ("table", "scaling", "latency", *rounds.CASES, *SINGLE)


def run_all(run: Run, parts: list[str], rows: list[str], lineup: Lineup) -> None:
    """Run the parts whose systems take turns, the rounds, and then the parts that are measured once."""
    if "table" in parts:
        table.measure(run, rows, lineup)
    if "scaling" in parts:
        scaling.measure(run, lineup)
    if "latency" in parts:
        latency.measure(run, lineup)
    rounds.measure(run, [part for part in parts if part in rounds.CASES], lineup.names)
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


def parse_arguments(words: Sequence[str] | None = None) -> argparse.Namespace:
    """Parse the command line. In the result, ``only`` lists the parts to run and ``rows`` the table's rows."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.compare", description=__doc__)
    parser.add_argument("--quick", action="store_true", help="one short round, fewer keys, fewer kills")
    which = parser.add_mutually_exclusive_group()
    which.add_argument(
        "--only",
        type=_subset_of(PARTS),
        metavar="PARTS",
        help=f"a subset of {', '.join(PARTS)}; default {','.join(DEFAULT_PARTS)}",
    )
    which.add_argument("--all", dest="only", action="store_const", const=list(PARTS), help="run every part")
    parser.add_argument(
        "--rows",
        type=_subset_of(tuple(table.ROWS)),
        help=f"measure only these rows of the table, from {', '.join(table.ROWS)}",
    )
    parser.add_argument(
        "--systems",
        type=_subset_of(SYSTEM_NAMES),
        default=list(SYSTEM_NAMES),
        metavar="SYSTEMS",
        help=f"run the table, latency and the rounds with a subset of {', '.join(SYSTEM_NAMES)}",
    )
    parser.add_argument(
        "--workloads",
        default="",
        metavar="WORDS",
        help="in applications, capacity, large-collections, recovery and value-sizes, only what has one of these words",
    )
    parser.add_argument("--extra-peers", action="store_true", help="add Valkey and etcd from conda-forge to the table")
    parser.add_argument("--other", type=Path, metavar="DIR", help="also measure this checkout, with its own .venv")
    parser.add_argument("--rounds", type=int, help=f"default {FULL.turns} in table and scaling, else {FULL.rounds}")
    parser.add_argument(
        "--seconds",
        type=float,
        help=f"duration of each case in a round; default {FULL.turn_s:g} in table and scaling, "
        f"{FULL.arrivals_s:g} in latency, else {FULL.seconds:g}",
    )
    parser.add_argument(
        "--key-counts",
        type=_positive_numbers,
        metavar="N,N",
        help=f"the database sizes of the part scaling; default {','.join(map(str, FULL.key_counts))}",
    )
    parser.add_argument(
        "--round-trips",
        type=_positive_numbers,
        metavar="MS,MS",
        help=f"the delays between members in the part latency; default {','.join(map(str, FULL.round_trips_ms))}",
    )
    parser.add_argument("--rate", type=int, help="operations per second in the part latency; default by the delay")
    parser.add_argument("--vectors", type=int, help=f"the size of the set in the part vectors; default {FULL.vectors}")
    parser.add_argument("--directory", type=Path, default=tools.BUILD, help="where all systems keep their data")
    parser.add_argument("--check", action="store_true", help="exit code 1 if a measurement fails or misses its goal")
    arguments = parser.parse_args(words)
    if any(value is not None and value <= 0 for value in (arguments.rounds, arguments.seconds, arguments.rate)):
        parser.error("--rounds, --seconds and --rate must be positive")
    if arguments.vectors is not None and arguments.vectors < ELEMENTS_MIN:
        parser.error(f"--vectors must be at least {ELEMENTS_MIN}, the size from which a set is indexed")
    if arguments.other and not OtherRaftKV.python(arguments.other).exists():
        parser.error(f"--other needs a checkout with a virtual environment: {OtherRaftKV.python(arguments.other)}")
    arguments.only = [*(arguments.only or []), "table"] if arguments.rows else arguments.only or list(DEFAULT_PARTS)
    arguments.rows = arguments.rows or list(table.ROWS)
    return arguments


def _positive_numbers(text: str) -> tuple[int, ...]:
    if not all(word.isdecimal() and int(word) for word in text.split(",")):
        raise argparse.ArgumentTypeError("expected positive numbers, separated by commas")
    return tuple(sorted({int(word) for word in text.split(",")}))


def _extent(arguments: argparse.Namespace) -> Extent:
    extent = replace(QUICK if arguments.quick else FULL, words=tuple(arguments.workloads.split(",")))
    if arguments.vectors:
        extent = replace(extent, vectors=arguments.vectors)
    if arguments.rounds:
        extent = replace(extent, rounds=arguments.rounds, turns=arguments.rounds)
    if arguments.seconds:
        extent = replace(extent, seconds=arguments.seconds, turn_s=arguments.seconds, arrivals_s=arguments.seconds)
    if arguments.round_trips:
        extent = replace(extent, round_trips_ms=arguments.round_trips)
    return replace(extent, key_counts=arguments.key_counts or extent.key_counts, rate=arguments.rate)


def _interrupt(_number: int, _frame: FrameType | None) -> None:
    raise KeyboardInterrupt


def main() -> int:
    """Run the comparison. Return 0 unless it was interrupted, or ``--check`` was given and a goal was missed."""
    arguments = parse_arguments()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, _interrupt)
    console = Console(width=None if sys.stdout.isatty() else 160, highlight=False)
    began = time.monotonic()
    lineup = Lineup(prepare(arguments.systems, console, extra=arguments.extra_peers), arguments.other)
    arguments.directory.mkdir(parents=True, exist_ok=True)
    directory = Path(tempfile.mkdtemp(prefix="data-", dir=arguments.directory))
    run = Run(_extent(arguments), directory, console)
    interrupted = False
    try:
        run_all(run, arguments.only, arguments.rows, lineup)
    except KeyboardInterrupt:
        interrupted = True
        console.print("interrupted; what was measured so far:")
    finally:
        shutil.rmtree(directory, ignore_errors=True)
    report.show(run.results, console)
    if "costs" in arguments.only:
        console.print(costs.table(run.results))
    if "latency" in arguments.only:
        console.print(latency.table(run.results, run.extent))
    for path in report.save(run.results):
        console.print(f"written: {path}", soft_wrap=True)
    console.print(f"took {time.monotonic() - began:.0f} s")
    return 130 if interrupted else int(arguments.check and not run.results.passed())


if __name__ == "__main__":
    try:
        sys.exit(main())
    except BenchError as error:
        sys.exit(f"benchmarks: {error}")
