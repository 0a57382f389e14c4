"""Turns command-line options into a run: creates its directory and cluster, executes it and prints the results."""

from __future__ import annotations

import secrets
import shutil
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from datetime import UTC, datetime
from pathlib import Path
from random import Random
from typing import Final, NamedTuple

from chaos.checkers.models import Validity
from chaos.report import write as write_report
from chaos.run.attached import AttachedCluster, ComposeCluster
from chaos.run.nemeses import Nemesis, select_nemeses
from chaos.run.other_release import check_other
from chaos.run.runner import Plan, ProgressCallback
from chaos.run.sharded_run import new_run
from chaos.run.sharded_target import ShardedTarget
from chaos.run.targets import LocalCluster, Target, hook
from chaos.run.verdict import print_verdict
from chaos.workloads import WORKLOADS, Workload
from persistence import tier
from raftkv.admin import tls
from raftkv.errors import ConfigError

USUAL_NODES: Final = 3
"""The size that an existing cluster is assumed to have when the nemeses are selected."""
SEED_MAX: Final = 1_000_000
PROGRESS_LINE_S: Final = 10.0
"""The interval between progress lines when the output is not a terminal."""


class RunOptions(NamedTuple):
    """The options of ``raftkv chaos run``."""

    workload: str
    nemesis: str
    seconds: float
    clients: int
    cluster: str
    nodes: int
    user: str
    password: str
    seed: int | None
    toxiproxy: str
    other: str
    on_fault: str
    runs: Path
    command: str
    plain: bool = False
    node_log: str = ""
    shards: int = 1
    tier: bool = False
    round_trip_ms: int = 0


def start(options: RunOptions) -> Validity:
    """Execute a run and write its report. Raise ConfigError, before anything starts, if the options are invalid."""
    sharded = options.shards > 1
    if sharded and options.cluster != "dev":
        raise ConfigError("--shards starts a cluster of its own, so it cannot be combined with --cluster")
    if options.tier and options.cluster != "dev":
        raise ConfigError("--tier starts a cluster of its own, so it cannot be combined with --cluster")
    if options.round_trip_ms and options.cluster != "dev":
        raise ConfigError("--round-trip starts a cluster of its own, so it cannot be combined with --cluster")
    if options.tier and not (tier.is_available() and shutil.which("cc")):
        raise ConfigError("--tier needs the package rocksdict and a C compiler named cc; install them")
    workloads = select_workloads(options.workload, sharded=sharded)
    nodes = options.nodes if options.cluster == "dev" else USUAL_NODES
    nemeses = select_nemeses(options.nemesis, sharded=sharded, tier=options.tier, nodes=nodes)
    seed = secrets.randbelow(SEED_MAX) if options.seed is None else options.seed
    command = options.command if options.seed is not None else f"{options.command} --seed {seed}"
    check_other(options.other, [nemesis.name for nemesis in nemeses], sharded=sharded, tier=options.tier)
    attached, nemeses = _attached(options, nemeses)
    directory = _new_directory(options)
    needs_certificates = attached is None and tls.arguments()
    with (
        _progress_printer() as progress,
        tls.local_authority(directory / "nodes" / "tls") if needs_certificates else nullcontext(),
    ):
        progress(f"seed {seed}: starting")
        target = attached or _processes(options, nemeses, seed, directory / "nodes")
        try:
            plan = Plan(
                workloads,
                nemeses,
                options.seconds,
                max(options.clients, len(workloads)),
                seed,
                directory,
                command,
                on_fault=hook(options.on_fault) if options.on_fault else None,
                plain=options.plain,
            )
            validity = new_run(plan, target, progress).execute()
        finally:
            target.close()
    if validity == "ok":
        shutil.rmtree(directory / "nodes", ignore_errors=True)  # otherwise the data is kept for debugging
    write_report(directory)
    print_verdict(directory)
    return validity


def select_workloads(names: str, *, sharded: bool = False) -> list[type[Workload]]:
    """Resolve a list of workloads such as ``append,queue``, or ``all``. Raise ConfigError for an unknown name."""
    if names == "all":
        return [
            workload for name, workload in WORKLOADS.items() if name != "mixed" and not (sharded and workload.eventual)
        ]
    unknown = [name for name in names.split(",") if name not in WORKLOADS]
    if unknown:
        raise ConfigError(f"unknown workload {', '.join(map(repr, unknown))}; valid workloads: {', '.join(WORKLOADS)}")
    if sharded and (eventual := [name for name in names.split(",") if WORKLOADS[name].eventual]):
        raise ConfigError(f"eventual databases are not sharded; run {', '.join(eventual)} without --shards")
    return [WORKLOADS[name] for name in names.split(",")]


def _processes(options: RunOptions, nemeses: list[Nemesis], seed: int, directory: Path) -> Target:
    needs = frozenset(nemesis.needs for nemesis in nemeses)
    if options.tier:
        needs |= {"tier"}
    if options.round_trip_ms:
        needs |= {"links"}
    rng = Random(seed)  # noqa: S311 -- reproducible, no secret
    if options.shards > 1:
        return ShardedTarget(
            directory,
            options.shards,
            options.nodes,
            needs,
            rng,
            options.toxiproxy,
            other=options.other,
            round_trip_ms=options.round_trip_ms,
        )
    return LocalCluster(
        directory,
        options.nodes,
        needs,
        rng,
        options.toxiproxy,
        other=options.other,
        round_trip_ms=options.round_trip_ms,
    )


def _attached(options: RunOptions, nemeses: list[Nemesis]) -> tuple[Target | None, list[Nemesis]]:
    """Return (cluster, nemeses): the existing cluster named in ``options``, and those of ``nemeses`` that it supports.

    If the run is to start its own dev cluster, return None and all the nemeses. Raise ConfigError if nemeses were
    requested and the existing cluster supports none of them.
    """
    if options.cluster == "dev":
        return None, nemeses
    kind, _, project = options.cluster.partition(":")
    target = (
        ComposeCluster(project, options.password, options.user)
        if kind == "compose"
        else AttachedCluster(
            options.cluster.split(","), options.password, options.toxiproxy, options.user, options.node_log
        )
    )
    supported = [nemesis for nemesis in nemeses if nemesis.needs in target.abilities]
    if nemeses and not supported:
        possible = ", ".join(nemesis.name for nemesis in select_nemeses("all") if nemesis.needs in target.abilities)
        raise ConfigError(
            f"--nemesis {options.nemesis} is not supported for this cluster; use {possible}, or use none and inject faults yourself"
        )
    return target, supported


def _new_directory(options: RunOptions) -> Path:
    """Create the directory ``runs/<time>-<workload>-<nemesis>``."""
    names = "-".join(item.replace(",", "+")[:40] for item in (options.workload, options.nemesis))
    directory = options.runs / f"{datetime.now(UTC):%Y%m%d-%H%M%S}-{names}"
    try:
        directory.mkdir(parents=True)
    except OSError as error:
        raise ConfigError(f"--runs {options.runs}: {error}") from error
    return directory


@contextmanager
def _progress_printer() -> Iterator[ProgressCallback]:
    """Yield a function that prints progress: on one updating line on a terminal, and periodically otherwise."""
    terminal, last = sys.stdout.isatty(), [0.0]

    def progress(text: str) -> None:
        if terminal:
            width = shutil.get_terminal_size().columns - 1
            print(f"\r\033[K{text[:width]}", end="", flush=True)
        elif time.monotonic() - last[0] > PROGRESS_LINE_S:
            last[0] = time.monotonic()
            print(text, flush=True)

    yield progress
    if terminal:
        print("\r\033[K", end="", flush=True)
