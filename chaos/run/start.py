"""Turns command-line options into a run: creates its directory and cluster, executes it and prints the results."""

from __future__ import annotations

import secrets
import shutil
import signal
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from datetime import UTC, datetime
from pathlib import Path
from random import Random
from typing import Final, NamedTuple

from chaos.checkers.models import Validity
from chaos.report import write as write_report
from chaos.run.attached import AttachedCluster, ComposeCluster
from chaos.run.features import select_features
from chaos.run.nemeses import Nemesis, select_nemeses
from chaos.run.other_release import check_other
from chaos.run.runner import Plan, ProgressCallback, starting
from chaos.run.sharded_run import new_run
from chaos.run.sharded_target import ShardedTarget
from chaos.run.targets import LocalCluster, Target, hook
from chaos.run.verdict import print_verdict
from chaos.sentinel.config import KINDS, Deployment, plan_deployment
from chaos.sentinel.run import RedisRun, redis_nemeses, redis_workloads
from chaos.sentinel.target import RedisTarget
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
    redis_server: str = ""
    redis_config: Sequence[str] = ()
    redis_wait: bool = False
    features: str = ""
    hash_tags: bool = False
    wait_s: float = 0.0


def start(options: RunOptions) -> Validity:
    """Execute a run and write its report. Raise ConfigError if the options are invalid, and StartError."""
    sharded, is_new = options.shards > 1, options.cluster in {"dev", *KINDS}
    if sharded and options.cluster != "dev":
        raise ConfigError("--shards starts a cluster of its own, so it cannot be combined with --cluster")
    if options.tier and options.cluster != "dev":
        raise ConfigError("--tier starts a cluster of its own, so it cannot be combined with --cluster")
    if options.features and options.cluster != "dev":
        raise ConfigError("--features starts a cluster of its own, so it cannot be combined with --cluster")
    features = select_features(options.features, sharded=sharded) | ({"tier"} if options.tier else set())
    options = options._replace(tier="tier" in features)
    if options.round_trip_ms and not is_new:
        raise ConfigError("--round-trip starts a cluster of its own, so it cannot be combined with --cluster")
    if options.tier and not (tier.is_available() and shutil.which("cc")):
        raise ConfigError("tiering needs the package rocksdict and a C compiler named cc; install them")
    workloads = select_workloads(options.workload, eventual=not (sharded and options.other))
    nodes = options.nodes if is_new else USUAL_NODES
    nemeses = select_nemeses(options.nemesis, sharded=sharded, tier=options.tier, nodes=nodes)
    if deployment := _redis_deployment(options):
        workloads = redis_workloads(options.workload, workloads)
        nemeses = redis_nemeses(options.nemesis, nemeses, deployment)
    seed = secrets.randbelow(SEED_MAX) if options.seed is None else options.seed
    command = options.command if options.seed is not None else f"{options.command} --seed {seed}"
    names = [nemesis.name for nemesis in nemeses]
    check_other(options.other, names, sharded=sharded, tier=options.tier, features=bool(features))
    with starting():
        attached, nemeses = (None, nemeses) if is_new else _attached(options, nemeses)
    directory = _new_directory(options)
    needs_certificates = attached is None and tls.arguments()
    with (
        _interrupted_by_signals(),
        _progress_printer() as progress,
        tls.local_authority(directory / "nodes" / "tls") if needs_certificates else nullcontext(),
    ):
        progress(f"seed {seed}: starting")
        with starting():
            target = attached or _processes(options, nemeses, seed, directory / "nodes", deployment)
        try:
            if isinstance(target, ShardedTarget) and any(workload.eventual for workload in workloads):
                with starting():
                    target.make_eventual()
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
                features=features,
                hash_tags=options.hash_tags or (sharded and bool(options.other)),  # older releases refuse several slots
            )
            run = (
                RedisRun(plan, target, progress) if isinstance(target, RedisTarget) else new_run(plan, target, progress)
            )
            validity = run.execute()
        finally:
            target.close()
    if validity == "ok":
        shutil.rmtree(directory / "nodes", ignore_errors=True)  # otherwise the data is kept for debugging
    write_report(directory)
    print_verdict(directory)
    return validity


