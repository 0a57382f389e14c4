"""Declares the command-line options of ``raftkv chaos``.

This is a separate module so that ``raftkv --help`` does not have to import the test runner.
"""

from __future__ import annotations

import shlex
import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Final

import typer

from raftkv.admin.tls_options import connects
from raftkv.errors import RaftKVError

app = typer.Typer(
    help="Run Jepsen-style tests: inject faults into a cluster under load and check the history.", no_args_is_help=True
)
EXIT_CODES: Final = {"ok": 0, "refuted": 1, "unknown": 3}


@app.command("run")
@connects
def run(
    workload: Annotated[
        str,
        typer.Option("--workload", "-w", metavar="NAME,...", help="Workloads to run, or all; see `raftkv chaos list`."),
    ] = "append",
    nemesis: Annotated[
        str,
        typer.Option(
            "--nemesis", "-n", metavar="NAME,...", help="Faults to inject, or all, or none; see `raftkv chaos list`."
        ),
    ] = "partition,kill",
    seconds: Annotated[
        float,
        typer.Option(
            "--time",
            metavar="SECONDS",
            min=1,
            help="Duration of the load. The last fault and its recovery may extend it.",
        ),
    ] = 60.0,
    concurrency: Annotated[
        int, typer.Option("--concurrency", min=1, max=90, help="Number of clients; each workload gets at least one.")
    ] = 20,
    plain: Annotated[
        bool,
        typer.Option(
            "--plain",
            help="Use only redis-py clients, which never retry. Under kill-leader and kill-follower, also check that clients of surviving nodes get no unknown outcome.",
        ),
    ] = False,
    cluster: Annotated[
        str,
        typer.Option(
            "--cluster",
            metavar="dev|redis|valkey|compose|HOST:PORT,...",
            help="dev: start a temporary cluster. redis or valkey: start that server instead, with replicas and Sentinel. compose or compose:PROJECT: use local containers. Or the addresses of your cluster.",
        ),
    ] = "dev",
    nodes: Annotated[
        int,
        typer.Option(
            "--nodes", min=1, max=9, help="Nodes of a new cluster, or of each shard. A single Redis has no Sentinel."
        ),
    ] = 3,
    shards: Annotated[
        int,
        typer.Option(
            "--shards", min=1, max=4, help="Shards of a dev cluster. Each fault is injected into a random one."
        ),
    ] = 1,
    hash_tags: Annotated[
        bool,
        typer.Option(
            "--hash-tags",
            help="Keep the keys of each transaction in one slot, so that RedisCluster clients can send it too. With --shards, --other implies this.",
        ),
    ] = False,
    tier: Annotated[
        bool,
        typer.Option(
            "--tier",
            help="Run a dev cluster with maxmemory-policy tier and so little memory that the workloads' values are read from disk. The result is unknown if none was.",
        ),
    ] = False,
    features: Annotated[
        str,
        typer.Option(
            "--features",
            metavar="NAME,...",
            help="Enable tier (as --tier does), hooks, history or indexes in a dev cluster, or all; history not with --shards. Six more clients use and check the last three. The result is unknown if a feature was not exercised.",
        ),
    ] = "",
    round_trip: Annotated[
        int,
        typer.Option(
            "--round-trip",
            metavar="MS",
            min=0,
            max=300,
            help="Round-trip time between the nodes of a new cluster, during the whole run and in addition to the faults.",
        ),
    ] = 0,
    redis_server: Annotated[
        str,
        typer.Option(
            "--redis-server",
            metavar="PATH",
            help="The program for --cluster redis or valkey, 7.0 or later. Default: redis-server or valkey-server.",
        ),
    ] = "",
    redis_config: Annotated[
        list[str] | None,
        typer.Option(
            "--redis-config",
            metavar="NAME=VALUE",
            help="Change a setting of Redis, or Sentinel's quorum, down-after-milliseconds, failover-timeout or parallel-syncs. Repeatable.",
        ),
    ] = None,
    redis_wait: Annotated[
        bool,
        typer.Option(
            "--redis-wait",
            help="Follow each operation on Redis with WAIT for a majority. If WAIT falls short, the outcome is unknown.",
        ),
    ] = False,
    user: Annotated[str, typer.Option("--user", envvar="RAFTKV_USER", help="An admin user of your cluster.")] = "",
    password: Annotated[
        str, typer.Option("--password", "-a", envvar="RAFTKV_PASSWORD", help="The password for your cluster.")
    ] = "",
    seed: Annotated[
        int | None,
        typer.Option("--seed", help="Random seed for faults and operations; the run prints it. Default: random."),
    ] = None,
    toxiproxy: Annotated[
        str,
        typer.Option(
            "--toxiproxy",
            metavar="URL",
            help="A running toxiproxy. A dev cluster starts its own by default. For your cluster, the toxiproxy that its links go through.",
        ),
    ] = "",
    other: Annotated[
        str,
        typer.Option(
            "--other",
            metavar="DIR",
            help="Source tree of another version of raftkv, for --nemesis upgrade or rolling-upgrade.",
        ),
    ] = "",
    on_fault: Annotated[
        str,
        typer.Option(
            "--on-fault",
            metavar="COMMAND",
            help="Shell command to run at the start and end of each fault, with CHAOS_PHASE, CHAOS_FAULT and CHAOS_WHAT in its environment.",
        ),
    ] = "",
    wait: Annotated[
        int,
        typer.Option(
            "--wait", metavar="SECONDS", min=0, help="Wait this long for your cluster and its toxiproxy to start."
        ),
    ] = 0,
    node_log: Annotated[
        str,
        typer.Option(
            "--node-log",
            metavar="PATH",
            help="With --cluster HOST:PORT,...: log files to keep with the run. {node} stands for a node's id.",
        ),
    ] = "",
    runs: Annotated[
        Path, typer.Option("--runs", metavar="DIR", help="Each run saves its results in a subdirectory of DIR.")
    ] = Path("runs"),
) -> None:
    """Run clients against a cluster while injecting faults, then check the history.

    Writes history.jsonl, results.json, report.html and the nodes' logs. Exit code 0: valid; 1: invalid, or a node
    crashed; 2: the run could not start or finish; 3: unknown, because part of the history could not be checked,
    the cluster did not recover in time, or the run did not exercise what it was to test.
    """
    from chaos.run.start import RunOptions, start

    options = RunOptions(
        workload,
        nemesis,
        seconds,
        concurrency,
        cluster,
        nodes,
        user,
        password,
        seed,
        toxiproxy,
        other,
        on_fault,
        runs,
        _masked_command_line(password),
        plain,
        node_log,
        shards,
        tier,
        round_trip,
        redis_server,
        redis_config or (),
        redis_wait,
        features,
        hash_tags,
        wait,
    )
    with _without_verdict("raftkv chaos"):
        validity = start(options)
    raise typer.Exit(EXIT_CODES[validity])


