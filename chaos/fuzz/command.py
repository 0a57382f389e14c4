"""The options of ``raftkv fuzz``. They are separate from the fuzzer so that ``raftkv --help`` does not import it."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Annotated

import typer

from chaos.linux import require_linux
from raftkv.errors import ConfigError


def fuzz(
    seeds: Annotated[str, typer.Option("--seeds", metavar="N|A..B", help="One case per seed.")] = "1..20",
    commands: Annotated[
        int | None,
        typer.Option("--commands", metavar="N", help="Total number of commands to run, starting at the first seed."),
    ] = None,
    length: Annotated[int, typer.Option("--length", metavar="N", help="Commands in a case.")] = 5000,
    mode: Annotated[
        str,
        typer.Option(
            "--mode",
            metavar="NAME",
            help="replicated: four replicas of one log; single: one command at a time; eventual: an eventual database; "
            "mixed: those three in turn; sharded: two shards with moving slots; "
            "proxy: the proxy ports of three real shards against an unsharded node; "
            "features: the same for plugins, branches, named databases and rollbacks, with tiering and slot moves; "
            "tiered: every value spilled after every command; "
            "extensions: what history, branches, hooks and schemas promise; "
            "permissions: what a restricted user can read and change; "
            "resources: the memory, CPU time and refusals of real nodes with tiering, for --seeds only; "
            "process: against a process without the C extension; release: against --release.",
        ),
    ] = "mixed",
    release: Annotated[
        Path | None,
        typer.Option("--release", metavar="DIR", help="The source tree of a release with cluster version 3 or later."),
    ] = None,
    python: Annotated[
        Path | None,
        typer.Option(
            "--python",
            metavar="PATH",
            help="The interpreter of the other process in the modes process and release. It needs raftkv installed.",
        ),
    ] = None,
    only: Annotated[
        str | None,
        typer.Option("--only", metavar="1-3,7", help="Only these items of the case, as a report lists them."),
    ] = None,
    jobs: Annotated[int, typer.Option("--jobs", metavar="N", help="Number of worker processes.")] = 1,
    shrink: Annotated[
        int, typer.Option("--shrink", metavar="RUNS", help="Runs to spend on shrinking a failure.")
    ] = 400,
) -> None:
    """Apply generated commands to replicas that must agree, and check digests, snapshots and RDB files.

    Exit code 1 when a case fails. Each distinct failure is shrunk and printed with the command that replays it.
    """
    require_linux("raftkv fuzz")  # it reads its memory from /proc
    from chaos.fuzz import modes, resources, search
    from chaos.sim.explore import plan

    plan.check_range("--jobs", jobs, 1, plan.JOBS_MAX)
    plan.check_range("--shrink", shrink, 0, plan.SHRINK_RUNS_MAX)
    plan.check_range("--length", length, 1, 100_000)
    plan.check_range("--commands", commands, 1, 10**9)
    if mode not in {modes.MIXED, *modes.MODES, resources.MODE}:
        raise ConfigError(f"--mode is {mode!r}; allowed: {', '.join((modes.MIXED, *modes.MODES, resources.MODE))}")
    if (mode == "release") != (release is not None):
        raise ConfigError("--mode release and --release must be given together")
    if release is not None and not (release / "raftkv" / "machine").is_dir():
        raise ConfigError(f"--release is {release}, which is not a source tree of raftkv; extract one with git archive")
    if python is not None and mode not in {"process", "release"}:
        raise ConfigError("--python needs --mode process or --mode release")
    if python is not None and shutil.which(python) is None:
        raise ConfigError(f"--python is {python}, which is not a program; name the bin/python of a virtual environment")
    chosen = plan.parse_seeds(seeds)
    if mode == resources.MODE:
        raise typer.Exit(1 if resources.search(chosen) else 0)
    if commands is not None:
        chosen = range(chosen.start, chosen.start - (-commands // length))
    cases = [modes.Case.of(mode, seed, length, release, python) for seed in chosen]
    items = None if only is None else plan.parse_faults(only, "--only")
    raise typer.Exit(1 if search.search(cases, jobs=jobs, shrink_runs=shrink, only=items) else 0)
