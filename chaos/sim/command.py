"""Declares the command-line options of ``raftkv sim``.

This is a separate module so that ``raftkv --help`` does not have to import the simulator.
"""

from __future__ import annotations

from typing import Annotated

import typer


def sim(
    seeds: Annotated[str, typer.Option("--seeds", metavar="N|A..B", help="One seed, or all from A to B.")] = "1..20",
    profile: Annotated[
        str,
        typer.Option(
            "--profile",
            metavar="NAME,..",
            help="Fault profiles, or all.",
        ),
    ] = "all",
    nodes: Annotated[
        int, typer.Option("--nodes", metavar="1|3|5", help="Nodes in each Raft group; 1 needs --shards.")
    ] = 3,
    engine: Annotated[
        str,
        typer.Option(
            "--engine",
            metavar="NAME",
            help="raftkv; stock: pysyncobj without our guards; eventual: replication of eventual databases; "
            "mistakes: wiped disks, reused addresses and restores; rollbacks: old copies of disks; "
            "transactions: the crash matrix of transactions across shards.",
        ),
    ] = "raftkv",
    off: Annotated[
        list[str] | None,
        typer.Option(
            "--off",
            metavar="GUARD",
            help="Disable this guard; may be repeated.",
        ),
    ] = None,
    clients: Annotated[int | None, typer.Option("--clients", help="Maximum number of clients in a run.")] = None,
    storm: Annotated[
        float | None, typer.Option("--storm", metavar="SECONDS", help="Duration of the fault phase.")
    ] = None,
    faults: Annotated[
        str | None, typer.Option("--faults", metavar="1-3,7", help="Only these faults, by their number in the trace.")
    ] = None,
    jobs: Annotated[int, typer.Option("--jobs", metavar="N", help="Number of worker processes.")] = 1,
    first: Annotated[bool, typer.Option("--first", help="Move to the next profile after a violation.")] = False,
    shrink: Annotated[
        int,
        typer.Option(
            "--shrink",
            metavar="RUNS",
            help="Maximum runs to spend on shrinking a violation.",
        ),
    ] = 80,
    trace: Annotated[bool, typer.Option("--trace", help="Print what happened in each run.")] = False,
    trace_lines: Annotated[
        int, typer.Option("--trace-lines", help="Number of final messages that --trace prints.")
    ] = 400,
    hashes: Annotated[bool, typer.Option("--hashes", help="Print the hash of each run's trace.")] = False,
    guards: Annotated[bool, typer.Option("--guards", help="Print how often each guard acted.")] = False,
    coverage: Annotated[
        bool,
        typer.Option("--coverage", help="Print which faults hit which roles in which phases."),
    ] = False,
    shards: Annotated[
        int,
        typer.Option("--shards", metavar="N", help="Number of shards. With several, slots migrate throughout a run."),
    ] = 1,
) -> None:
    """Search for invariant violations in a simulated cluster: production code, virtual time, seeded faults.

    Exits with code 1 if a violation is found. The failing run is shrunk and printed with the command that replays it.
    """
    from chaos.sim.explore import plan, search

    plan.check_range("--jobs", jobs, 1, plan.JOBS_MAX)
    chosen = plan.PlanSet(
        plan.parse_seeds(seeds),
        tuple(plan.parse_profiles(profile)),
        nodes,
        tuple(off or ()),
        clients,
        storm,
        None if faults is None else plan.parse_faults(faults),
        engine,
        shards,
    )
    plan.check_range("--shrink", shrink, 0, plan.SHRINK_RUNS_MAX)
    plan.check_range("--trace-lines", trace_lines, 1, plan.TRACE_LINES_MAX)
    show = search.OutputOptions(trace=trace_lines if trace else 0, hashes=hashes, guards=guards, coverage=coverage)
    found = search.search(chosen, show, first=first, shrink_runs=shrink, jobs=jobs)
    raise typer.Exit(1 if found else 0)