@app.command("check")
def check(
    file: Annotated[Path, typer.Argument(help="The history.jsonl of a run, or a Jepsen history in EDN or JSON.")],
    model: Annotated[
        str | None,
        typer.Option(
            "--model",
            "-m",
            metavar="NAME",
            help="The model of a Jepsen history: list-append, bank, counter, register, set or queue. Required if several fit.",
        ),
    ] = None,
    consistency: Annotated[
        str | None,
        typer.Option(
            "--consistency",
            "-c",
            metavar="LEVEL",
            help="For transactions: strict-serializable (default), serializable, repeatable-read, strong-snapshot-isolation, snapshot-isolation or read-committed.",
        ),
    ] = None,
    total: Annotated[
        int | None,
        typer.Option(
            "--total",
            metavar="AMOUNT",
            help="For a Jepsen bank: the sum of the balances. Default: the most common sum.",
        ),
    ] = None,
    accounts: Annotated[
        str | None,
        typer.Option(
            "--accounts",
            metavar="NAME,...",
            help="For a Jepsen bank: its accounts. Default: those in transfers and in the first read with the right total.",
        ),
    ] = None,
    negative_balances: Annotated[
        bool, typer.Option("--allow-negative-balances", help="For a Jepsen bank: accounts may be overdrawn.")
    ] = False,
    report: Annotated[
        Path | None,
        typer.Option("--report", metavar="FILE", help="Also write the verdict and the anomalies to this HTML file."),
    ] = None,
    within: Annotated[
        float,
        typer.Option(
            "--within", metavar="SECONDS", min=1, help="Time limit. Keys that are not checked by then are unknown."
        ),
    ] = 600.0,
) -> None:
    """Check a saved history.

    Exit code 0: it is valid; 1: it is invalid; 2: the file is unreadable, its model is ambiguous or unsupported, or an
    option does not apply; 3: unknown, because some of it could not be checked.
    """
    from chaos.run.check import CheckOptions, check_file

    try:
        validity = check_file(
            file, CheckOptions(within, model, consistency, total, accounts, negative_balances, report)
        )
    except OSError as error:
        print(f"raftkv chaos check: {error.filename or file}: {error.strerror or error}", file=sys.stderr)
        raise typer.Exit(2) from None
    except ValueError as error:
        print(f"raftkv chaos check: {file}: {error}", file=sys.stderr)
        raise typer.Exit(2) from None
    raise typer.Exit(EXIT_CODES[validity])


