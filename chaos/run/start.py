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

from chaos.judges import Answer
from chaos.report import write as write_report
from chaos.run.attached import Attached, Containers
from chaos.run.nemeses import Nemesis, chosen
from chaos.run.runner import Plan, Run, Say
from chaos.run.targets import Processes, Target, hook
from chaos.run.verdict import print_verdict
from chaos.workloads import WORKLOADS, Workload
from raftkv.cli import tls
from raftkv.errors import ConfigError

SEED_MAX: Final = 1_000_000
QUIETLY_S: Final = 10.0
"""The interval between progress lines when the output is not a terminal."""


class Wishes(NamedTuple):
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


def start(wishes: Wishes) -> Answer:
    """Execute a run and write its report. Raise ConfigError, before anything starts, if the options are invalid."""
    workloads, nemeses = workloads_of(wishes.workload), chosen(wishes.nemesis)
    seed = secrets.randbelow(SEED_MAX) if wishes.seed is None else wishes.seed
    command = wishes.command if wishes.seed is not None else f"{wishes.command} --seed {seed}"
    if any(one.needs == "versions" for one in nemeses) and not (Path(wishes.other) / "raftkv" / "__init__.py").exists():
        raise ConfigError(
            f"--nemesis upgrade needs --other DIR, a checkout of another version; got {wishes.other or 'nothing'}"
        )
    attached, nemeses = _attached(wishes, nemeses)
    directory = _new_directory(wishes)
    certified = attached is None and tls.arguments()
    with _told() as say, tls.own_authority(directory / "nodes" / "tls") if certified else nullcontext():
        say(f"seed {seed}: starting")
        target = attached or _processes(wishes, nemeses, seed, directory / "nodes")
        try:
            plan = Plan(
                workloads, nemeses, wishes.seconds, max(wishes.clients, len(workloads)), seed, directory, command,
                on_fault=hook(wishes.on_fault) if wishes.on_fault else None, plain=wishes.plain,
            )  # fmt: skip
            answer = Run(plan, target, say).go()
        finally:
            target.close()
    if answer == "ok":
        shutil.rmtree(directory / "nodes", ignore_errors=True)  # otherwise the data is kept for debugging
    write_report(directory)
    print_verdict(directory)
    return answer


def workloads_of(names: str) -> list[type[Workload]]:
    """Resolve a list of workloads such as ``append,queue``, or ``all``. Raise ConfigError for an unknown name."""
    if names == "all":
        return [one for name, one in WORKLOADS.items() if name != "mixed"]
    unknown = [name for name in names.split(",") if name not in WORKLOADS]
    if unknown:
        raise ConfigError(f"there is no workload {', '.join(map(repr, unknown))}; there are: {', '.join(WORKLOADS)}")
    return [WORKLOADS[name] for name in names.split(",")]


def _processes(wishes: Wishes, nemeses: list[Nemesis], seed: int, directory: Path) -> Processes:
    needs = frozenset(one.needs for one in nemeses)
    rng = Random(seed)  # noqa: S311 -- reproducible, no secret
    return Processes(directory, wishes.nodes, needs, rng, wishes.toxiproxy, other=wishes.other)


def _attached(wishes: Wishes, nemeses: list[Nemesis]) -> tuple[Target | None, list[Nemesis]]:
    """Return the existing cluster that the options name, or None for a dev cluster, and the nemeses that it supports.

    Raise ConfigError if it supports none of the requested nemeses.
    """
    if wishes.cluster == "dev":
        return None, nemeses
    kind, _, project = wishes.cluster.partition(":")
    target = (
        Containers(project, wishes.password, wishes.user)
        if kind == "compose"
        else Attached(wishes.cluster.split(","), wishes.password, wishes.toxiproxy, wishes.user, wishes.node_log)
    )
    able = [one for one in nemeses if one.needs in target.abilities]
    if nemeses and not able:
        possible = ", ".join(one.name for one in chosen("all") if one.needs in target.abilities)
        raise ConfigError(
            f"--nemesis {wishes.nemesis} is not supported for this cluster; use {possible}, or use none and inject faults yourself"
        )
    return target, able


def _new_directory(wishes: Wishes) -> Path:
    """Create the directory ``runs/<time>-<workload>-<nemesis>``."""
    names = "-".join(one.replace(",", "+")[:40] for one in (wishes.workload, wishes.nemesis))
    directory = wishes.runs / f"{datetime.now(UTC):%Y%m%d-%H%M%S}-{names}"
    try:
        directory.mkdir(parents=True)
    except OSError as error:
        raise ConfigError(f"--runs {wishes.runs}: {error}") from error
    return directory


@contextmanager
def _told() -> Iterator[Say]:
    """Yield a function that prints progress: on one updating line on a terminal, and periodically otherwise."""
    terminal, last = sys.stdout.isatty(), [0.0]

    def say(text: str) -> None:
        if terminal:
            width = shutil.get_terminal_size().columns - 1
            print(f"\r\033[K{text[:width]}", end="", flush=True)
        elif time.monotonic() - last[0] > QUIETLY_S:
            last[0] = time.monotonic()
            print(text, flush=True)

    yield say
    if terminal:
        print("\r\033[K", end="", flush=True)