def select_workloads(names: str, *, eventual: bool = True) -> list[type[Workload]]:
    """Resolve a list of workloads such as ``append,queue``, or ``all``. Raise ConfigError for an unknown name."""
    if names == "all":
        return [item for name, item in WORKLOADS.items() if name != "mixed" and (eventual or not item.eventual)]
    unknown = [name for name in names.split(",") if name not in WORKLOADS]
    if unknown:
        raise ConfigError(f"unknown workload {', '.join(map(repr, unknown))}; valid workloads: {', '.join(WORKLOADS)}")
    if not eventual and (refused := [name for name in names.split(",") if WORKLOADS[name].eventual]):
        raise ConfigError(f"earlier releases do not shard eventual databases; run {', '.join(refused)} without --other")
    return [WORKLOADS[name] for name in names.split(",")]


def _redis_deployment(options: RunOptions) -> Deployment | None:
    """Return what to start for ``--cluster redis`` or ``valkey``, and None for any other cluster."""
    if options.cluster not in KINDS:
        if options.redis_server or options.redis_config or options.redis_wait:
            raise ConfigError("--redis-server, --redis-config and --redis-wait need --cluster redis or valkey")
        return None
    if tls.arguments():
        raise ConfigError(f"--cluster {options.cluster} runs without TLS; leave out --tls and the certificates")
    return plan_deployment(
        options.cluster, options.redis_server, options.nodes, options.redis_config, wait=options.redis_wait
    )


def _processes(
    options: RunOptions, nemeses: list[Nemesis], seed: int, directory: Path, deployment: Deployment | None
) -> Target:
    needs = frozenset(nemesis.needs for nemesis in nemeses)
    if options.tier:
        needs |= {"tier"}
    if options.round_trip_ms:
        needs |= {"links"}
    if deployment:
        return RedisTarget(directory, deployment, needs, options.toxiproxy, options.round_trip_ms)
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


def _attached(options: RunOptions, nemeses: list[Nemesis]) -> tuple[Target, list[Nemesis]]:
    """Return (cluster, nemeses): the existing cluster named in ``options``, and those of ``nemeses`` that it supports.

    Raise ConfigError if nemeses were requested and the cluster supports none of them.
    """
    kind, _, project = options.cluster.partition(":")
    target = (
        ComposeCluster(project, options.password, options.user, options.wait_s)
        if kind == "compose"
        else AttachedCluster(
            options.cluster.split(","),
            options.password,
            options.toxiproxy,
            options.user,
            options.node_log,
            options.wait_s,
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
    """Create the directory ``runs/<time>-<workload>-<nemesis>``, with a number if another run has that name."""
    names = "-".join(item.replace(",", "+")[:40] for item in (options.workload, options.nemesis))
    name = f"{datetime.now(UTC):%Y%m%d-%H%M%S}-{names}"
    directory, number = options.runs / name, 1
    try:
        options.runs.mkdir(parents=True, exist_ok=True)
        while True:
            with suppress(FileExistsError):
                directory.mkdir()
                return directory
            number += 1
            directory = options.runs / f"{name}-{number}"
    except OSError as error:
        raise ConfigError(f"--runs {options.runs}: {error}") from error


@contextmanager
def _interrupted_by_signals() -> Iterator[None]:
    """Treat SIGTERM and SIGHUP like Ctrl-C, so that they leave no server behind. Under nohup, SIGHUP stays ignored."""
    fatal = [number for number in (signal.SIGTERM, signal.SIGHUP) if signal.getsignal(number) == signal.SIG_DFL]
    for number in fatal:
        signal.signal(number, signal.default_int_handler)
    try:
        yield
    finally:
        for number in fatal:
            signal.signal(number, signal.SIG_DFL)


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