@app.command("table")
def table(
    seconds: Annotated[float, typer.Option("--time", metavar="SECONDS", min=1, help="Duration of each run.")] = 60.0,
    times: Annotated[int, typer.Option("--times", min=1, help="Runs for each group of faults.")] = 3,
    nemesis: Annotated[
        str, typer.Option("--nemesis", "-n", metavar="NAME,...", help="Groups to run; default: all.")
    ] = "",
    document: Annotated[
        Path | None,
        typer.Option(
            "--document",
            metavar="FILE",
            help="Write the table into this Markdown file, between <!-- chaos: begin --> and <!-- chaos: end -->.",
        ),
    ] = None,
    runs: Annotated[
        Path, typer.Option("--runs", metavar="DIR", help="Each run saves its results in a subdirectory of DIR.")
    ] = Path("runs"),
) -> None:
    """Run every workload under every kind of fault and print a table of downtimes. Exit codes are the same as for
    `run`.
    """
    from chaos.document import MarkedRegion
    from chaos.run import table as made

    with _without_verdict("raftkv chaos table", ValueError):
        section = None if document is None else MarkedRegion(document, "chaos")
        validity, text = made.run(nemesis.split(",") if nemesis else made.GROUPS, seconds, times, runs)
    if section is None:
        print(text)
    else:
        section.write(text)
    raise typer.Exit(EXIT_CODES[validity])


@app.command("plants")
def plants(
    name: Annotated[
        str, typer.Option("--name", metavar="NAME", help="Run only this bug; an unknown name lists them all.")
    ] = "",
    runs: Annotated[
        Path, typer.Option("--runs", metavar="DIR", help="Where the last run of each undetected bug is kept.")
    ] = Path("runs/plants"),
) -> None:
    """Test the checkers: run clusters with injected bugs until each bug is detected.

    Exit code 1 if a bug was not detected.
    """
    from chaos.run.bug_detection import detect_all

    with _without_verdict("raftkv chaos plants"):
        caught = detect_all(name, runs)
    if not caught:
        raise typer.Exit(1)


@app.command("list")
def list_() -> None:
    """List the workloads and nemeses."""
    from chaos.run.nemeses import NEMESES
    from chaos.workloads import WORKLOADS

    for title, found in (("Workloads", WORKLOADS), ("Nemeses", NEMESES)):
        print(f"{title}:")
        for name, item in found.items():
            print(f"  {name:20}{item.about}")
        print()


@contextmanager
def _without_verdict(command: str, *expected: type[Exception]) -> Iterator[None]:
    """Exit with code 2 after any error. Python's own code for an exception, 1, would mean an invalid history."""
    try:
        yield
    except Exception as error:  # noqa: BLE001 -- reported here
        if not isinstance(error, (RaftKVError, *expected)):
            traceback.print_exc()
        print(f"{command}: {error}", file=sys.stderr)
        raise typer.Exit(2) from None


def _masked_command_line(password: str) -> str:
    """Return the command line for the report, with the password masked because reports are shared."""
    hidden = {form + password: f"{form}PASSWORD" for form in ("", "-a", "--password=") if password}
    return shlex.join(["raftkv", *(hidden.get(word, word) for word in sys.argv[1:])])
